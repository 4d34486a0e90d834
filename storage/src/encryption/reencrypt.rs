//! The interface through which the keyring makes stores re-encrypt their data.

use crate::Error;

/// A store's progress in re-encrypting its data with a newer key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReencryptProgress {
    /// The store re-encrypted this many bytes. More may remain.
    Reencrypted(u64),
    /// The store is re-encrypting in the background. Poll again later.
    InProgress,
    /// No live data is unencrypted or encrypted with an older key.
    Done,
}

/// A store that encrypts its data with keys from the keyring.
///
/// The store takes an [`Encryptor`](super::Encryptor) for each write and drops it only after
/// recording the written data as live. The keyring does not call `reencrypt` while an encryptor for
/// an old key exists.
pub(crate) trait EncryptedStore: Send + Sync {
    /// Re-encrypts a bounded amount of live data that is unencrypted or uses a key below
    /// `min_key_id`.
    ///
    /// All re-encrypted data is durable once this returns [`ReencryptProgress::Done`]. Blocks for
    /// at most tens of milliseconds.
    ///
    /// # Errors
    /// Returns an error if the store cannot determine which keys it needs, or rejects writes. The
    /// caller must not destroy any key in that case.
    fn reencrypt(&self, min_key_id: u32) -> Result<ReencryptProgress, Error>;
}
