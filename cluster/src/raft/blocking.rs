//! Runs blocking work in a way that keeps simulations deterministic.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `work` on Tokio's blocking thread pool.
///
/// On a single-threaded runtime, `work` runs inline. Simulations use that runtime with in-memory
/// disks, and must be reproducible from their seed.
///
/// # Panics
/// Resumes the panic if `work` panics.
pub(crate) async fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return work();
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(value) => value,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}
