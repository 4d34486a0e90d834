//! Verifies record signatures on blocking threads, so that verification does not stall async tasks.

use std::cell::RefCell;

use bytes::Bytes;
use heliograph_mosaic_wire::{InvalidRecord, Record, VerifyingKeyCache};
use heliograph_server::cpu;

thread_local! {
    /// Consecutive records often have the same signer, whose key is then decoded only once.
    static LAST_SIGNER: RefCell<VerifyingKeyCache> = RefCell::default();
}

/// Parses a record and verifies its signature, within the CPU budget of the current client.
pub(crate) async fn verify(bytes: Bytes) -> Result<Record, InvalidRecord> {
    cpu::run_blocking(|| LAST_SIGNER.with_borrow_mut(|cache| Record::verify_cached(bytes, cache)))
        .await
}
