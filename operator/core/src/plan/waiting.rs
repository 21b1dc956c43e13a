//! The reasons why a cluster does not match its spec yet.

use std::collections::BTreeMap;

/// Why a cluster does not match its spec yet. If several reasons apply, the status shows the reason
/// whose variant comes first in this enum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WaitReason {
    /// Kubernetes refuses to evict the pod that the operator wants to restart.
    EvictionRefused,
    /// A broker group is being added or removed, which requires copying topics. A server has not
    /// accepted the copied topics.
    MetadataCopyFailed,
    /// The operator has requested a change to a group's members, but the group's leader or the
    /// controller has not carried out that change.
    MembershipChangeFailed,
    /// The next restart would leave a group without a majority.
    QuorumAtRisk,
    /// A broker group is taking over from an Apache RocketMQ master.
    Migration,
    /// A pod's PersistentVolumeClaim is being deleted. The pod is left running, because stopping
    /// the pod would let Kubernetes complete that deletion.
    ClaimTerminating,
    /// A broker group is being resized, or its pods are stopping for hibernation.
    Resize,
    /// A new image has not passed its check yet.
    ImageCheck,
    /// A pod is missing or unhealthy, or its restart has to wait.
    PodsNotReady,
    /// A group no longer passes the send check.
    SendCheck,
    /// Failover is being turned on or off.
    Failover,
    /// A broker group has to move to volumes of another storage class, but cannot begin that move
    /// yet.
    StorageClass,
    /// A new group does not have all topics yet.
    ScaleOut,
    /// A broker cannot be fenced until another broker can accept messages in its place.
    Fence,
    /// A Secret that the spec refers to cannot be used.
    Secret,
    /// Kubernetes has not yet observed the latest change to a StatefulSet or to the console's
    /// Deployment.
    Revision,
    /// A volume is being expanded.
    VolumeExpansion,
    /// An address of a listener is missing.
    ExternalAddress,
}

impl WaitReason {
    /// Returns the name under which this reason appears in a status condition.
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
    /// Records `reason` with its `message`. Does nothing if `message` is `None`, or if the reason
    /// already has a message.
    pub fn add(&mut self, reason: WaitReason, message: Option<String>) {
        if let Some(message) = message {
            self.0.entry(reason).or_insert(message);
        }
    }

    /// Adds the reasons and messages of `other`.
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

    /// Returns the reason that the status shows, which is the first in the order of `WaitReason`,
    /// together with its message.
    pub fn first(&self) -> Option<(WaitReason, &str)> {
        let (reason, message) = self.0.first_key_value()?;
        Some((*reason, message))
    }

    /// Returns the message of the reason that the status shows; see [`Self::first`].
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
