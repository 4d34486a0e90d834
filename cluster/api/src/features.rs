//! Feature flags for rolling upgrades.
//!
//! Each [`Feature`] is a bit that nodes announce in their handshake. A feature can be enabled only
//! after every member announces it, and it then stays enabled permanently.

/// A format or behavior that nodes of an earlier release do not support. Bits are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Heartbeats include the sender's applied index in the metadata group.
    HeartbeatMetadataIndex,
    /// Heartbeats report whether the sender is low on disk space.
    HeartbeatDiskSpace,
    /// The Raft log can contain entity commands.
    Entities,
    /// Nodes store blob chunks, and the Raft log records references to blobs.
    Blobs,
    /// Messages can carry frontend metadata in addition to their content.
    MessageMetadata,
    /// A device that registered without a signature can register again until it first uses an API
    /// key.
    ReregisterUntilFirstUse,
    /// Devices can filter senders, each sender is limited to a share of a mailbox, and senders can
    /// cancel messages.
    SenderControls,
    /// Operators can change client limits at run time, including for individual devices.
    RuntimeSettings,
    /// One transaction can publish several entries to an index feed.
    MultipleFeedEntries,
    /// A device's preferences are reset when its id passes to a new owner.
    OwnerChangeReset,
    /// Files for an unregistered device id count against a combined quota.
    UnregisteredFileQuota,
    /// The sender shares of a mailbox also apply while its id is not registered.
    UnregisteredShares,
    /// Shards retain messages that were confirmed only by an early WebSocket Pong.
    RetainedMessages,
    /// Anonymous Mosaic data counts against a quota and expires.
    MosaicExpiry,
    /// Replicas distinguish lost blobs from deleted ones, and an operator can accept the loss.
    LostBlobs,
    /// Nodes store progress counters and replica histories to detect rolled-back disks.
    RollbackDetection,
    /// Shards record jumps of the wall clock, and an operator can confirm or reset them.
    ClockJumps,
}

impl Feature {
    /// Returns the feature's bit in a feature mask.
    pub const fn bit(self) -> u64 {
        match self {
            Self::HeartbeatMetadataIndex => 1,
            Self::HeartbeatDiskSpace => 2,
            Self::Entities => 4,
            Self::Blobs => 8,
            Self::MessageMetadata => 16,
            Self::ReregisterUntilFirstUse => 32,
            Self::SenderControls => 64,
            Self::RuntimeSettings => 1024,
            Self::MultipleFeedEntries => 2048,
            Self::OwnerChangeReset => 4096,
            Self::UnregisteredFileQuota => 8192,
            Self::RetainedMessages => 1 << 22,
            Self::UnregisteredShares => 1 << 23,
            Self::MosaicExpiry => 1 << 24,
            Self::LostBlobs => 1 << 20,
            Self::RollbackDetection => 1 << 14,
            Self::ClockJumps => 1 << 16,
        }
    }
}

/// The mask of all features that this release supports and announces to its peers.
pub const SUPPORTED_FEATURES: u64 = Feature::HeartbeatMetadataIndex.bit()
    | Feature::HeartbeatDiskSpace.bit()
    | Feature::ClockJumps.bit()
    | Feature::Entities.bit()
    | Feature::Blobs.bit()
    | Feature::LostBlobs.bit()
    | Feature::MessageMetadata.bit()
    | Feature::ReregisterUntilFirstUse.bit()
    | Feature::SenderControls.bit()
    | Feature::RuntimeSettings.bit()
    | Feature::MultipleFeedEntries.bit()
    | Feature::OwnerChangeReset.bit()
    | Feature::RetainedMessages.bit()
    | Feature::UnregisteredShares.bit()
    | Feature::MosaicExpiry.bit()
    | Feature::RollbackDetection.bit()
    | Feature::UnregisteredFileQuota.bit();
