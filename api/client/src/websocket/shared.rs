//! State shared between the application's WebSocket handles and the connection task.

use std::{collections::HashMap, sync::atomic::AtomicU64};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{error::ClientError, types::SendReceipt, websocket::resume_state::ResumeState};

/// A message that the gateway has not yet accepted. Keeps the frame for resending after a
/// reconnect.
pub(crate) struct PendingSend {
    /// A number that increases with each message sent. After a reconnect, messages are resent in
    /// this order.
    pub(crate) seq: u64,
    pub(crate) frame: Vec<u8>,
    pub(crate) responder: oneshot::Sender<Result<SendReceipt, ClientError>>,
}

/// State shared between the application's WebSocket handles and the connection task.
#[derive(Default)]
pub(crate) struct Shared {
    /// Pending sends by message id. `None` once the connection has closed.
    pub(crate) pending: Mutex<Option<HashMap<String, PendingSend>>>,
    pub(crate) resume_state: Mutex<ResumeState>,
    pub(crate) next_seq: AtomicU64,
}
