//! Handles a user's requests to delete private messages and to block their senders.
//!
//! As with withdrawals, each request is a record that the server does not store. The client must be
//! authenticated as the user, so nobody else can replay a request.

use futures_util::future::try_join_all;
use heliograph_cluster_api::entities::Transaction;
use heliograph_mosaic_wire::{InboxRequest, PublicKey, Record, Reference, ResultCode};

use crate::{
    connected_client::Client,
    limits::{pending_read_bytes, reserve_memory},
    records::{
        inbox::{self, InboxRules},
        rows::inbox_entity,
        transactions::delete_for_recipient,
    },
    stores::Stores,
    write_services::WriteServices,
};

/// Number of reads that deleting one message counts toward the client's rate limit: finding the
/// message, loading it and changing it.
const READS_PER_DELETION: usize = 3;
/// Bytes that one listed sender counts toward the client's rate limit. A query is charged the same
/// for each row of a page.
const BYTES_PER_LISTED_SENDER: usize = 1024;

/// Returns the rules for storing a record. Rejects a private message if all of its recipients
/// have blocked the sender.
pub(crate) async fn admit(stores: &Stores, record: &Record) -> Result<InboxRules, ResultCode> {
    let quota_bytes = stores.cluster.settings().mosaic_sender_size;
    let mut rules = InboxRules { quota_bytes, ..Default::default() };
    if !inbox::is_private_message(record) {
        return Ok(rules);
    }
    let (sender, recipients) = (record.author(), inbox::notified(record));
    let _memory = reserve_memory(recipients.len() * pending_read_bytes(1))?;
    let lookups = recipients.iter().map(|recipient| async move {
        stores.cluster.read(&inbox_entity(recipient), |txn| inbox::is_blocked(txn, &sender)).await
    });
    let blocks = recipients.iter().zip(try_join_all(lookups).await?);
    rules.blocked_by =
        blocks.filter_map(|(user, is_blocked)| is_blocked.then_some(*user)).collect();
    if rules.blocked_by == recipients { Err(ResultCode::UNAUTHORIZED) } else { Ok(rules) }
}

/// Checks that the client is authenticated as `user`, or as one of that user's subkeys.
async fn authorize(stores: &Stores, client: &Client, user: PublicKey) -> Result<(), ResultCode> {
    if *client.key.get().ok_or(ResultCode::REQUIRES_AUTHENTICATION)? == user {
        return Ok(());
    }
    let owner = client.reader(stores).resolve_user().await?;
    if owner == Some(user) { Ok(()) } else { Err(ResultCode::UNAUTHORIZED) }
}

/// Returns the senders that `user` has blocked, or the result code if the request fails.
pub(crate) async fn blocked_senders(
    stores: &Stores,
    client: &Client,
    user: PublicKey,
) -> Result<Vec<PublicKey>, ResultCode> {
    authorize(stores, client, user).await?;
    let reader = client.reader(stores);
    reader.charge_reads(1)?;
    let senders = stores.cluster.read(&inbox_entity(&user), inbox::blocked_senders).await?;
    reader.charge_bytes(senders.len() * BYTES_PER_LISTED_SENDER);
    Ok(senders)
}

/// Carries out the request in a verified record, and returns the result code for the client.
pub(crate) async fn handle_request(
    writes: &WriteServices,
    client: &Client,
    record: &Record,
) -> Result<ResultCode, ResultCode> {
    let (stores, user) = (&*writes.stores, record.author());
    authorize(stores, client, user).await?;
    let request = InboxRequest::parse(record.kind(), record.payload()).ok();
    let request = request.filter(|request| request.item_count() > 0 && !record.is_compressed());
    let request = request.ok_or(ResultCode::INVALID)?;
    if request.item_count() > InboxRequest::MAX_ITEMS {
        return Err(ResultCode::TOO_LARGE);
    }
    match request {
        InboxRequest::Delete(ids) => delete(stores, client, &user, &ids).await,
        InboxRequest::Block(_) if !writes.users.serves_any(&[user]).await? => {
            Err(ResultCode::UNAUTHORIZED)
        }
        InboxRequest::Block(senders) => {
            writes.admit_rows(client, &user, senders.len()).await?;
            set_blocked(stores, &user, &senders, true).await
        }
        InboxRequest::Unblock(senders) => set_blocked(stores, &user, &senders, false).await,
    }
}

async fn delete(
    stores: &Stores,
    client: &Client,
    user: &PublicKey,
    ids: &[Reference],
) -> Result<ResultCode, ResultCode> {
    // Charge for the whole request first. If the rate limit stopped it halfway, each retry
    // would spend the limit on the same ids again.
    let reader = client.reader(stores);
    reader.charge_reads(READS_PER_DELETION * ids.len())?;
    let mut outcome = ResultCode::NOT_FOUND;
    for id in ids {
        let Some(stored) = stores.records.find_by_id(id).await? else { continue };
        let message = &stored.record;
        reader.charge_bytes(message.bytes().len());
        let delete = |txn: &mut Transaction<'_>| delete_for_recipient(txn, message, user);
        if inbox::is_private_message(message)
            && message.is_readable_by(Some(user))
            && stores.records.change_author(&message.author(), delete).await?
        {
            outcome = ResultCode::SUCCESS;
        }
    }
    Ok(outcome)
}

async fn set_blocked(
    stores: &Stores,
    user: &PublicKey,
    senders: &[PublicKey],
    is_blocked: bool,
) -> Result<ResultCode, ResultCode> {
    let change = |txn: &mut Transaction<'_>| inbox::set_blocked(txn, senders, is_blocked);
    let fits = stores.cluster.transact(&inbox_entity(user), change).await?;
    Ok(if fits { ResultCode::SUCCESS } else { ResultCode::TEMPORARILY_BANNED_KEY })
}
