//! The Tokio runtime of the commands that are clients.

use anyhow::Context as _;

use crate::exit::ExitError;

/// Runs `future` to completion on a new single-threaded runtime.
pub fn block_on<T>(future: impl Future<Output = Result<T, ExitError>>) -> Result<T, ExitError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the Tokio runtime")?;
    runtime.block_on(future)
}
