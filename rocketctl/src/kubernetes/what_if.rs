//! `kubectl rocket what-if`: predicts the effects of losing a node or a zone. It changes nothing.
//!
//! The placement of the pods comes from the cluster's status. The topics come from the masters,
//! which are reached by port forwarding as in [`super::promote`].

use std::collections::{BTreeMap, BTreeSet};

use admin::AdminClient;
use anyhow::{Context as _, Result, ensure};
use operator_core::api::{BrokerStatusRole, MAX_BROKER_ROWS, RocketCluster, RocketClusterStatus};
use operator_core::build::BROKER_PORT;
use operator_core::plan::scaling::TopicSummary;
use operator_core::survival::{
    AffectedTopics, FailureDomain, LossPrediction, MessagesAtRisk, placements, predict,
};
use operator_core::validate::{OperatorDefaults, validate};
use remoting::RemotingClient;
use serde::Serialize;

use super::Kubectl;
use super::promote::{ForwardedPort, client_config};
use crate::client::block_on;
use crate::output::{OutputFormat, TextTable, print};

#[derive(Serialize)]
struct ImpactReport {
    #[serde(flatten)]
    prediction: LossPrediction,
    /// The topics that the loss would affect, or `None` if the topics could not be read from every
    /// broker group.
    topics: Option<AffectedTopics>,
}

/// Prints what would happen to the cluster if the node or zone `lost` failed.
pub(super) fn run(
    kubectl: &Kubectl,
    resource: &RocketCluster,
    lost: &FailureDomain,
    output: OutputFormat,
) -> Result<()> {
    let cluster = validate(resource, &OperatorDefaults::default())?;
    let status = resource.status.clone().unwrap_or_default();
    ensure!(
        status.omitted_brokers() == 0,
        "{} has more than the {MAX_BROKER_ROWS} brokers that its status can list; its conditions SurvivesNodeLoss and SurvivesZoneLoss cover all of them",
        cluster.name
    );

    let prediction = predict(&cluster, &status, lost);
    // Reject a node or zone without pods. Its name may be misspelt, and the report would then
    // wrongly show its failure as harmless.
    ensure!(
        !prediction.lost_pods.is_empty(),
        "the status of {} lists no pod in {lost}; its pods are in: {}",
        cluster.name,
        domains(&status).join(", ")
    );

    let topics = match read_topics(kubectl, &cluster.name, &status) {
        Ok(topics) => Some(prediction.affected_topics(&topics)),
        Err(error) => {
            eprintln!("warning: the topics are unknown: {error:#}");
            None
        }
    };

    let report = ImpactReport { prediction, topics };
    output.show(&report, || print(&format_report(&report, lost)))
}

/// The nodes and zones in which the cluster has pods, sorted and without duplicates.
fn domains(status: &RocketClusterStatus) -> Vec<String> {
    let domains = placements(status).flat_map(|(_, place)| {
        let node = place.node.clone().map(FailureDomain::Node);
        node.into_iter()
            .chain(place.zone.clone().map(FailureDomain::Zone))
    });
    BTreeSet::from_iter(domains)
        .iter()
        .map(ToString::to_string)
        .collect()
}

/// Reads the topics of each broker group, preferably from its master. The result is keyed by
/// `brokerName`, then by topic.
fn read_topics(
    kubectl: &Kubectl,
    cluster: &str,
    status: &RocketClusterStatus,
) -> Result<BTreeMap<String, BTreeMap<String, TopicSummary>>> {
    let mut topics_by_group = BTreeMap::new();

    // The status lists the members of a group next to each other, under the same `brokerName`.
    for members in status.brokers.chunk_by(|a, b| a.name == b.name) {
        // Choose a ready broker. The master is preferred, because `true` sorts after `false`.
        let broker = members
            .iter()
            .filter(|broker| broker.ready)
            .max_by_key(|broker| broker.role == Some(BrokerStatusRole::Master))
            .context("a group has no broker that is ready")?;

        let config = client_config(kubectl, cluster, &broker.pod)?;
        let port = ForwardedPort::open(kubectl, &broker.pod, BROKER_PORT)?;
        let table = block_on(async {
            let no_name_servers = "";
            let admin = AdminClient::new(RemotingClient::new(config), no_name_servers);
            // Without a known version, the broker always returns its topic table.
            let known_version = None;
            Ok(admin
                .changed_user_topics(&port.address, known_version)
                .await?)
        })?;

        let summaries = table
            .into_iter()
            .flat_map(|table| table.topic_config_table)
            .map(|(name, config)| (name, TopicSummary::from(&config)));
        topics_by_group.insert(broker.name.clone(), summaries.collect());
    }
    Ok(topics_by_group)
}

/// Formats the report on the loss of a node or zone: the lost pods, the number of remaining name
/// servers, and a table of the broker groups. The affected topics follow if they are known.
fn format_report(report: &ImpactReport, lost_domain: &FailureDomain) -> String {
    let prediction = &report.prediction;
    let mut out = format!("{lost_domain} has {}\n", prediction.lost_pods.join(", "));
    out += &match prediction.name_servers {
        0 => "no name server is left: newly started clients cannot find any broker\n".to_owned(),
        left => format!("name servers left: {left}\n"),
    };

    let mut table = TextTable::new(["GROUP", "SENDS", "CONSUMERS", "LOST WITH THE VOLUMES"]);
    let go_on_or_stop = |goes_on: bool| if goes_on { "go on" } else { "stop" };
    for group in &prediction.groups {
        let at_risk = match group.at_risk {
            MessagesAtRisk::Nothing => "nothing",
            MessagesAtRisk::Newest => "the newest messages",
            MessagesAtRisk::All => "all messages",
        };
        let row = [
            group.name.as_str(),
            go_on_or_stop(group.takes_sends),
            go_on_or_stop(group.is_readable),
            at_risk,
        ];
        table.row(row.map(str::to_owned));
    }
    out += &table.text();

    let Some(topics) = &report.topics else {
        return out;
    };
    for (title, topic_names) in [
        ("topics that take no sends", &topics.stopped),
        (
            "ordered topics that take only some keys",
            &topics.partly_stopped,
        ),
        (
            "topics with messages that cannot be read",
            &topics.unreadable,
        ),
    ] {
        let list = Vec::from_iter(topic_names.iter().map(String::as_str)).join(", ");
        out += &format!(
            "{title}: {}\n",
            if list.is_empty() { "none" } else { &list }
        );
    }
    out
}

#[cfg(test)]
mod tests {
    use operator_core::survival::BrokerGroupPrediction;

    use super::*;

    #[test]
    fn a_prediction_is_formatted_as_text() {
        let report = ImpactReport {
            prediction: LossPrediction {
                lost_pods: vec!["demo-broker-0-0".to_owned()],
                name_servers: 2,
                groups: vec![BrokerGroupPrediction {
                    name: "broker-0".to_owned(),
                    takes_sends: false,
                    is_readable: true,
                    at_risk: MessagesAtRisk::Newest,
                }],
            },
            topics: Some(AffectedTopics {
                stopped: ["orders".to_owned()].into(),
                ..AffectedTopics::default()
            }),
        };
        assert_eq!(
            format_report(&report, &"zone/a".parse().unwrap()),
            "zone/a has demo-broker-0-0
name servers left: 2
GROUP     SENDS  CONSUMERS  LOST WITH THE VOLUMES
broker-0  stop   go on      the newest messages
topics that take no sends: orders
ordered topics that take only some keys: none
topics with messages that cannot be read: none
"
        );
    }
}
