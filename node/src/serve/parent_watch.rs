//! Detects the exit of the parent process.
//!
//! The parent holds the other end of standard input, which closes however the parent exits.

use std::io;

use tokio_util::sync::CancellationToken;

/// Returns a token that is canceled when standard input closes.
///
/// # Errors
/// Returns an error if the reader thread cannot be spawned.
pub(super) fn watch() -> io::Result<CancellationToken> {
    let closed = CancellationToken::new();
    // The guard also cancels the token if the thread panics, so the node cannot outlive its parent.
    let guard = closed.clone().drop_guard();
    // Read standard input on its own thread, and never wait for that thread to finish, because a
    // blocking read cannot be canceled.
    std::thread::Builder::new().name("stdin".to_owned()).spawn(move || {
        // An error also means that the parent is gone.
        let _ = io::copy(&mut io::stdin().lock(), &mut io::sink());
        drop(guard);
    })?;
    Ok(closed)
}
