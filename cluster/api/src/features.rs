//! Feature flags for rolling upgrades.
//!
//! Each [`Feature`] is a bit that nodes announce in their handshake. A feature can be enabled only
//! after every member announces it, and it then stays enabled permanently.

/// A format or behavior that nodes of release 0.2.0 do not support. Bits are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// One transaction can append several entries to the feed (the ordered event log) of a
    /// secondary index.
    MultipleFeedEntries,
    /// A device's preferences are reset when its id passes to a new owner.
    OwnerChangeReset,
    /// All files that are sent to an unregistered device id share one quota.
    UnregisteredFileQuota,
    /// The limits on how much of a mailbox one sender may fill also apply if the mailbox's device
    /// id is not registered.
    UnregisteredShares,
    /// A shard keeps a message for a while if the client confirmed it only with an automatic
    /// WebSocket Pong, because the client application may have missed the message.
    RetainedMessages,
    /// Data that anonymous users store through the Mosaic frontend counts against a quota and
    /// expires.
    MosaicExpiry,
    /// Replicas distinguish lost blobs from deleted ones, and an operator can accept the loss.
    LostBlobs,
    /// Nodes record how far their replicas have progressed, so that they can detect a disk that was
    /// restored to an older state.
    RollbackDetection,
    /// Shards record sudden large changes of the wall clock. An operator can confirm the new time,
    /// or reset a shard's date if it is in the future.
    ClockJumps,
    /// The MOSA frontend stores upload attempts separately, and holds call offers for sleeping
    /// devices.
    MosaRevision2,
    /// The Meshtastic frontend holds messages for radios that are out of range, and stores key
    /// changes, channels, priorities and replies.
    MeshRevision2,
    /// The Mosaic frontend stores withdrawal tombstones, inbox deletions and blocked senders.
    MosaicRevision2,
    /// The metadata group stores the desired node count, replica count and zones.
    DesiredState,
    /// Nodes join, and replace a lost disk, without a join token.
    AutomaticMembership,
    /// Shards can be split, and the metadata group stores which slots each shard owns.
    ShardSplits,
    /// The cluster stores named admin tokens with roles, and audit records name their actor.
    OperatorIdentity,
    /// An operator can delete a device, which frees its id.
    DeviceDeletion,
}

impl Feature {
    /// Returns the feature's bit in a feature mask.
    pub const fn bit(self) -> u64 {
        match self {
            Self::MultipleFeedEntries => 2048,
            Self::OwnerChangeReset => 4096,
            Self::UnregisteredFileQuota => 8192,
            Self::RetainedMessages => 1 << 22,
            Self::UnregisteredShares => 1 << 23,
            Self::MosaicExpiry => 1 << 24,
            Self::LostBlobs => 1 << 20,
            Self::RollbackDetection => 1 << 14,
            Self::ClockJumps => 1 << 16,
            Self::MosaRevision2 => 1 << 25,
            Self::MeshRevision2 => 1 << 26,
            Self::MosaicRevision2 => 1 << 27,
            Self::DesiredState => 1 << 28,
            Self::AutomaticMembership => 1 << 29,
            Self::ShardSplits => 1 << 30,
            Self::OperatorIdentity => 1 << 31,
            Self::DeviceDeletion => 1 << 32,
        }
    }
}

/// The bits of the features that release 0.2.0 had.
///
/// This release always uses those formats and never checks these bits. It still announces and
/// enables them, because nodes that run 0.2.0 check them.
pub const BASELINE_FEATURES: u64 = 0x47f;

/// The mask of all features that this release supports and announces to its peers.
pub const SUPPORTED_FEATURES: u64 = BASELINE_FEATURES
    | Feature::AutomaticMembership.bit()
    | Feature::ClockJumps.bit()
    | Feature::DesiredState.bit()
    | Feature::DeviceDeletion.bit()
    | Feature::LostBlobs.bit()
    | Feature::MeshRevision2.bit()
    | Feature::MosaRevision2.bit()
    | Feature::MosaicRevision2.bit()
    | Feature::MultipleFeedEntries.bit()
    | Feature::OperatorIdentity.bit()
    | Feature::OwnerChangeReset.bit()
    | Feature::RetainedMessages.bit()
    | Feature::UnregisteredShares.bit()
    | Feature::MosaicExpiry.bit()
    | Feature::RollbackDetection.bit()
    | Feature::ShardSplits.bit()
    | Feature::UnregisteredFileQuota.bit();
