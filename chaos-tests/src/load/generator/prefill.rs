//! Builds a backlog by sending messages to devices that are offline.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use tokio::{task::JoinSet, time::sleep};

use super::{
    backoff::POLL_INTERVAL,
    counters::{message_frame, parse_summary},
    fleet::{REQUEST_TIMEOUT, connect_sockets, random_content},
    traffic::DEFAULT_SENDERS,
};
use crate::{
    load::progress::{PhaseReport, Progress},
    wire::{
        ClientEndpoint, Device, WsClient,
        registration::{register_devices, register_named_devices},
    },
};

/// The maximum number of messages per connection that wait for a response while the mailboxes are
/// being filled.
const MAX_IN_FLIGHT: u64 = 64;
/// The maximum number of times that one sender resends rejected messages. Some rejections are
/// normal while Raft leaders change after the cluster starts.
const MAX_RETRIES: u32 = 1_000;
/// The prefix of each message id, which is followed by the message number.
const MESSAGE_ID_PREFIX: &str = "fill-";

/// A backlog of undelivered messages to store before a benchmark: the number of messages, their
/// size and the number of mailboxes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prefill {
    /// The total number of stored messages once the mailboxes have been filled.
    pub(crate) messages: u64,
    /// The number of recipient mailboxes, used round-robin.
    pub(crate) mailboxes: u32,
    /// The message size in bytes, before Base64 encoding.
    pub(crate) content_bytes: usize,
}

impl Prefill {
    /// Registers the recipients and stores the messages numbered `from` and higher.
    pub(crate) async fn run(&self, endpoints: &[ClientEndpoint], from: u64) -> Result<()> {
        self.register(endpoints, from).await?;
        self.fill(endpoints, from).await.map(drop)
    }

    /// Registers the recipients that have no message with a number below `from`. Call this before
    /// [`Self::fill`], because the mailbox of an unregistered device has only a small quota.
    pub(crate) async fn register(
        &self,
        endpoints: &[ClientEndpoint],
        from: u64,
    ) -> Result<Vec<Device>> {
        let mailboxes_used =
            |messages| u32::try_from(messages).unwrap_or(u32::MAX).min(self.mailboxes);
        let numbers = mailboxes_used(from)..mailboxes_used(self.messages);
        register_named_devices(endpoints, &recipient_prefix(), numbers).await
    }

    /// Fills the mailboxes by sending the messages numbered `from` and higher, and waits until the
    /// relay has accepted all of them.
    pub(crate) async fn fill(
        &self,
        endpoints: &[ClientEndpoint],
        from: u64,
    ) -> Result<PhaseReport> {
        let senders = register_devices(endpoints, "fill-from", DEFAULT_SENDERS).await?;
        let dial = |index: usize| endpoints[index % endpoints.len()].dial_options(REQUEST_TIMEOUT);
        let dials =
            senders.into_iter().enumerate().map(|(index, device)| (dial(index), device)).collect();
        let content = random_content(self.content_bytes);
        let mut tasks = JoinSet::new();
        let sockets = connect_sockets(dials).await?;
        let progress = Progress::start("messages stored", self.messages.saturating_sub(from));
        for (number, socket) in (0..).zip(sockets) {
            let numbers = (from + number..self.messages).step_by(DEFAULT_SENDERS as usize);
            let (content, progress) = (content.clone(), progress.clone());
            tasks.spawn(send_messages(socket, self.mailboxes, content, numbers, progress));
        }
        Ok(progress.join(tasks).await?.0)
    }

    /// Returns the ids of the messages for the recipient with this number.
    pub(super) fn message_ids(&self, recipient: u64) -> impl Iterator<Item = String> {
        let numbers = (recipient..self.messages).step_by(self.mailboxes as usize);
        numbers.map(|number| format!("{MESSAGE_ID_PREFIX}{number}"))
    }
}

/// Returns the prefix of the recipients' device ids. It contains the process id, so it stays the
/// same during one benchmark but differs between benchmarks on the same cluster.
fn recipient_prefix() -> String {
    format!("fill-to-{}", std::process::id())
}

async fn send_messages(
    mut socket: WsClient,
    mailboxes: u32,
    content: String,
    numbers: impl Iterator<Item = u64>,
    progress: Arc<Progress>,
) -> Result<()> {
    let prefix = recipient_prefix();
    let frame = |number: u64| {
        let mailbox = format!("{prefix}-{}", number % u64::from(mailboxes));
        message_frame(&mailbox, &format!("{MESSAGE_ID_PREFIX}{number}"), &content)
    };
    let (mut in_flight, mut retries) = (0, 0);
    let mut numbers = numbers.fuse();
    loop {
        let next = if in_flight < MAX_IN_FLIGHT { numbers.next() } else { None };
        if let Some(number) = next {
            socket.send_text(frame(number)).await?;
            in_flight += 1;
            continue;
        }
        if in_flight == 0 {
            return Ok(());
        }
        match read_rejection(&mut socket, &progress).await? {
            None => in_flight -= 1,
            // Resend the rejected message. Rejections can occur while Raft leaders are still
            // changing. The retry uses the same message id, so it cannot create a duplicate.
            Some(number) => {
                retries += 1;
                ensure!(
                    retries < MAX_RETRIES,
                    "too many messages were rejected during the prefill"
                );
                sleep(POLL_INTERVAL).await;
                socket.send_text(frame(number)).await?;
            }
        }
    }
}

/// Reads and counts the response to one sent message. Returns the message's number if it was
/// rejected, or `None` if it was accepted.
async fn read_rejection(socket: &mut WsClient, progress: &Progress) -> Result<Option<u64>> {
    let text = socket.next_text().await?;
    let frame = parse_summary(&text)?;
    if frame.kind == "accepted" {
        progress.advance();
        return Ok(None);
    }
    progress.record_error(frame.code.as_deref().unwrap_or_default());
    let id = frame.message_id.as_deref().and_then(|id| id.strip_prefix(MESSAGE_ID_PREFIX));
    let number = id.and_then(|number| number.parse().ok());
    number.map(Some).with_context(|| format!("unexpected response to a send: {text}"))
}
