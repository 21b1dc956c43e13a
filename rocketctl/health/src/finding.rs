//! The kinds of findings, and the texts that describe them.

use serde::Serialize;

/// How serious a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Severity {
    /// The cluster serves its clients, but somebody should look at it.
    Warning,
    /// Sends fail, or messages cannot be read.
    Critical,
}

/// The severity, the alert and the texts that all findings with one [`Reason`] share. The English
/// texts are also the keys of their translations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ReasonDescription {
    /// The severity of the findings with this reason.
    pub severity: Severity,
    /// The Prometheus alert in the Helm chart that fires on the same condition.
    pub alert: Option<&'static str>,
    /// The template of the message, which describes the problem. Each `{}` stands for the next of
    /// [`Finding::values`].
    pub template: &'static str,
    /// The effect of the problem on producers and consumers.
    pub impact: &'static str,
    /// How to fix the problem.
    pub remedy: &'static str,
}

macro_rules! reasons {
    ($($name:ident: $severity:ident, $alert:expr, $template:literal, $impact:literal, $remedy:literal;)*) => {
        /// The kind of a finding. The names of the variants are stable, so that scripts can rely on
        /// them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
        pub enum Reason {
            $(#[doc = $template] $name,)*
        }

        impl Reason {
            /// All reasons.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the severity, the alert and the texts of this reason.
            pub fn description(self) -> ReasonDescription {
                match self {
                    $(Self::$name => ReasonDescription {
                        severity: Severity::$severity,
                        alert: $alert,
                        template: $template,
                        impact: $impact,
                        remedy: $remedy,
                    },)*
                }
            }
        }
    };
}

reasons! {
    NoNameServer: Critical, Some("RocketMQDown"),
        "No name server answers.",
        "New clients find no broker. Running clients keep the routes that they have.",
        "Check the addresses of the name servers, and start them.";
    NoBroker: Critical, None,
        "No broker is registered.",
        "Nobody can send or consume.",
        "Start the brokers, and check their namesrvAddr.";
    BrokerGroupMissing: Critical, Some("RocketMQBrokerGroupMissing"),
        "No broker of {} is registered any more.",
        "The group's messages cannot be consumed, and sending fails for topics that exist only on this group.",
        "Start its brokers. If it was removed on purpose, run mqadmin wipeWritePerm -b with its name.";
    NoMaster: Critical, Some("RocketMQNoMaster"),
        "{} has no master that responds.",
        "Sends to this group fail. Consumers may still read from its slaves.",
        "Start or restart the master. A group with automatic failover elects a new master within seconds.";
    CannotElectMaster: Critical, Some("RocketMQCannotElectMaster"),
        "{} has no master: {}.",
        "Sends to this group fail.",
        "Start the missing members. rocketctl cluster failover shows the state of the group.";
    NoMajority: Critical, Some("RocketMQNoMaster"),
        "{} has no majority: it needs {} of its {} brokers and has {}.",
        "It elects no leader, so sends to this group fail.",
        "Start the missing brokers.";
    NoSlaveInSync: Critical, Some("RocketMQTooFewReplicas"),
        "{} has no slave in sync.",
        "Sends to this group are not acknowledged.",
        "Start or restart the slave, and check its connection to the master.";
    TooFewReplicas: Critical, Some("RocketMQTooFewReplicas"),
        "{} needs {} replicas in sync and has {}.",
        "Sends to this group are not acknowledged.",
        "Start or restart the missing brokers, and check their connection to the master.";
    StoreNotWritable: Critical, Some("RocketMQRefusesMessages"),
        "The broker {} of {} stores no messages: {}.",
        "Sending to this broker fails. If it is a slave, it stops replicating.",
        "Enlarge the volume or shorten the retention. After a disk error, repair the disk and restart the broker.";
    CommitLogCorrupted: Critical, Some("RocketMQCommitLogCorrupted"),
        "The broker {} of {} is waiting to repair the corrupted file {}.",
        "Consumers of the corrupted messages wait, and so does a slave that has yet to replicate them.",
        "Bring back the unreachable members of the group, which may have an intact copy. To give the messages up instead, set maxRepairWaitSeconds=0 on this broker.";
    NameServerDown: Warning, Some("RocketMQDown"),
        "The name server {} does not respond.",
        "Clients use the other name servers, some of them after a timeout.",
        "Start or restart it.";
    BrokerDown: Warning, Some("RocketMQDown"),
        "The broker {} of {} is registered, but does not respond.",
        "Requests to it time out until the name servers remove it.",
        "Restart it, or check the network.";
    UnderReplicated: Warning, Some("RocketMQReplicaNotInSync"),
        "{} should have {} replicas in sync and has {}.",
        "Sending still works, but one more failure can interrupt it or lose messages.",
        "Start or restart the missing brokers. If a broker is catching up, wait for it.";
    NoController: Warning, Some("RocketMQControllerNoLeader"),
        "{} does not reach its controller.",
        "No slave is promoted if the master fails.",
        "Start a majority of the name servers.";
    NotRegistered: Warning, Some("RocketMQNotRegistered"),
        "The broker {} of {} is registered with {} of its {} name servers.",
        "Clients that ask another name server do not find it.",
        "Check the broker's namesrvAddr and its log.";
    DiskNearlyFull: Warning, Some("RocketMQDiskNearlyFull"),
        "The disk of the broker {} of {} is {} % full.",
        "By default, the broker deletes unexpired messages at 85 %, and rejects new messages at 90 %.",
        "Enlarge the volume or shorten the retention.";
    MessagesLost: Warning, Some("RocketMQMessagesLost"),
        "The broker {} of {} has given up corrupted messages: {}.",
        "Consumers skip these messages. The store's quarantine directory keeps the corrupted bytes.",
        "Check the disk, and send the messages again if you can. The broker's log lists every loss. This warning lasts until the broker restarts.";
    FileRepaired: Warning, Some("RocketMQFileRepaired"),
        "The broker {} of {} has repaired corrupted data in {}.",
        "The disk may be failing, and may corrupt more data.",
        "Check the disk. The broker's log lists every repair. This warning lasts until the broker restarts.";
    ControllerFileRepaired: Warning, Some("RocketMQFileRepaired"),
        "The name server {} has replaced the corrupted file {}.",
        "The disk may be failing. The controller does not vote until it has copied its state.",
        "Check the disk. This warning lasts until the name server restarts.";
    SendsFailing: Warning, Some("RocketMQSendsFail"),
        "{} has answered sends with {} in the last half minute.",
        "Producers have retried these messages, or have reported errors.",
        "Read the broker's log, and check its disk and its slaves.";
    QuotaExhausted: Warning, Some("RocketMQQuotaReached"),
        "The {} {} is at its quota of {} {} on {}.",
        "Its clients are slowed down or refused.",
        "Raise the quota with rocketctl quota set, or reduce the load.";
    BackupFailing: Warning, Some("RocketMQBackupAttemptsFail"),
        "The broker {} of {} is not backed up: {}.",
        "A restore would lack all messages since the last backup.",
        "Check the bucket, its credentials and the network.";
    ConsumerFallingBehind: Warning, Some("RocketMQBacklogGrows"),
        "The consumer group {} is slower than its producers: its lag is {} and grows.",
        "Messages wait longer and longer, and may expire before they are consumed.",
        "Add consumers or make them faster. Run rocketctl consumer describe for a diagnosis.";
    ConsumerFailing: Warning, Some("RocketMQDeadLetters"),
        "The consumer group {} fails to consume messages.",
        "They are retried, and become dead letters after too many failures.",
        "Fix the consumer, then send its dead letters again with rocketctl dead-letter resend.";
    BrokerStateUnknown: Warning, None,
        "The broker {} of {} refuses to report its state: {}.",
        "Any problems of this broker are missing from this report.",
        "Use the credentials of a user who may read the cluster.";
}

/// One difference between the expected and the observed state of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Finding {
    /// The kind of this finding.
    pub reason: Reason,
    /// The reason's template, with `values` filled in.
    pub message: String,
    /// The names and numbers in the message.
    pub values: Vec<String>,
    /// The severity, the alert and the texts that belong to `reason`.
    #[serde(flatten)]
    pub description: ReasonDescription,
}

impl Finding {
    pub(crate) fn new(reason: Reason, values: &[&dyn ToString]) -> Self {
        let description = reason.description();
        debug_assert_eq!(description.template.matches("{}").count(), values.len());
        let values = Vec::from_iter(values.iter().map(|value| value.to_string()));

        // Interleave the pieces of the template with the values. The last piece has no value after
        // it.
        let message_parts = description
            .template
            .split("{}")
            .zip(values.iter().map(String::as_str).chain([""]))
            .flat_map(|(text, value)| [text, value]);
        Self {
            reason,
            message: message_parts.collect(),
            values,
            description,
        }
    }
}
