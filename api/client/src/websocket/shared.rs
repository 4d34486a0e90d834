//! What an application's side of a WebSocket and the connection's share.

use std::{collections::HashMap, sync::atomic::AtomicU64};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{error::ClientError, types::SendReceipt, websocket::resume_state::ResumeState};

/// A letter on its way: the frame, in case it must be sent again, and who waits.
pub(crate) struct PendingSend {
    /// Counts letters: they are sent again in the order in which they were sent.
    pub(crate) seq: u64,
    pub(crate) frame: Vec<u8>,
    pub(crate) responder: oneshot::Sender<Result<SendReceipt, ClientError>>,
}

/// What the application's side and the connection's share.
#[derive(Default)]
pub(crate) struct Shared {
    /// Letters that are on their way; `None` once the connection has ended.
    pub(crate) pending: Mutex<Option<HashMap<String, PendingSend>>>,
    pub(crate) resume_state: Mutex<ResumeState>,
    pub(crate) next_seq: AtomicU64,
}
