//! Handles a user's requests to delete private messages and to block their senders.
//!
//! As with withdrawals, each request is a record that the server does not store. The client must be
//! authenticated as the user, so nobody else can replay a request.

use std::sync::Arc;

use futures_util::future::try_join_all;
use heliograph_cluster_api::{
    ClusterServices, Relay,
    entities::{Entities, Transaction},
};
use heliograph_mosaic_wire::{InboxRequest, PublicKey, Record, Reference, ResultCode};

use crate::{
    config::MosaicConfig,
    connected_client::Client,
    error::{MosaicError, error_to_outcome},
    limits::read::ReadLimiter,
    read_access::AccessControl,
    records::{
        inbox::{self, InboxRules},
        rows::inbox_entity,
        store::RecordStore,
        transactions::delete_for_recipient,
    },
    timeout::ClusterTimeout,
    write_services::WriteChecks,
};

/// Number of reads that deleting one message counts toward the client's rate limit: finding the
/// message, loading it and changing it.
const READS_PER_DELETION: usize = 3;
/// Bytes that one listed sender counts toward the client's rate limit. A query is charged the same
/// for each row of a page.
const BYTES_PER_LISTED_SENDER: usize = 1024;

/// Manages the inboxes of users.
pub(crate) struct InboxHandler {
    entities: Entities,
    timeout: ClusterTimeout,
    relay: Arc<dyn Relay>,
    read_limiter: Arc<ReadLimiter>,
    records: Arc<RecordStore>,
    access: Arc<AccessControl>,
    checks: WriteChecks,
}

impl InboxHandler {
    pub(crate) fn new(
        cluster: &ClusterServices,
        config: &MosaicConfig,
        read_limiter: &Arc<ReadLimiter>,
        records: &Arc<RecordStore>,
        access: &Arc<AccessControl>,
        checks: &WriteChecks,
    ) -> Self {
        Self {
            entities: cluster.entities.clone(),
            timeout: ClusterTimeout(config.cluster_timeout),
            relay: Arc::clone(&cluster.relay),
            read_limiter: Arc::clone(read_limiter),
            records: Arc::clone(records),
            access: Arc::clone(access),
            checks: checks.clone(),
        }
    }

    /// Returns the rules for storing a record. Rejects a private message if all of its recipients
    /// have blocked the sender.
    pub(crate) async fn admit(&self, record: &Record) -> Result<InboxRules, ResultCode> {
        let mut rules = InboxRules {
            quota_bytes: self.relay.settings().mosaic_sender_size,
            ..Default::default()
        };
        if !inbox::is_private_message(record) {
            return Ok(rules);
        }
        let (sender, recipients) = (record.author(), inbox::notified(record));
        let lookups = recipients.iter().map(|recipient| self.find_block(*recipient, sender));
        let blocks = try_join_all(lookups).await.map_err(error_to_outcome)?;
        rules.blocked_by = blocks.into_iter().flatten().collect();
        if rules.blocked_by == recipients { Err(ResultCode::UNAUTHORIZED) } else { Ok(rules) }
    }

    /// Returns `recipient` if that user has blocked `sender`.
    async fn find_block(
        &self,
        recipient: PublicKey,
        sender: PublicKey,
    ) -> Result<Option<PublicKey>, MosaicError> {
        let read = |txn: &mut Transaction<'_>| inbox::is_blocked(txn, &sender);
        let (entity, deadline) = (inbox_entity(&recipient), self.timeout.deadline());
        Ok(self.entities.read(&entity, deadline, read).await?.then_some(recipient))
    }

    /// Checks that the client is authenticated as `user`, or as one of that user's subkeys.
    async fn authorize(&self, client: &Client, user: PublicKey) -> Result<(), ResultCode> {
        if *client.key.get().ok_or(ResultCode::REQUIRES_AUTHENTICATION)? == user {
            return Ok(());
        }
        let owner = self.access.resolve_user(&client.reader()).await.map_err(error_to_outcome)?;
        if owner == Some(user) { Ok(()) } else { Err(ResultCode::UNAUTHORIZED) }
    }

    /// Returns the senders that `user` has blocked, or the result code if the request fails.
    pub(crate) async fn blocked_senders(
        &self,
        client: &Client,
        user: PublicKey,
    ) -> Result<Vec<PublicKey>, ResultCode> {
        self.authorize(client, user).await?;
        self.read_limiter.charge_reads(&client.addr, 1).map_err(error_to_outcome)?;
        let (entity, deadline) = (inbox_entity(&user), self.timeout.deadline());
        let senders = self.entities.read(&entity, deadline, inbox::blocked_senders).await;
        let senders = senders.map_err(|error| error_to_outcome(error.into()))?;
        self.read_limiter.charge_bytes(&client.addr, senders.len() * BYTES_PER_LISTED_SENDER);
        Ok(senders)
    }

    /// Carries out the request in a verified record, and returns the result code for the client.
    pub(crate) async fn handle_request(
        &self,
        client: &Client,
        record: &Record,
    ) -> Result<ResultCode, MosaicError> {
        let user = record.author();
        if let Err(rejection) = self.authorize(client, user).await {
            return Ok(rejection);
        }
        let request = InboxRequest::parse(record.kind(), record.payload()).ok();
        let Some(request) =
            request.filter(|request| request.item_count() > 0 && !record.is_compressed())
        else {
            return Ok(ResultCode::INVALID);
        };
        if request.item_count() > InboxRequest::MAX_ITEMS {
            return Ok(ResultCode::TOO_LARGE);
        }
        match request {
            InboxRequest::Delete(ids) => self.delete(client, &user, &ids).await,
            InboxRequest::Block(_) if !self.checks.users.serves_any(&[user]).await? => {
                Ok(ResultCode::UNAUTHORIZED)
            }
            InboxRequest::Block(senders) => {
                match self.checks.admit_rows(client, &user, senders.len()).await {
                    Ok(()) => self.set_blocked(&user, &senders, true).await,
                    Err(outcome) => Ok(outcome),
                }
            }
            InboxRequest::Unblock(senders) => self.set_blocked(&user, &senders, false).await,
        }
    }

    async fn delete(
        &self,
        client: &Client,
        user: &PublicKey,
        ids: &[Reference],
    ) -> Result<ResultCode, MosaicError> {
        // Charge for the whole request first. If the rate limit stopped it halfway, each retry
        // would spend the limit on the same ids again.
        self.read_limiter.charge_reads(&client.addr, READS_PER_DELETION * ids.len())?;
        let mut outcome = ResultCode::NOT_FOUND;
        for id in ids {
            let Some(stored) = self.records.find_by_id(id).await? else { continue };
            let message = &stored.record;
            self.read_limiter.charge_bytes(&client.addr, message.bytes().len());
            let delete = |txn: &mut Transaction<'_>| delete_for_recipient(txn, message, user);
            if inbox::is_private_message(message)
                && message.is_readable_by(Some(user))
                && self.records.change_author(&message.author(), delete).await?
            {
                outcome = ResultCode::SUCCESS;
            }
        }
        Ok(outcome)
    }

    async fn set_blocked(
        &self,
        user: &PublicKey,
        senders: &[PublicKey],
        is_blocked: bool,
    ) -> Result<ResultCode, MosaicError> {
        let change = |txn: &mut Transaction<'_>| inbox::set_blocked(txn, senders, is_blocked);
        let (entity, key) = (inbox_entity(user), self.entities.new_idempotency_key());
        let fits = self.entities.transact(&entity, key, self.timeout.deadline(), change).await?;
        Ok(if fits { ResultCode::SUCCESS } else { ResultCode::TEMPORARILY_BANNED_KEY })
    }
}
