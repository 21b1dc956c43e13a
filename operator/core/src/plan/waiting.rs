//! What a cluster waits for.

use std::collections::BTreeMap;

/// Why a cluster does not match its spec yet. The status names the first reason, in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WaitReason {
    /// Kubernetes refuses to evict the pod that is to restart.
    EvictionRefused,
    /// Groups are added or removed, and a server has not accepted the topics that it needs for
    /// that.
    MetadataCopyFailed,
    /// A leader or the controller has not changed the members of a group.
    MembershipChangeFailed,
    /// The next restart would leave a group without a majority.
    QuorumAtRisk,
    /// A group takes over from a master of Apache RocketMQ.
    Migration,
    /// A pod is left running, because stopping it would complete the deletion of its claim.
    ClaimTerminating,
    /// A group changes its size, or its pods stop for hibernation.
    Resize,
    /// A new image has not passed its check yet.
    ImageCheck,
    /// A pod is missing or unhealthy, or its restart has to wait.
    PodsNotReady,
    /// A group no longer passes the send check.
    SendCheck,
    /// Failover is being turned on or off.
    Failover,
    /// A group cannot begin to replace its volumes yet.
    StorageClass,
    /// A new group does not have all topics yet.
    ScaleOut,
    /// Fencing a broker waits until another broker can take its messages.
    Fence,
    /// A Secret of the spec cannot be used.
    Secret,
    /// Kubernetes has not seen the last change of a StatefulSet or of the console.
    Revision,
    /// A volume is being expanded.
    VolumeExpansion,
    /// An address of a listener is missing.
    ExternalAddress,
}

impl WaitReason {
    /// The name of this reason in a condition.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::EvictionRefused => "EvictionRefused",
            Self::MetadataCopyFailed => "MetadataCopyFailed",
            Self::MembershipChangeFailed => "MembershipChangeFailed",
            Self::QuorumAtRisk => "QuorumAtRisk",
            Self::Migration => "Migration",
            Self::ClaimTerminating => "ClaimTerminating",
            Self::Resize => "Resize",
            Self::ImageCheck => "ImageCheck",
            Self::PodsNotReady => "PodsNotReady",
            Self::SendCheck => "SendCheck",
            Self::Failover => "Failover",
            Self::StorageClass => "StorageClass",
            Self::ScaleOut => "ScaleOut",
            Self::Fence => "Fence",
            Self::Secret => "Secret",
            Self::Revision => "Revision",
            Self::VolumeExpansion => "VolumeExpansion",
            Self::ExternalAddress => "ExternalAddress",
        }
    }
}

/// Everything that a cluster waits for, with one sentence for each reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Waits(BTreeMap<WaitReason, String>);

impl Waits {
    /// Adds a wait, unless `message` is `None` or the reason already has a message.
    pub fn add(&mut self, reason: WaitReason, message: Option<String>) {
        if let Some(message) = message {
            self.0.entry(reason).or_insert(message);
        }
    }

    /// Adds the waits of `other`.
    pub fn merge(&mut self, other: Self) {
        for (reason, message) in other.0 {
            self.add(reason, Some(message));
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, reason: WaitReason) -> bool {
        self.0.contains_key(&reason)
    }

    /// The first reason, with its sentence.
    pub fn first(&self) -> Option<(WaitReason, &str)> {
        let (reason, message) = self.0.first_key_value()?;
        Some((*reason, message))
    }

    /// The message of the first reason.
    pub fn message(&self) -> Option<&str> {
        self.first().map(|(_, message)| message)
    }
}

impl FromIterator<(WaitReason, Option<String>)> for Waits {
    fn from_iter<I: IntoIterator<Item = (WaitReason, Option<String>)>>(entries: I) -> Self {
        let mut waits = Self::default();
        for (reason, message) in entries {
            waits.add(reason, message);
        }
        waits
    }
}
