//! Device keys and end-to-end encryption.

pub(crate) mod device_key;
pub(crate) mod encryption;
pub(crate) mod file_encryption;
