//! The parts of a cluster's status that describe the console.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::api::{ClusterWaitStatus, ConsoleStatus, RocketClusterStatus};
use crate::build::console::addresses;
use crate::names;
use crate::plan::ObservedCluster;
use crate::validate::ValidatedClusterSpec;

pub(super) fn console_status(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<ConsoleStatus> {
    let (address, external_address) = addresses(cluster, cluster.console.as_ref()?);
    Some(ConsoleStatus {
        ready: is_available(observed),
        address,
        external_address,
    })
}

fn is_available(observed: &ObservedCluster) -> bool {
    observed.console.as_ref().is_some_and(|c| c.available)
}

/// Returns a row of `status.waiting` that says that the operator is waiting for the console. There
/// is such a row only if the spec asks for a console, and the console is unavailable or still being
/// rolled out.
pub(super) fn wait_row(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> Option<ClusterWaitStatus> {
    let is_wanted = cluster.console.is_some() && !cluster.hibernated && !cluster.paused;
    let is_rolling = observed.console.as_ref().is_some_and(|c| c.is_rolling);
    (is_wanted && (is_rolling || !is_available(observed))).then(|| {
        let name = names::console(&cluster.name);
        let message = match failure_reason(cluster, observed) {
            Some(trouble) => trouble,
            None => format!("{name} is being started"),
        };
        super::wait_row(name, &message, previous, now)
    })
}

/// Returns the reason why the console is not running, or is still running with its old settings.
pub(super) fn failure_reason(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<String> {
    let trouble = observed.console.as_ref()?.failure_reason.as_ref()?;
    cluster.console.as_ref()?;
    Some(format!("{}: {trouble}", names::console(&cluster.name)))
}
