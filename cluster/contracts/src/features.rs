//! What the cluster does only once all its nodes know how: each such thing is a [`Feature`], a bit that
//! processes announce in their handshake. Once every member announces it, it is switched on for ever.

/// Something that nodes of the release before do not know. Bits are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Beats tell how far their sender has applied the registry.
    BeatsTellRegistry,
    /// Beats tell that their sender is short of disk space.
    BeatsTellSpace,
    /// Entities: the log tells of them.
    Entities,
    /// Blobs: nodes keep pieces for each other, and the log tells who holds them.
    Blobs,
    /// Messages have more than a content: what doors say of it beside it.
    Annexes,
    /// Who registered without a proof of their key may do so again until they used what they got.
    FirstUse,
    /// Devices say from whom they take messages, senders have a share of a mailbox, and take messages back.
    Senders,
    /// Operators shape what clients may do while the cluster runs, down to single devices.
    Shaping,
    /// A change of an entity tells those who follow its index several things.
    SeveralNews,
    /// An id that passes to a new owner keeps nothing that the one before said.
    NewOwners,
    /// Files for an id that nobody registered are counted together.
    AwaitedFiles,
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
            Self::BeatsTellRegistry => 1,
            Self::BeatsTellSpace => 2,
            Self::Entities => 4,
            Self::Blobs => 8,
            Self::Annexes => 16,
            Self::FirstUse => 32,
            Self::Senders => 64,
            Self::Shaping => 1024,
            Self::SeveralNews => 2048,
            Self::NewOwners => 4096,
            Self::AwaitedFiles => 8192,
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
pub const FEATURES_KNOWN: u64 = Feature::BeatsTellRegistry.bit()
    | Feature::BeatsTellSpace.bit()
    | Feature::ClockJumps.bit()
    | Feature::Entities.bit()
    | Feature::Blobs.bit()
    | Feature::LostBlobs.bit()
    | Feature::Annexes.bit()
    | Feature::FirstUse.bit()
    | Feature::Senders.bit()
    | Feature::Shaping.bit()
    | Feature::SeveralNews.bit()
    | Feature::NewOwners.bit()
    | Feature::RetainedMessages.bit()
    | Feature::UnregisteredShares.bit()
    | Feature::MosaicExpiry.bit()
    | Feature::RollbackDetection.bit()
    | Feature::AwaitedFiles.bit();
