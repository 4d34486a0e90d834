//! Gives each error of the group logic an exit code and advice for the user.

use std::fmt;

use anyhow::anyhow;
use heliograph_cli::{
    console::sanitize,
    exit::{ExitError, ExitReason},
};
use heliograph_group::{Error, INVALID_STORE, STORE_LOCKED};

/// An [`ExitError`] into which `?` also converts an [`Error`].
#[derive(Debug)]
pub(super) struct Failure(pub(super) ExitError);

impl Failure {
    pub(super) fn new(reason: ExitReason, error: anyhow::Error) -> Self {
        Self(ExitError::new(reason, error))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<ExitError> for Failure {
    fn from(error: ExitError) -> Self {
        Self(error)
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self(error.into())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let reason = match &error {
            _ if [STORE_LOCKED, INVALID_STORE].contains(&error.code()) => ExitReason::DataDirectory,
            Error::StoreCorrupt => ExitReason::Corruption,
            Error::Mls(_) | Error::BacklogFull => ExitReason::Unexpected,
            Error::Host(_)
            | Error::NoKeyPackage { .. }
            | Error::NotAccepted { .. }
            | Error::GroupBusy
            | Error::DecryptionFailed
            | Error::InvalidResponse => ExitReason::Remote,
            _ => ExitReason::Configuration,
        };
        let text = match &error {
            Error::UnknownContact { user } => format!(
                "{user:?} is not a contact. Ask that user to run `heliograph-group init`, and pass \
                 the printed link to `heliograph contact add`."
            ),
            Error::NoKeyPackage { user, relay } => format!(
                "{user:?} cannot be added to groups yet. That user must first run \
                 `heliograph-group init`, or open an app that supports groups, on this relay. \
                 Their contact link names the relay {relay}."
            ),
            Error::WrongStoreKey => "cannot open the group store. Pass the same --store-key-file \
                 as in the device's first group command, or none if that command had none."
                .to_owned(),
            Error::BacklogFull => "the group has too many unread or unsent messages. Run \
                 `heliograph-group receive --ack`."
                .to_owned(),
            _ => error.to_string(),
        };
        Self::new(reason, anyhow!(sanitize(&text)))
    }
}
