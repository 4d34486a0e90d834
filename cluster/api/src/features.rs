//! What the cluster does only once all its nodes know how: each such thing is a [`Feature`], a bit that
//! processes announce in their handshake. Once every member announces it, it is switched on for ever.

/// Something that nodes of the release before do not know. Bits are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Beats tell how far their sender has applied the registry.
    HeartbeatMetadataIndex,
    /// Beats tell that their sender is short of disk space.
    HeartbeatDiskSpace,
    /// Entities: the log tells of them.
    Entities,
    /// Blobs: nodes keep pieces for each other, and the log tells who holds them.
    Blobs,
    /// Messages have more than a content: what doors say of it beside it.
    MessageMetadata,
    /// Who registered without a proof of their key may do so again until they used what they got.
    ReregisterUntilFirstUse,
    /// Devices say from whom they take messages, senders have a share of a mailbox, and take messages back.
    SenderControls,
    /// Operators shape what clients may do while the cluster runs, down to single devices.
    RuntimeSettings,
    /// A change of an entity tells those who follow its index several things.
    MultipleFeedEntries,
    /// An id that passes to a new owner keeps nothing that the one before said.
    OwnerChangeReset,
    /// Files for an id that nobody registered are counted together.
    UnregisteredFileQuota,
    /// The sender shares of a mailbox also apply while its id is not registered.
    UnregisteredShares,
    /// Shards retain messages that were confirmed only by an early WebSocket Pong.
    RetainedMessages,
    /// Anonymous Mosaic data counts against a quota and expires.
    MosaicExpiry,
    /// Replicas tell a lost blob from a released one, and an operator can accept the loss.
    LostBlobs,
    /// Nodes store progress counters and replica histories to detect rolled-back disks.
    RollbackDetection,
    /// Shards record jumps of the wall clock, and an operator can confirm or reset them.
    ClockJumps,
}

impl Feature {
    /// Its bit.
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

/// All that this release knows: what its processes announce.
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
