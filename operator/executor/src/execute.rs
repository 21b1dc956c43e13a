//! Applies changes to running brokers. It sets dynamic config keys and changes the members of
//! dledger groups. When broker groups are added or removed, it also copies topics and consumer
//! groups to the brokers that need them.

use std::collections::BTreeMap;

use operator_core::build::{BROKER_PORT, NAME_SERVER_PORT};
use operator_core::plan::migration::SourceConfigUpdate;
use operator_core::plan::{
    BrokerConfigUpdate, ObservedCluster, PlannedMembershipChange, PlannedMembershipStep,
    ReconcilePlan, RefusalReason, RejectedSpecChange, WaitReason, Waits,
};
use operator_core::ports::host_port;
use operator_core::{listeners, names};

use crate::cluster_admin::ClusterAdmin;

/// A change to report to the user, with the fields of a Kubernetes event.
#[derive(Debug)]
pub struct ClusterEvent {
    pub reason: &'static str,
    pub action: &'static str,
    pub note: String,
}

/// The successes and failures of executing a plan. The next reconcile retries the failures.
#[derive(Debug, Default)]
pub struct PlanExecutionReport {
    pub events: Vec<ClusterEvent>,
    pub waiting: Waits,
    /// Settings that brokers refused.
    pub refusals: Vec<RejectedSpecChange>,
}

/// Sends the requests of a plan to the cluster's brokers and name servers. A failure is recorded in
/// the returned report, and does not stop the later steps.
///
/// The caller applies the plan's Kubernetes objects before this call, and restarts pods after it.
pub async fn execute(
    admin: &dyn ClusterAdmin,
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
) -> PlanExecutionReport {
    let executor = ReconcilePlanExecutor {
        admin,
        plan,
        observed,
    };
    let mut report = PlanExecutionReport::default();

    // Change the members of a broker group, or hand the group's master role to another member.
    if let Some(step) = plan.member_step() {
        match executor.change_members(step).await {
            Ok(event) => report.events.push(event),
            Err(why) => report
                .waiting
                .add(WaitReason::MembershipChangeFailed, Some(why)),
        }
    }

    if let Err(why) = executor.prepare_scaling().await {
        report
            .waiting
            .add(WaitReason::MetadataCopyFailed, Some(why));
    }
    if let Some(why) = executor.publish_external_addresses().await {
        report.waiting.add(WaitReason::ExternalAddress, Some(why));
    }

    // Set config keys in this cluster's brokers. During a migration, also set keys in the source
    // brokers, which are the Apache masters that this cluster takes over from.
    executor.configure_brokers(&mut report).await;
    executor.configure_sources(&mut report).await;
    report
}

/// Formats config changes as `key=value, key=value`.
fn describe(changes: &BTreeMap<String, String>) -> String {
    Vec::from_iter(changes.iter().map(|(k, v)| format!("{k}={v}"))).join(", ")
}

struct ReconcilePlanExecutor<'a> {
    admin: &'a dyn ClusterAdmin,
    plan: &'a ReconcilePlan,
    observed: &'a ObservedCluster,
}

impl ReconcilePlanExecutor<'_> {
    /// The `ip:port` of the server in `pod`, if the pod has an IP.
    fn address(&self, pod: &str) -> Option<String> {
        // Choose the default port by the kind of pod. A pod that belongs to a group is a broker,
        // and any other pod is a name server.
        let default_port = names::group_of(pod).map_or(NAME_SERVER_PORT, |_| BROKER_PORT);
        let pod = self.observed.pod(pod)?;
        Some(host_port(
            pod.ip.as_ref()?,
            pod.port.unwrap_or(default_port),
        ))
    }

    /// Requests the membership change of `step`. Returns the event to publish, or why it failed.
    async fn change_members(&self, step: &PlannedMembershipStep) -> Result<ClusterEvent, String> {
        let leader = &step.leader;
        let change = &step.change;
        let address = self
            .address(leader)
            .ok_or_else(|| format!("{leader} has no address"))?;
        self.admin
            .change_members(&address, &step.group, change)
            .await
            .map_err(|e| format!("{leader} has not changed the members yet ({change}): {e}"))?;

        let note = format!("{} {change}: {}", step.group, step.why);
        let namespace = &self.plan.cluster.namespace;
        tracing::info!(namespace, note, "changing the members of a group");
        let (reason, action) = match change {
            PlannedMembershipChange::Promote { .. } => ("Switchover", "Promote"),
            _ => ("ChangingMembers", "Scale"),
        };
        Ok(ClusterEvent {
            reason,
            action,
            note,
        })
    }

    /// Executes the steps that prepare a change in the number of broker groups. It first copies
    /// topics and consumer groups between brokers. Then it updates the queue lists of ordered
    /// topics in the name servers.
    ///
    /// Pods without an IP address are skipped. The first failure skips all remaining steps, and is
    /// returned as a message for the cluster's status.
    async fn prepare_scaling(&self) -> Result<(), String> {
        let scaling = &self.plan.scaling;
        let namespace = &self.plan.cluster.namespace;

        for copy in &scaling.copies {
            let from = &copy.from;
            let to = &copy.to;
            let Some((from_address, to_address)) = self.address(from).zip(self.address(to)) else {
                continue;
            };
            self.admin
                .copy_metadata(&from_address, &to_address, copy)
                .await
                .map_err(|e| format!("{to} does not have the topics of {from} yet: {e}"))?;

            let topics = copy.topics.len();
            let groups = copy.consumer_groups.len();
            tracing::info!(namespace, from, to, topics, groups, "metadata copied");
        }

        if scaling.order_topics.is_empty() {
            return Ok(());
        }

        // Name servers do not share their data, so each of them needs the new queue lists.
        let name_server_prefix = format!("{}-", names::name_server(&self.plan.cluster.name));
        let name_servers: Vec<String> = self
            .observed
            .pods
            .iter()
            .filter(|pod| pod.name.starts_with(&name_server_prefix))
            .filter_map(|pod| self.address(&pod.name))
            .collect();

        self.admin
            .set_order_topics(&name_servers, &scaling.order_topics)
            .await
            .map_err(|e| {
                format!("the name servers have not accepted the new queues of order topics: {e}")
            })
    }

    /// Publishes the listeners' external addresses to the name servers. Returns a message that
    /// describes the first problem, or `None` if there is no problem.
    ///
    /// There are two kinds of problems, in this order of precedence: Kubernetes has not assigned an
    /// address yet, or a name server has not accepted the addresses.
    async fn publish_external_addresses(&self) -> Option<String> {
        if self.plan.cluster.listeners.is_empty() {
            return None;
        }

        let table = listeners::address_mapping(self.observed);
        let mut problem = self
            .observed
            .listeners
            .values()
            .find_map(|listener| listener.missing.clone());

        for (pod, ip) in listeners::name_servers(&self.plan.cluster, self.observed) {
            let name = &pod.name;
            let server = host_port(ip, NAME_SERVER_PORT);
            if let Err(e) = self.admin.publish_external_addresses(&server, &table).await {
                problem.get_or_insert_with(|| {
                    format!("{name} has not accepted the addresses of the listeners: {e}")
                });
            }
        }
        problem
    }

    /// Sets config keys in the source masters of a migration. These are the Apache RocketMQ masters
    /// that the cluster takes over from.
    async fn configure_sources(&self, report: &mut PlanExecutionReport) {
        for SourceConfigUpdate { address, changes } in &self.plan.migration.updates {
            let pairs = describe(changes);
            match self.admin.configure(address, changes).await {
                Ok(()) => report.events.push(ClusterEvent {
                    reason: "Migrating",
                    action: "Configure",
                    note: format!("the old master {address} runs with {pairs}"),
                }),
                Err(e) => report.refusals.push(RejectedSpecChange {
                    reason: RefusalReason::TakeoverRefused,
                    message: format!("the old master {address} has not accepted {pairs}: {e}"),
                }),
            }
        }
    }

    /// Sets config keys in running brokers, and adds an event or a refusal to `report` for each
    /// broker. If one broker refuses its keys, the others are still updated.
    async fn configure_brokers(&self, report: &mut PlanExecutionReport) {
        let namespace = &self.plan.cluster.namespace;
        for BrokerConfigUpdate { pod, changes } in &self.plan.config_updates {
            let Some(broker) = self.address(pod) else {
                continue;
            };

            let pairs = describe(changes);
            match self.admin.configure(&broker, changes).await {
                Ok(()) => {
                    tracing::info!(
                        namespace,
                        pod,
                        pairs,
                        "changed the configuration of a broker"
                    );
                    report.events.push(ClusterEvent {
                        reason: "ConfigChanged",
                        action: "Configure",
                        note: format!("{pod} runs with {pairs}, without a restart"),
                    });
                }
                Err(e) => report.refusals.push(RejectedSpecChange {
                    reason: RefusalReason::ConfigRefused,
                    message: format!("spec.broker.config: {pod} has not accepted {pairs}: {e}"),
                }),
            }
        }
    }
}
