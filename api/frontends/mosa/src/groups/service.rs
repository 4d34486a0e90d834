//! Runs the requests to a group, for both REST and WebSocket.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_cluster_api::{
    ClusterServices, Principal, Relay, SecretName,
    blobs::{BlobError, BlobService, Upload},
    entities::{ChangeError, Entities, EntityError, EntityId, Transaction, TxnError},
    model::MessageId,
};
use heliograph_mosa_wire::groups::{
    AppendRecords, GroupCommit, GroupCommitted, GroupEntry, GroupEntryType, GroupLog, GroupSend,
    GroupSent, MAX_MESSAGE_BYTES, RecordsAppended, RosterEnd, RosterPage, RosterRecord,
};
use heliograph_mosa_wire::key_packages::Opaque;
use heliograph_roster::{Digest, Key, LinkProof, Record};
use heliograph_server::Problem;
use serde::Serialize;
use subtle::ConstantTimeEq as _;

use super::{
    batcher::Batcher,
    commit::{self, Checked, NewObject},
    group::GroupError,
    invitations::Invitations,
    operations::{Action, Operation, Outcome},
    parse::GroupRequest,
    read::{self, Page},
    roster::{self, Append, Caller},
    rows::{CommitBody, EntryRow, Object, RecordRow},
};
use crate::{
    codes,
    config::MosaConfig,
    files::{DownloadService, FileStore, group_files},
    metrics,
    request_checks::Authorizer,
    timeout::RequestTimeout,
    users::{UserService, device_key},
    wire::signed,
};

/// Largest object that is stored in a row instead of a blob.
const MAX_INLINE_BYTES: usize = MAX_MESSAGE_BYTES;

/// The response to a [`GroupRequest`].
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum GroupResponse {
    Sent(GroupSent),
    Committed(GroupCommitted),
    Log(GroupLog),
}

/// Changes and reads groups on behalf of their members.
pub(crate) struct GroupService {
    relay: Arc<dyn Relay>,
    entities: Entities,
    blobs: Arc<dyn BlobService>,
    timeout: RequestTimeout,
    authorizer: Arc<Authorizer>,
    users: Arc<UserService>,
    batcher: Arc<Batcher>,
    invitations: Invitations,
    files: FileStore,
    pub(super) downloads: Arc<DownloadService>,
}

impl GroupService {
    pub(crate) fn new(
        cluster: &ClusterServices,
        config: &MosaConfig,
        authorizer: &Arc<Authorizer>,
        users: &Arc<UserService>,
        files: &FileStore,
        downloads: &Arc<DownloadService>,
    ) -> Self {
        let timeout = RequestTimeout(config.request_timeout);
        Self {
            relay: Arc::clone(&cluster.relay),
            entities: cluster.entities.for_large_entities(),
            blobs: Arc::clone(&cluster.blobs),
            timeout,
            authorizer: Arc::clone(authorizer),
            users: Arc::clone(users),
            batcher: Arc::new(Batcher::new(cluster, timeout)),
            invitations: Invitations::new(cluster),
            files: files.clone(),
            downloads: Arc::clone(downloads),
        }
    }

    /// Runs the request of a WebSocket frame.
    pub(crate) async fn run_frame(
        &self,
        caller: &Principal,
        group: &EntityId,
        request: GroupRequest,
    ) -> Result<GroupResponse, Problem> {
        // The connection may not know yet that the API key was revoked or the device was banned.
        let caller = &self.relay.verify_principal(caller, self.timeout.deadline()).await?;
        Ok(match request {
            GroupRequest::Send(send) => GroupResponse::Sent(self.send(caller, group, send).await?),
            GroupRequest::Commit(commit) => {
                GroupResponse::Committed(self.commit(caller, group, &commit).await?)
            }
            GroupRequest::Read(after) => GroupResponse::Log(self.log(caller, group, after).await?),
        })
    }

    pub(super) async fn send(
        &self,
        caller: &Principal,
        group: &EntityId,
        request: GroupSend,
    ) -> Result<GroupSent, Problem> {
        let Outcome { positions, appended, notices } =
            self.run(caller, group, Action::Send(request)).await?;
        metrics::record_group_entries("message", appended);
        self.authorizer
            .charge_fan_out(&caller.device, (appended.saturating_sub(1) + notices) as usize);
        Ok(GroupSent { positions })
    }

    pub(super) async fn commit(
        &self,
        caller: &Principal,
        group: &EntityId,
        request: &GroupCommit,
    ) -> Result<GroupCommitted, Problem> {
        let (key, body) = (device_key(caller)?, commit::encode_body(request));
        let (sender, bytes) = ((&caller.device, &key), body.len() as u64);
        // Check a large commit first, so that a stranger or the loser of a race uploads nothing.
        let mut _reservation = None;
        if body.len() > MAX_INLINE_BYTES {
            if let Checked::Duplicate(position) =
                self.read(group, |txn| commit::check(txn, sender, request, bytes)).await?
            {
                return Ok(GroupCommitted { position, duplicate: true });
            }
            _reservation = Some(self.relay.reserve_upload(caller.storage_owner(), bytes)?);
        }
        let (mut upload, mut is_attached) = (None, false);
        let attempt = async {
            let body = self.prepare(group, body, &mut upload).await?;
            let (entities, retention) =
                (self.entities.charged_to(caller.storage_owner()), self.batcher.retention());
            let store = |txn: &mut Transaction<'_>| {
                commit::commit(txn, sender, (request, &body), retention)
            };
            let result = entities
                .transact(group, entities.new_idempotency_key(), self.timeout.deadline(), store)
                .await;
            is_attached = match &result {
                Ok((committed, _)) => !committed.duplicate,
                Err(error) => *error == ChangeError::Failed(EntityError::Unavailable),
            };
            result.map_err(|error| match error {
                // The shard's voters changed during the upload. The client's retry uploads again.
                ChangeError::Failed(EntityError::NotUploaded) => codes::UNAVAILABLE.into(),
                error => Problem::from(error),
            })
        };
        let result = attempt.await;
        if let Some(upload) = upload.filter(|_| !is_attached) {
            self.blobs.abort_upload(group, &upload, bytes, self.timeout.deadline()).await;
        }
        let (committed, notices) = result?;
        if !committed.duplicate {
            metrics::record_group_entries("commit", 1);
            self.authorizer.charge_fan_out(&caller.device, notices as usize);
        }
        Ok(committed)
    }

    /// Appends records to a group's roster, or creates the group.
    pub(super) async fn append_records(
        &self,
        principal: &Principal,
        group: &EntityId,
        AppendRecords { index, records }: AppendRecords,
    ) -> Result<RecordsAppended, Problem> {
        // A group's roster may not have the removal of the caller yet, but its user's records do.
        let caller = self.caller(principal).await?;
        self.authorizer.charge_fan_out(caller.id, records.len() - 1);
        let bytes = records.iter().map(|signed| signed.record.0.clone()).collect();
        let decoded = signed::verify_all(bytes, Record::decode).await?;
        let receipts = self.receipts(decoded.iter().map(Record::digest))?;
        let has_receipt = records.iter().zip(&receipts).map(|(signed, valid)| {
            signed.receipt.as_ref().is_some_and(|receipt| receipt.0.ct_eq(&valid.0).into())
        });
        let records: Vec<_> = decoded.into_iter().zip(has_receipt).collect();
        let append = Append { caller, index, records: &records };

        let checked = self.read(group, |txn| roster::check(txn, &append)).await?;
        if checked.creates_group() {
            self.invitations.admit_creation(caller.id)?;
        }
        for (user, device) in &checked.link_signers {
            self.users.check_device(user, device).await.map_err(|problem| {
                match [codes::DEVICE_REMOVED, codes::DEVICE_BANNED].contains(&problem.code()) {
                    true => signed::invalid_record(heliograph_roster::Error::LinkEnded),
                    false => problem,
                }
            })?;
        }
        let deadline = self.timeout.deadline();
        let reachable =
            self.invitations.reachable(principal, &checked.recipients, deadline).await?;
        let entities = self.entities.charged_to(principal.storage_owner());
        let store = |txn: &mut Transaction<'_>| roster::append(txn, &append, &reachable);
        let (appended, notices) =
            entities.transact(group, entities.new_idempotency_key(), deadline, store).await?;
        metrics::record_group_entries("record", appended);
        self.authorizer.charge_fan_out(caller.id, notices as usize);
        Ok(RecordsAppended { receipts })
    }

    pub(super) async fn roster(
        &self,
        principal: &Principal,
        group: &EntityId,
        from: usize,
        link: Option<LinkProof>,
    ) -> Result<RosterPage, Problem> {
        let caller = self.caller(principal).await?;
        let (rows, (length, last)) =
            self.read(group, |txn| roster::read(txn, caller, from, link.as_ref())).await?;
        let receipts = self.receipts(rows.iter().map(|row| row.digest))?;
        let records = rows.into_iter().zip(receipts).map(|(RecordRow { record, .. }, receipt)| {
            RosterRecord { record: Opaque(record), receipt: Some(receipt) }
        });
        Ok(RosterPage {
            records: records.collect(),
            roster: RosterEnd { length, head: last.digest },
        })
    }

    async fn caller<'a>(&self, principal: &'a Principal) -> Result<Caller<'a>, Problem> {
        let (key, user) = (device_key(principal)?, self.users.user_of(principal).await?);
        Ok(Caller { id: &principal.device, key, user })
    }

    /// Returns the receipts of the records with these digests. A backup contains the secret, so a
    /// receipt stays valid after a restore.
    fn receipts(&self, digests: impl Iterator<Item = Digest>) -> Result<Vec<Opaque>, Problem> {
        let secret = self.entities.secret(SecretName::Challenges)?;
        // No device can register an id with a leading space, so no challenge has this owner.
        let mac =
            |digest: Digest| Opaque(secret.mac(" roster", &digest.to_string()).to_vec().into());
        Ok(digests.map(mac).collect())
    }

    /// Uploads `bytes` if they do not fit in a row, and then stores the upload in `started`.
    async fn prepare(
        &self,
        group: &EntityId,
        bytes: Bytes,
        started: &mut Option<Upload>,
    ) -> Result<NewObject, Problem> {
        if bytes.len() <= MAX_INLINE_BYTES {
            return Ok(NewObject::Inline(bytes));
        }
        let (upload, deadline) = (self.blobs.start_upload(group)?, self.timeout.deadline());
        *started = Some(upload.clone());
        Ok(NewObject::Uploaded(self.blobs.write_blob(group, &upload, bytes, deadline).await?))
    }

    pub(super) async fn log(
        &self,
        caller: &Principal,
        group: &EntityId,
        after: u64,
    ) -> Result<GroupLog, Problem> {
        let device = &device_key(caller)?;
        let Page { entries: rows, more, end, roster_head, last_sent, needs_rearm } =
            self.read(group, |txn| read::read_log(txn, (&caller.device, device), after)).await?;
        let mut entries = Vec::with_capacity(rows.len());
        for row in rows {
            entries.push(self.load_entry(group, row, device).await?);
        }
        if needs_rearm {
            // If this fails, the read must fail too. The device would otherwise wait for a notice
            // that is not sent.
            self.run(caller, group, Action::Rearm(end.progress())).await?;
        }
        let roster = RosterEnd { length: end.roster_length, head: roster_head };
        Ok(GroupLog { entries, more, epoch: end.epoch, position: end.position, last_sent, roster })
    }

    /// Converts a stored entry to the form that `reader` sees.
    async fn load_entry(
        &self,
        group: &EntityId,
        row: EntryRow,
        reader: &Key,
    ) -> Result<GroupEntry, Problem> {
        let EntryRow { position, previous, epoch, roster_length, sender, id, is_commit, body } =
            row;
        let body = self.load(group, body).await?;
        let (r#type, content, add, welcome) = if is_commit {
            let decoded = body.map(|body| rmp_serde::from_slice(&body)).transpose();
            let CommitBody { commit, add, welcome } =
                decoded.map_err(|_| TxnError::Malformed)?.unwrap_or_default();
            let welcome = welcome.filter(|_| add.contains(reader));
            (GroupEntryType::Commit, commit, Some(add), welcome)
        } else {
            (GroupEntryType::Message, body.unwrap_or_default(), None, None)
        };
        Ok(GroupEntry {
            position,
            previous,
            epoch,
            r#type,
            sender,
            id,
            content,
            add,
            roster_length,
            welcome,
        })
    }

    /// Returns the bytes of an object, or `None` if every copy is lost. An error for a lost object
    /// would keep all members from reading the rest of the log.
    async fn load(&self, group: &EntityId, object: Object) -> Result<Option<Bytes>, Problem> {
        let blob = match object {
            Object::Inline(bytes) => return Ok(Some(bytes)),
            Object::Blob(blob) => blob,
        };
        // Every object is smaller than one chunk of a blob.
        match self.blobs.read(group, &blob, 0..blob.bytes, self.timeout.deadline()).await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(BlobError::Lost) => Ok(None),
            // If the object was deleted after its row was read, a retry no longer finds the row.
            Err(_) => Err(codes::UNAVAILABLE.into()),
        }
    }

    /// Shares a complete upload of the caller with a group. Returns the file id.
    pub(super) async fn share_file(
        &self,
        caller: &Principal,
        group: &EntityId,
        upload_id: &MessageId,
    ) -> Result<String, Problem> {
        let file_id = group_files::upload_file_id(&self.files, &caller.device, upload_id)?;
        let device = (&caller.device, &device_key(caller)?);
        if !self.read(group, |txn| read::has_file(txn, device, &file_id, true)).await? {
            group_files::keep_file(&self.files, &file_id, self.batcher.retention().ttl).await?;
            self.run(caller, group, Action::ShareFile(file_id.clone())).await?;
        }
        Ok(file_id)
    }

    /// Returns `true` if the caller may download a file of the group.
    pub(super) async fn has_file(
        &self,
        caller: &Principal,
        group: &EntityId,
        file_id: &str,
    ) -> Result<bool, Problem> {
        let device = (&caller.device, &device_key(caller)?);
        self.read(group, |txn| read::has_file(txn, device, file_id, false)).await
    }

    async fn read<T>(
        &self,
        group: &EntityId,
        body: impl FnMut(&mut Transaction<'_>) -> Result<T, GroupError>,
    ) -> Result<T, Problem> {
        Ok(self.entities.read(group, self.timeout.deadline(), body).await?)
    }

    async fn run(
        &self,
        caller: &Principal,
        group: &EntityId,
        action: Action,
    ) -> Result<Outcome, Problem> {
        let (device, key, owner) =
            (caller.device.clone(), device_key(caller)?, caller.storage_owner());
        self.batcher.run(group, Operation { device, key, owner, action }).await
    }
}
