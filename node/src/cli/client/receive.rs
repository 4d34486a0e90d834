//! `heliograph receive`: prints a device's messages and optionally acknowledges them.

use std::{collections::BTreeMap, io, time::Duration};

use anyhow::Context as _;
use backon::{BackoffBuilder as _, ExponentialBuilder};
use heliograph_client::{
    AckMode, ClientError, ClientEvent, DeviceEncryptionKey, EventStream, MessageSender, Nodes,
    ReceiveOptions, ReceivedMessage,
};
use heliograph_cluster_api::model::Priority;

use super::{
    args::ReceiveArgs, contact_store::ContactStore, output, remote_error, session::DeviceSession,
};
use crate::{
    cli::{console, runtime::block_on},
    exit::ExitError,
    signals::Signals,
};

/// Maximum number of messages to fetch per request.
const PAGE_SIZE: usize = 100;
/// Delays between reconnect attempts. Jitter adds up to 100%.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(100))
    .with_max_delay(Duration::from_millis(2_500))
    .with_jitter()
    .without_max_times();

/// Runs `heliograph receive`.
pub(crate) fn run(args: &ReceiveArgs) -> Result<(), ExitError> {
    block_on(async {
        let mut signals = Signals::listen().context("cannot install signal handlers")?;
        let work = async {
            let mut session = DeviceSession::open(&args.gateway).await?;
            let result = if args.follow {
                follow(args, &mut session).await
            } else {
                fetch_pending(args, &mut session).await
            };
            match result {
                Ok(()) => Ok(()),
                Err(ReceiveError::OutputClosed) => Ok(()),
                Err(ReceiveError::Remote(error)) => Err(remote_error(&session.clients, error)),
                Err(ReceiveError::Local(failure)) => Err(failure),
            }
        };
        tokio::select! {
            biased; // Ctrl-C is the normal way to stop `--follow`.
            _ = signals.recv() => Ok(()),
            result = work => result,
        }
    })
}

/// The reason why `heliograph receive` stopped before it had printed all messages.
enum ReceiveError {
    /// The program that reads this command's standard output, such as `head`, has closed the pipe.
    OutputClosed,
    /// A request to the cluster failed while fetching or acknowledging messages.
    Remote(ClientError),
    /// The command could not print a message, or could not register the device with the cluster.
    Local(ExitError),
}

impl From<ClientError> for ReceiveError {
    fn from(error: ClientError) -> Self {
        Self::Remote(error)
    }
}

impl From<io::Error> for ReceiveError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::OutputClosed,
            _ => Self::Local(anyhow::Error::new(error).context("cannot write the output").into()),
        }
    }
}

/// Fetches and prints all messages that are waiting in the device's mailbox, one page at a time.
async fn fetch_pending(
    args: &ReceiveArgs,
    session: &mut DeviceSession,
) -> Result<(), ReceiveError> {
    let mut options = ReceiveOptions { limit: PAGE_SIZE, wait: args.wait, after: None };
    loop {
        let page = fetch_page(session, options).await?;
        let mut acks = Vec::new();
        for message in &page {
            if output::print_received(&args.gateway, decryption_keys(session), message)?
                || args.discard
            {
                acks.push(message.ack());
            }
            options.after = Some((message.priority, message.seq));
        }
        if args.ack && !acks.is_empty() {
            with_valid_key(session, async |nodes| nodes.try_each(|it| it.acknowledge(&acks)).await)
                .await?;
        }
        if page.len() < PAGE_SIZE {
            return Ok(());
        }
        options.wait = Duration::ZERO;
    }
}

/// Returns the device key and the contacts that are needed to decrypt messages.
fn decryption_keys(session: &DeviceSession) -> (&DeviceEncryptionKey, &ContactStore) {
    (&session.encryption_key, &session.contacts)
}

async fn fetch_page(
    session: &mut DeviceSession,
    options: ReceiveOptions,
) -> Result<Vec<ReceivedMessage>, ReceiveError> {
    let device = session.device.clone();
    with_valid_key(session, async |nodes| nodes.try_each(|it| it.receive(&device, options)).await)
        .await
}

/// Sends `request`. If a node rejects the API key, registers the device again and repeats the
/// request.
async fn with_valid_key<T>(
    session: &mut DeviceSession,
    request: impl AsyncFn(&Nodes) -> Result<T, ClientError>,
) -> Result<T, ReceiveError> {
    match request(&session.clients).await {
        Err(error) if error.is_unauthenticated() => {
            session.register().await.map_err(ReceiveError::Local)?;
            Ok(request(&session.clients).await?)
        }
        result => Ok(result?),
    }
}

/// Prints pending and new messages from a WebSocket connection. Reconnects to the next node if the
/// connection fails.
async fn follow(args: &ReceiveArgs, session: &mut DeviceSession) -> Result<(), ReceiveError> {
    let mut seen = SeenSeqs::default();
    let (mut backoff, mut has_warned) = (BACKOFF.build(), false);
    for attempt in 0_usize.. {
        let connect = with_valid_key(session, async |nodes| nodes.connect(AckMode::Explicit).await);
        let error = match connect.await {
            Ok((sender, events)) => {
                backoff = BACKOFF.build();
                has_warned = false;
                print_events(args, decryption_keys(session), &sender, events, &mut seen).await?
            }
            Err(ReceiveError::Remote(error)) if error.is_retryable() && attempt > 0 => error,
            Err(error) => return Err(error),
        };
        if !has_warned {
            console::print_stderr(format_args!("{error}; reconnecting"));
            has_warned = true;
        }
        tokio::time::sleep(backoff.next().expect("the backoff has no attempt limit")).await;
    }
    Ok(())
}

/// Prints the messages and other events from one WebSocket until it closes. If reconnecting may
/// succeed, returns `Ok` with the error that closed the connection.
async fn print_events(
    args: &ReceiveArgs,
    keys: (&DeviceEncryptionKey, &ContactStore),
    sender: &MessageSender,
    mut events: EventStream,
    seen: &mut SeenSeqs,
) -> Result<ClientError, ReceiveError> {
    while let Some(event) = events.next().await {
        match event {
            ClientEvent::Message(message) => {
                // After a reconnect, the server delivers unacknowledged messages again. Print only
                // the messages that were not printed before.
                let is_read = match seen.is_new(&message) {
                    true => output::print_received(&args.gateway, keys, &message)?,
                    false => output::is_readable(keys, &message),
                };
                if args.ack
                    && (is_read || args.discard)
                    && sender.acknowledge(&[message.ack()]).await.is_err()
                {
                    return Ok(ClientError::ConnectionLost);
                }
            }
            ClientEvent::Skipped { priority, from, to, reason } => {
                output::print_skipped(args.gateway.output, priority.name(), [from, to], &reason)?;
            }
            ClientEvent::Closed(code) => {
                let error = code.map_or(ClientError::ConnectionLost, ClientError::Closed);
                // If the API key was revoked, the next connection attempt registers the device
                // again.
                if error.is_retryable() || error.is_unauthenticated() {
                    return Ok(error);
                }
                return Err(error.into());
            }
            _ => {}
        }
    }
    Ok(ClientError::ConnectionLost)
}

/// The highest message sequence number that `receive --follow` has seen for each priority. The
/// command uses these numbers to avoid printing a redelivered message twice.
#[derive(Default)]
struct SeenSeqs(BTreeMap<Priority, u64>);

impl SeenSeqs {
    fn is_new(&mut self, message: &ReceivedMessage) -> bool {
        let last = self.0.entry(message.priority).or_insert(0);
        let is_new = message.seq > *last;
        *last = message.seq.max(*last);
        is_new
    }
}
