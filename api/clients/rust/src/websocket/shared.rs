//! State that is shared between `MessageSender`, which the application uses, and the background
//! task that runs the WebSocket.

use std::{collections::HashMap, sync::atomic::AtomicU64};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{SendReceipt, error::ClientError, nodes::Visit, websocket::resume_state::ResumeState};

/// A message that the client is sending and that the server has not accepted yet. Its WebSocket
/// frame is kept, so that the client can resend it after a reconnect.
pub(crate) struct PendingSend {
    /// The position of this message in the order of sending. After a reconnect, the client resends
    /// unconfirmed messages in this order.
    pub(crate) seq: u64,
    pub(crate) frame: Vec<u8>,
    pub(crate) responder: oneshot::Sender<Result<SendReceipt, ClientError>>,
}

/// State that is shared between `MessageSender`, which the application uses, and the background
/// task that runs the WebSocket.
#[derive(Default)]
pub(crate) struct Shared {
    /// The sent messages that still wait for the server's response, by message id. `None` after the
    /// WebSocket has closed.
    pub(crate) pending: Mutex<Option<HashMap<String, PendingSend>>>,
    pub(crate) resume_state: Mutex<ResumeState>,
    pub(crate) next_seq: AtomicU64,
    /// The node of the current connection, which a slow send checks.
    pub(crate) visit: Mutex<Option<Visit>>,
}
