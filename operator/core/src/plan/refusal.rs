//! Changes of the spec that are not carried out.

/// A requested change that is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejectedSpecChange {
    pub reason: RefusalReason,
    pub message: String,
}

/// Why a change is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalReason {
    /// A PersistentVolumeClaim is being deleted, and still exists only because its pod uses it.
    ClaimTerminating,
    /// A running broker rejects a config key.
    ConfigRefused,
    /// Kubernetes refuses one of the objects that run the web console.
    ConsoleRefused,
    /// During a migration, the new broker copies the log of an old master. The copy lacks the
    /// oldest messages of that log, or these messages are about to be deleted from the copy.
    CopyIncomplete,
    /// A new image cannot be pulled or run.
    ImageCheckFailed,
    /// `spec.bootstrap.migration` was removed before all broker groups had taken over from their
    /// old masters.
    MigrationNotFinished,
    /// The mode cannot change to or from dledger.
    ModeChangeRefused,
    /// The number of name servers cannot change while they elect the masters.
    NameServerChangeRefused,
    /// Kubernetes refuses one of the cluster's objects, but the name servers and brokers can run
    /// without that object.
    ObjectRefused,
    /// A step would leave a dledger group without a majority.
    QuorumAtRisk,
    /// A user asked for a broker to be rebuilt on an empty volume, but the broker keeps its current
    /// volume.
    RebuildRefused,
    /// A pod fails after a change of the spec, but the change is not rolled back because it may be
    /// irreversible.
    RollbackRefused,
    /// Pods were rolled back, and have the last good settings instead of those of the spec.
    RolledBack,
    /// A Secret does not have what the cluster needs.
    SecretNotUsable,
    /// A broker group keeps its old storage class. Either its master cannot hand over to another
    /// broker, or something other than the operator has created one of the group's claims.
    StorageClassChangeRefused,
    /// An old master rejects a config key, or the takeover was requested before its broker group
    /// was created.
    TakeoverRefused,
    /// An old master accepts messages at the same time as the new master.
    TwoMasters,
    /// The spec fences a broker that the cluster does not have.
    UnknownBroker,
    /// The spec asks for volumes that are smaller than the existing ones.
    VolumeCannotShrink,
    /// Kubernetes refuses to expand a volume.
    VolumeNotGrown,
}

impl RefusalReason {
    /// The value for the `reason` field of a condition.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::ClaimTerminating => "ClaimTerminating",
            Self::ConfigRefused => "ConfigRefused",
            Self::ConsoleRefused => "ConsoleRefused",
            Self::CopyIncomplete => "CopyIncomplete",
            Self::ImageCheckFailed => "ImageCheckFailed",
            Self::MigrationNotFinished => "MigrationNotFinished",
            Self::ModeChangeRefused => "ModeChangeRefused",
            Self::NameServerChangeRefused => "NameServerChangeRefused",
            Self::ObjectRefused => "ObjectRefused",
            Self::QuorumAtRisk => "QuorumAtRisk",
            Self::RebuildRefused => "RebuildRefused",
            Self::RollbackRefused => "RollbackRefused",
            Self::RolledBack => "RolledBack",
            Self::SecretNotUsable => "SecretNotUsable",
            Self::StorageClassChangeRefused => "StorageClassChangeRefused",
            Self::TakeoverRefused => "TakeoverRefused",
            Self::TwoMasters => "TwoMasters",
            Self::UnknownBroker => "UnknownBroker",
            Self::VolumeCannotShrink => "VolumeCannotShrink",
            Self::VolumeNotGrown => "VolumeNotGrown",
        }
    }
}
