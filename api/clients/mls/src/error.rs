//! The errors of group operations.

use crate::host::HostError;

/// The failure of a group operation. `docs/reference/sdks.md` lists the [codes](Self::code).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A request or a write failed. An operation that was interrupted continues in the next sync.
    #[error(transparent)]
    Host(#[from] HostError),
    /// The caller passed a value that can never succeed.
    #[error("{0}")]
    InvalidArgument(&'static str),
    /// A text is not a contact link.
    #[error("invalid contact: expected a link that starts with heliograph:contact/v2/")]
    InvalidContact,
    /// The device has no contact link for a user.
    #[error("{user:?} is not a contact. Add that user's contact link first.")]
    UnknownContact {
        /// The user's id.
        user: String,
    },
    /// A user's key differs from the key in the stored contact link.
    #[error(
        "the key of {user:?} differs from the stored contact link. Ask that user for a new link, or \
         remove the user from the group."
    )]
    ContactConflict {
        /// The user's id.
        user: String,
    },
    /// A contact link names one of a user's additional devices.
    #[error("{device:?} is an additional device of {user:?}. Use the contact link of that user.")]
    NotAUser {
        /// The id in the link.
        device: String,
        /// The user that the device claims to belong to.
        user: String,
    },
    /// None of a user's devices has a usable key package.
    #[error(
        "{user:?} has no key package on this relay. That user must open an app that supports \
         groups, on the relay that their contact link names ({relay})."
    )]
    NoKeyPackage {
        /// The user's id.
        user: String,
        /// The relay's URL in the user's contact link.
        relay: String,
    },
    /// All devices of a user refuse invitations from this device.
    #[error("{user:?} does not accept invitations from this device")]
    NotAccepted {
        /// The user's id.
        user: String,
    },
    /// The device has no record of the group.
    #[error("this device does not know the group. Check the group id.")]
    UnknownGroup,
    /// The device has left the group, was removed, or has not accepted its invitation.
    #[error(
        "this device is not a member of the group. It has left or was removed, or it must accept \
         the group's invitation first."
    )]
    NotAMember,
    /// The device is not in its user's device list.
    #[error("this device was removed from its user. Use one of the user's other devices.")]
    DeviceRemoved,
    /// Other members changed the group faster than this device could follow.
    #[error("the group is changing too quickly. Try again.")]
    GroupBusy,
    /// The group has too many unacknowledged events or unsent messages.
    #[error(
        "the group has too many unacknowledged events or unsent messages. Receive and acknowledge \
         its events, and check the connection to the relay."
    )]
    BacklogFull,
    /// A downloaded file differs from the file that was sent.
    #[error("the file cannot be authenticated. Discard the downloaded data.")]
    DecryptionFailed,
    /// A response of the relay does not follow the API.
    #[error("the relay's response is invalid. Check that the relay supports groups.")]
    InvalidResponse,
    /// The store was written with another store key, or without one.
    #[error("cannot decrypt the group store. Use the store key with which it was created.")]
    WrongStoreKey,
    /// A record is damaged.
    #[error(
        "the record {name:?} of the group store is damaged, or was written by a newer version. If \
         the name starts with \"group-\", delete the record: this device then loses that group's \
         unread messages, and joins it again after its next message."
    )]
    RecordCorrupt {
        /// The record's name, which is its file name in a store on disk.
        name: String,
    },
    /// The store belongs to another device, or its MLS state cannot be loaded.
    #[error("the group store is corrupt, or belongs to another device")]
    StoreCorrupt,
    /// OpenMLS refused an operation of this device.
    #[error("cannot {0}")]
    Mls(&'static str),
}

impl Error {
    /// Returns the name of the error, which is the same in all SDKs.
    pub fn code(&self) -> &str {
        match self {
            Self::Host(error) => &error.code,
            Self::InvalidArgument(_) => "invalid_argument",
            Self::InvalidContact | Self::NotAUser { .. } => "invalid_contact",
            Self::UnknownContact { .. } => "unknown_contact",
            Self::ContactConflict { .. } => "contact_conflict",
            Self::NoKeyPackage { .. } => "no_key_package",
            Self::NotAccepted { .. } => "not_accepted",
            Self::UnknownGroup => "group_not_found",
            Self::NotAMember | Self::DeviceRemoved => "not_a_member",
            Self::GroupBusy => "group_busy",
            Self::BacklogFull => "backlog_full",
            Self::DecryptionFailed => "decryption_failed",
            Self::InvalidResponse => "protocol_error",
            Self::WrongStoreKey => "wrong_store_key",
            Self::RecordCorrupt { .. } | Self::StoreCorrupt => "store_corrupt",
            Self::Mls(_) => "mls_failed",
        }
    }

    /// Returns `true` unless the relay or the store may be unavailable.
    pub(crate) fn is_refusal(&self) -> bool {
        !matches!(self, Self::Host(error) if !error.is_rejection() && error.status != Some(429))
    }

    /// Returns `true` if the same call may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Host(error) => !error.is_rejection(),
            _ => *self == Self::GroupBusy,
        }
    }
}
