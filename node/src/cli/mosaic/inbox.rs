//! `heliograph mosaic inbox`: reads an inbox, deletes private messages and blocks their senders.

use heliograph_mosaic_client::{MosaicClientError, MosaicConnection, Pager};
use heliograph_mosaic_wire::{
    Cursor, FilterElement, InboxRequest, PublicKey, ReadAccess, Reference, ResultCode, SecretKey,
    Tag, Timestamp,
};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::{
    RATE_LIMIT_BACKOFF, REQUEST_TIMEOUT, args::InboxCommand, client_error, connect::connect,
    load_secret_key, print_page, within,
};
use crate::{
    cli::console::{OutputFormat, print_done, print_result},
    clock,
    exit::{ExitError, exit_error},
};

/// Maximum number of attempts to send one request. The server's rate limit allows the largest
/// request again after 25 s.
const MAX_ATTEMPTS: usize = 60;

/// Runs `heliograph mosaic inbox`.
pub(super) async fn run(command: &InboxCommand) -> Result<(), ExitError> {
    let (InboxCommand::List { inbox, .. }
    | InboxCommand::Delete { inbox, .. }
    | InboxCommand::Block { inbox, .. }
    | InboxCommand::Blocked(inbox)
    | InboxCommand::Unblock { inbox, .. }) = command;
    let (key, output) = (load_secret_key(&inbox.key_file)?, inbox.server.output);
    let connection = connect(&inbox.server, Some(&key)).await?;
    match command {
        InboxCommand::List { page, .. } => {
            print_page(output, &connection, vec![addressed_to(&key)], page).await?;
        }
        InboxCommand::Delete { from, messages, .. } => {
            let ids = match from {
                Some(sender) => messages_from(&connection, &key, *sender).await?,
                None => messages.clone(),
            };
            if !send_all(&connection, &key, &ids, InboxRequest::Delete).await? {
                return Err(exit_error!(Remote, "your inbox has no such private message"));
            }
            print_done(output, "deleted");
        }
        InboxCommand::Block { senders, .. } => {
            send_all(&connection, &key, senders, InboxRequest::Block).await?;
            print_done(output, "blocked");
        }
        InboxCommand::Blocked(_) => print_blocked(output, &connection, &key).await?,
        InboxCommand::Unblock { senders, .. } => {
            send_all(&connection, &key, senders, InboxRequest::Unblock).await?;
            print_done(output, "unblocked");
        }
    }
    connection.close().await;
    Ok(())
}

async fn print_blocked(
    output: OutputFormat,
    connection: &MosaicConnection,
    key: &SecretKey,
) -> Result<(), ExitError> {
    let senders = within(REQUEST_TIMEOUT, connection.blocked_senders(key.public_key())).await?;
    for sender in senders.map_err(client_error)? {
        print_result(output, &json!({ "key": sender.to_string() }), sender);
    }
    Ok(())
}

fn addressed_to(key: &SecretKey) -> FilterElement {
    FilterElement::IncludedTags(Tag::notify(&key.public_key()).into())
}

/// Returns the ids of the private messages that the owner of `key` has from `sender`.
async fn messages_from(
    connection: &MosaicConnection,
    key: &SecretKey,
    sender: PublicKey,
) -> Result<Vec<Reference>, ExitError> {
    let elements = vec![FilterElement::Authors(vec![sender]), addressed_to(key)];
    let (mut pager, mut ids) = (Pager::new(connection, elements, 0, Cursor::START), Vec::new());
    while let Some(record) = pager.next_record().await.map_err(client_error)? {
        if record.kind().read_access() == Some(ReadAccess::Notified) {
            ids.push(record.id());
        }
    }
    Ok(ids)
}

/// Sends as many requests as `items` needs. Returns `false` if the server found none of the items.
async fn send_all<T: Clone>(
    connection: &MosaicConnection,
    key: &SecretKey,
    items: &[T],
    to_request: fn(Vec<T>) -> InboxRequest,
) -> Result<bool, ExitError> {
    let mut found_any = false;
    for items in items.chunks(InboxRequest::MAX_ITEMS) {
        found_any |= send(connection, key, &to_request(items.to_vec())).await?;
    }
    Ok(found_any)
}

async fn send(
    connection: &MosaicConnection,
    key: &SecretKey,
    request: &InboxRequest,
) -> Result<bool, ExitError> {
    let remote = |message| exit_error!(Remote, "{message}");
    for _ in 0..MAX_ATTEMPTS {
        let now = Timestamp::from_unix(clock::since_epoch());
        let response = timeout(REQUEST_TIMEOUT, connection.update_inbox(key, now, request)).await;
        match response.map_err(|_| remote("timed out waiting for the server"))? {
            Ok(()) => return Ok(true),
            Err(MosaicClientError::Rejected(ResultCode::NOT_FOUND)) => return Ok(false),
            Err(MosaicClientError::Rejected(ResultCode::TOO_FAST)) => {
                sleep(RATE_LIMIT_BACKOFF).await;
            }
            Err(MosaicClientError::Rejected(ResultCode::TEMPORARILY_BANNED_KEY)) => {
                return Err(remote("your list of blocked senders is full: unblock some first"));
            }
            Err(error) => return Err(client_error(error)),
        }
    }
    Err(client_error(MosaicClientError::Rejected(ResultCode::TOO_FAST)))
}
