//! A WebSocket on which many tasks send messages at the same time.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
};

use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
};

use super::{ServerFrame, WireError, WsClient};

/// The maximum number of frames that wait to be written. More senders wait for a free place.
const MAX_QUEUED_FRAMES: usize = 1_024;

type Responder = oneshot::Sender<Result<(), WireError>>;

#[derive(Debug)]
struct Request {
    message_id: String,
    frame: String,
    responder: Responder,
}

/// A WebSocket that sends messages and matches the responses to them. It closes when it is dropped.
#[derive(Debug)]
pub struct SendSocket {
    requests: mpsc::Sender<Request>,
    _task: JoinSet<Result<(), WireError>>,
}

/// Builds a `message` frame. It also works as a REST body, because unknown fields are ignored. The
/// ids and the Base64 content must need no JSON escaping.
pub fn message_frame(recipient: &str, id: &str, priority: u8, content: &str) -> String {
    format!(
        r#"{{"type":"message","recipient_id":"{recipient}","message_id":"{id}","priority":{priority},"content":"{content}"}}"#
    )
}

impl SendSocket {
    /// Takes over an authenticated connection. Messages for its device are discarded.
    pub fn new(socket: WsClient) -> Self {
        let (requests, queue) = mpsc::channel(MAX_QUEUED_FRAMES);
        let mut task = JoinSet::new();
        task.spawn(exchange(socket, queue));
        Self { requests, _task: task }
    }

    /// Sends a [`message_frame`] and waits until the relay accepts the message. The caller is
    /// responsible for the timeout.
    ///
    /// # Errors
    /// Returns [`WireError::UnexpectedResponse`] with the `error` frame if the relay rejects the
    /// message. Returns [`WireError::Closed`] if the connection ends before a response arrives.
    pub async fn send(&self, message_id: String, frame: String) -> Result<(), WireError> {
        let (responder, response) = oneshot::channel();
        // If the connection has ended, the request is dropped, and `response` reports that.
        let _ = self.requests.send(Request { message_id, frame, responder }).await;
        response.await.unwrap_or(Err(WireError::Closed { code: None }))
    }
}

/// Writes the queued frames and passes on their responses, until the connection fails.
async fn exchange(socket: WsClient, mut queue: mpsc::Receiver<Request>) -> Result<(), WireError> {
    let (mut writer, mut reader) = socket.split();
    let in_flight = Mutex::new(HashMap::<String, Responder>::new());
    let in_flight = || in_flight.lock().unwrap_or_else(PoisonError::into_inner);
    let write = async {
        let mut requests = Vec::new();
        while queue.recv_many(&mut requests, MAX_QUEUED_FRAMES).await > 0 {
            for Request { message_id, frame, responder } in requests.drain(..) {
                in_flight().insert(message_id, responder);
                writer.feed_text(frame).await?;
            }
            writer.flush().await?;
        }
        Ok(())
    };
    let read = async {
        loop {
            let (id, result) = match ServerFrame::parse(&reader.next_text().await?)? {
                ServerFrame::Accepted { message_id } => (Some(message_id), Ok(())),
                ServerFrame::Other(body) if body["type"] == "error" => {
                    let id = body["message_id"].as_str().map(str::to_owned);
                    (id, Err(WireError::UnexpectedResponse { status: 0, body }))
                }
                _ => continue,
            };
            let mut in_flight = in_flight();
            // An error without an id is unambiguous only if a single message is in flight.
            let only_id = || in_flight.keys().next().filter(|_| in_flight.len() == 1).cloned();
            let Some(id) = id.or_else(only_id) else { return result };
            if let Some(responder) = in_flight.remove(&id) {
                // The sender may have stopped waiting.
                let _ = responder.send(result);
            }
        }
    };
    tokio::select! {
        // Read first, because benchmarks measure when the responses arrive.
        biased;
        result = read => result,
        result = write => result,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::{SinkExt as _, StreamExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::wire::DialOptions;

    #[tokio::test]
    async fn responses_reach_their_senders_in_any_order() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dial = DialOptions::new(listener.local_addr().unwrap(), Duration::from_secs(10));
        let relay = async {
            let stream = listener.accept().await.unwrap().0;
            let mut socket = tokio_tungstenite::accept_async(stream).await.unwrap();
            assert_eq!(socket.by_ref().take(3).count().await, 3);
            for response in [
                r#"{"type":"accepted","message_id":"unrelated"}"#,
                r#"{"type":"error","message_id":"b","code":"mailbox_full"}"#,
                r#"{"type":"accepted","message_id":"a"}"#,
            ] {
                socket.send(response.into()).await.unwrap();
            }
        };
        let client = async {
            let socket = SendSocket::new(WsClient::connect_unauthenticated(dial).await.unwrap());
            let send = |id: &str| socket.send(id.to_owned(), message_frame("to", id, 1, "AA=="));
            tokio::join!(send("a"), send("b"), send("c"))
        };
        let ((), (a, b, c)) = tokio::join!(relay, client);
        assert!(a.is_ok() && matches!(c, Err(WireError::Closed { .. })), "{a:?} {c:?}");
        assert_eq!(b.unwrap_err().label(), "mailbox_full");
    }
}
