//! The interface through which the keyring makes stores re-encrypt their data.

use crate::Error;

/// Progress of one store, such as the Raft log, in re-encrypting its data with a newer storage key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReencryptProgress {
    /// The store re-encrypted this many bytes. More may remain.
    Reencrypted(u64),
    /// The store is re-encrypting in the background. Poll again later.
    InProgress,
    /// Re-encryption is complete. All data that is still needed is encrypted with the requested key
    /// or a newer one.
    Done,
}

/// A store that encrypts its data with keys from the keyring.
///
/// For each write, the store must take an [`Encryptor`](super::Encryptor) and hold it until the
/// store has recorded the written data. The keyring waits until all encryptors for old keys are
/// dropped before it calls `reencrypt`, so that `reencrypt` misses no data.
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
