//! The conditions that say whether a cluster survives the loss of any one node, and of any one
//! zone. They are informational: no other condition and no event depends on them.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

use super::{ConditionUpdate, condition, list, unknown_condition};
use crate::api::RocketClusterStatus;
use crate::survival::{
    BrokerGroupPrediction, FailureDomain, LossPrediction, MessagesAtRisk, placements, predict,
};
use crate::validate::ValidatedClusterSpec;

/// The type of the condition that says whether a cluster survives the loss of any one node. A
/// cluster survives if it still has a name server, at least one broker group accepts sends, and all
/// broker groups stay readable.
pub const SURVIVES_NODE_LOSS: &str = "SurvivesNodeLoss";
/// Like [`SURVIVES_NODE_LOSS`], but for the loss of any one zone.
pub const SURVIVES_ZONE_LOSS: &str = "SurvivesZoneLoss";

/// The possible effects of losing a node or a zone, ordered from worst to mildest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum LossEffect {
    SendsStop,
    NoNameServer,
    MessagesUnreadable,
    /// The newest messages of a group may be lost. With this effect or a milder one, the cluster is
    /// still considered to survive.
    NewestMessagesAtRisk,
    OtherGroupsTakeSends,
}

impl LossEffect {
    /// Returns the condition reason that reports this effect.
    const fn reason(self) -> &'static str {
        match self {
            Self::SendsStop => "SendsStop",
            Self::NoNameServer => "NoNameServer",
            Self::MessagesUnreadable => "MessagesUnreadable",
            Self::NewestMessagesAtRisk => "NewestMessagesAtRisk",
            Self::OtherGroupsTakeSends => "OtherGroupsTakeSends",
        }
    }
}

/// Returns the conditions `SurvivesNodeLoss` and `SurvivesZoneLoss`. Returns no conditions until at
/// least one pod is scheduled on a node.
pub(super) fn conditions(
    cluster: &ValidatedClusterSpec,
    status: &RocketClusterStatus,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> Vec<Condition> {
    let places = || placements(status).map(|(_, place)| place);
    let nodes: BTreeSet<FailureDomain> = places()
        .filter_map(|place| place.node.clone())
        .map(FailureDomain::Node)
        .collect();
    if nodes.is_empty() {
        return Vec::new();
    }

    let old_conditions = previous.map_or(&[][..], |status| &status.conditions);
    let to_condition = |update| condition(update, cluster.generation, old_conditions, now);

    // The effect of losing a zone can be predicted only if the zones of all nodes are known.
    let node_without_zone = places()
        .filter(|place| place.zone.is_none())
        .find_map(|place| place.node.as_ref());
    let zone_condition = if let Some(node) = node_without_zone {
        let message = format!(
            "the zone of node {node} is unknown: it has no label topology.kubernetes.io/zone, or the operator may not read Nodes"
        );
        // `unknown_condition` sets the status to `Unknown`, so the `false` is ignored.
        let update = ConditionUpdate::new(SURVIVES_ZONE_LOSS, false, "ZoneUnknown", message);
        unknown_condition(update, cluster.generation, old_conditions, now)
    } else {
        let zones: BTreeSet<FailureDomain> = places()
            .filter_map(|place| place.zone.clone())
            .map(FailureDomain::Zone)
            .collect();
        to_condition(survival_condition(
            SURVIVES_ZONE_LOSS,
            cluster,
            status,
            &zones,
        ))
    };

    vec![
        to_condition(survival_condition(
            SURVIVES_NODE_LOSS,
            cluster,
            status,
            &nodes,
        )),
        zone_condition,
    ]
}

/// Builds the condition `kind`, which says whether the cluster survives the loss of any one of the
/// given failure domains. The worst effect of such a loss determines the condition's status and
/// reason.
fn survival_condition(
    kind: &'static str,
    cluster: &ValidatedClusterSpec,
    status: &RocketClusterStatus,
    domains: &BTreeSet<FailureDomain>,
) -> ConditionUpdate {
    let mut effects: Vec<(LossEffect, String)> = domains
        .iter()
        .filter_map(|lost| {
            let (effect, description) = worst_effect(&predict(cluster, status, lost))?;
            Some((effect, format!("without {lost}, {description}")))
        })
        .collect();
    effects.sort();

    // The effects are sorted from worst to mildest.
    let Some((worst, _)) = effects.first().cloned() else {
        let message = "whichever is lost, all groups take sends and keep their messages";
        return ConditionUpdate::new(kind, true, "AllGroupsGoOn", message);
    };

    let sentences = Vec::from_iter(effects.into_iter().map(|(_, sentence)| sentence));
    let survives = worst > LossEffect::MessagesUnreadable;
    ConditionUpdate::new(kind, survives, worst.reason(), list(&sentences))
}

/// Returns the worst effect that the loss of a node or zone is predicted to have, with a
/// description. Returns `None` if the loss has no effect.
fn worst_effect(prediction: &LossPrediction) -> Option<(LossEffect, String)> {
    let groups = &prediction.groups;
    let first_group_where =
        |predicate: fn(&&BrokerGroupPrediction) -> bool| Some(&groups.iter().find(predicate)?.name);

    // Check the effects from worst to mildest.
    if groups.iter().all(|group| !group.takes_sends) {
        return Some((LossEffect::SendsStop, "no group takes sends".to_owned()));
    }
    if prediction.name_servers == 0 {
        let description = "no name server is left".to_owned();
        return Some((LossEffect::NoNameServer, description));
    }
    if let Some(name) = first_group_where(|group| !group.is_readable) {
        let description = format!("the messages of {name} cannot be read");
        return Some((LossEffect::MessagesUnreadable, description));
    }
    if let Some(name) = first_group_where(|group| group.at_risk != MessagesAtRisk::Nothing) {
        let description = format!("{name} may lose its newest messages");
        return Some((LossEffect::NewestMessagesAtRisk, description));
    }
    if let Some(name) = first_group_where(|group| !group.takes_sends) {
        let description = format!("{name} takes no sends");
        return Some((LossEffect::OtherGroupsTakeSends, description));
    }
    None
}
