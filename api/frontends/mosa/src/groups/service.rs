//! Runs the requests to a group, for both REST and WebSocket.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_cluster_api::{
    ClusterServices, Env, Principal, Relay, SecretName,
    blobs::{BlobError, BlobService, Upload},
    entities::{ChangeError, Entities, EntityError, EntityId, Transaction, TxnError},
    model::{DeviceId, MessageId},
    work,
};
use heliograph_mosa_wire::groups::{
    AppendRecords, GroupCommit, GroupCommitted, GroupEntry, GroupEntryType, GroupLog, GroupSend,
    GroupSent, MAX_MESSAGE_BYTES, RecordsAppended, RosterEnd, RosterPage, RosterRecord,
};
use heliograph_mosa_wire::key_packages::Opaque;
use heliograph_roster::{Digest, Key, LinkProof, Record};
use heliograph_server::{Problem, Rate, RateLimiter};
use serde::Serialize;
use subtle::ConstantTimeEq as _;
use tokio::time::{Instant, timeout};

use super::{
    batcher::{Batcher, Read},
    commit::{self, Checked, NewObject},
    expiry,
    group::GroupError,
    operations::{Action, Operation, Outcome},
    parse::GroupRequest,
    read::{self, Page},
    roster::{self, Append},
    rows::{CommitBody, EntryRow, HEAD_KEY, HeadRow, Object, RecordRow, group_entity},
};
use crate::{
    codes,
    config::MosaConfig,
    files::{DownloadService, FileStore, group_files},
    metrics,
    timeout::RequestTimeout,
    users::{UserDevice, UserService},
    wire::signed,
};

/// Largest object that is stored in a row instead of a blob.
const MAX_INLINE_BYTES: usize = MAX_MESSAGE_BYTES;

/// Time after which a reader starts its own transaction beside a shared read. It bounds the delay
/// that another reader can cause. On a LAN, 256 members have all read within about 65 ms.
const MAX_SHARED_READ_WAIT: Duration = Duration::from_millis(100);

/// Seconds of [`CREATIONS`] that one new group takes.
const CREATION_COST: u32 = 60;
/// A device may create 1,000 groups at once, and then one per minute. The burst lets an app create
/// all of its groups again after the relay was restored.
const CREATIONS: Rate = Rate { per_second: 1, burst: 1000 * CREATION_COST };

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
    env: Env,
    users: Arc<UserService>,
    batcher: Arc<Batcher<Operation>>,
    reads: Arc<Batcher<Read>>,
    creations: RateLimiter<DeviceId>,
    files: FileStore,
    pub(super) downloads: Arc<DownloadService>,
}

impl GroupService {
    pub(crate) fn new(
        cluster: &ClusterServices,
        config: &MosaConfig,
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
            env: cluster.env.clone(),
            users: Arc::clone(users),
            batcher: Arc::new(Batcher::new(cluster, timeout)),
            reads: Arc::new(Batcher::new(cluster, timeout)),
            creations: RateLimiter::new(),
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
        let Outcome { positions, appended } =
            self.run(caller, group, Action::Send(request)).await?;
        metrics::record_group_entries("message", appended);
        Ok(GroupSent { positions })
    }

    pub(super) async fn commit(
        &self,
        caller: &Principal,
        group: &EntityId,
        request: &GroupCommit,
    ) -> Result<GroupCommitted, Problem> {
        let (sender, body) = (&self.users.authorize(caller).await?, commit::encode_body(request));
        let bytes = body.len() as u64;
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
                Ok(committed) => !committed.duplicate,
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
        let committed = result?;
        if !committed.duplicate {
            metrics::record_group_entries("commit", 1);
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
        let caller = &self.users.authorize(principal).await?;
        let bytes = records.iter().map(|signed| signed.record.0.clone()).collect();
        let decoded = signed::verify_all(bytes, Record::decode).await?;
        let receipts = self.receipts(decoded.iter().map(Record::digest))?;
        let has_receipt = records.iter().zip(&receipts).map(|(signed, valid)| {
            signed.receipt.as_ref().is_some_and(|receipt| receipt.0.ct_eq(&valid.0).into())
        });
        let records: Vec<_> = decoded.into_iter().zip(has_receipt).collect();
        let is_new_device = principal.is_new_device(self.env.clock.wall_ms());
        let append = Append { caller, is_new_device, index, records: &records };

        let checked = self.read(group, |txn| roster::check(txn, &append)).await?;
        if checked.creates_group() {
            self.creations
                .acquire_many(&caller.id, CREATION_COST, CREATIONS, Instant::now())
                .check()?;
        }
        for signer in &checked.link_signers {
            if !self.may_sign_links(signer).await? {
                return Err(signed::invalid_record(heliograph_roster::Error::LinkEnded));
            }
        }
        let deadline = self.timeout.deadline();
        let entities = self.entities.charged_to(principal.storage_owner());
        let store = |txn: &mut Transaction<'_>| roster::append(txn, &append);
        let appended =
            entities.transact(group, entities.new_idempotency_key(), deadline, store).await?;
        metrics::record_group_entries("record", appended);
        Ok(RecordsAppended { receipts })
    }

    /// Returns the user who has made the link in a registration's `guest_proof`, which is
    /// `group_id[32] link[32] proof[64]`. Fails unless the device `guest` could join with that
    /// link.
    pub(crate) async fn link_creator(&self, proof: &[u8], guest: &Key) -> Result<Key, Problem> {
        let invalid = || {
            Problem::from(codes::INVITATION_INVALID)
                .detail("The group's link is invalid or has ended. Ask an admin for a new link.")
        };
        let (id, proof) = proof.split_first_chunk().ok_or_else(invalid)?;
        let group = group_entity(&Digest(*id).to_string()).ok_or_else(invalid)?;
        let proof = LinkProof::decode(proof).map_err(|_| invalid())?;
        match self.read(&group, |txn| roster::link_signer(txn, &proof, guest)).await? {
            Some(signer) if self.may_sign_links(&signer).await? => Ok(signer.0),
            _ => Err(invalid()),
        }
    }

    /// Returns `false` if the user is banned or has removed the device, which a roster may not
    /// show.
    async fn may_sign_links(&self, (user, device): &(Key, Key)) -> Result<bool, Problem> {
        let refusals = [codes::DEVICE_REMOVED, codes::DEVICE_BANNED];
        match self.users.check_device(user, device).await {
            Err(problem) if refusals.contains(&problem.code()) => Ok(false),
            result => result.map(|()| true),
        }
    }

    pub(super) async fn roster(
        &self,
        principal: &Principal,
        group: &EntityId,
        from: usize,
        link: Option<LinkProof>,
    ) -> Result<RosterPage, Problem> {
        let caller = &self.users.authorize(principal).await?;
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
        let device = &self.users.authorize(caller).await?;
        let Page { entries: rows, more, end, roster_head, last_sent, needs_renewal } =
            self.read_page(group, device, after).await?;
        let mut entries = Vec::with_capacity(rows.len());
        for row in rows {
            entries.push(self.load_entry(group, row, &device.key).await?);
        }
        if needs_renewal {
            // The group lasts for months yet, so a later read can renew it instead.
            let _ = self.acknowledge(caller, group, 0).await;
        }
        let roster = RosterEnd { length: end.roster_length, head: roster_head };
        Ok(GroupLog { entries, more, epoch: end.epoch, position: end.position, last_sent, roster })
    }

    /// Reads a page of the log, if possible in one transaction with other readers.
    ///
    /// Any device can join such a transaction, and can be throttled while it pays for it. A reader
    /// therefore starts its own transaction if the shared one is slow, full or of no use to it.
    async fn read_page(
        &self,
        group: &EntityId,
        device: &UserDevice,
        after: u64,
    ) -> Result<Page, Problem> {
        let alone = self.read(group, |txn| {
            let result = read::read_logs(txn, &[device], after)?.pop().flatten();
            result.expect("the first reader always gets a result")
        });
        if work::is_backlogged() {
            return alone.await;
        }
        let key = (group.clone(), after);
        let mut shared = pin!(self.reads.run(&key, Read(device.clone())));
        match timeout(MAX_SHARED_READ_WAIT, &mut shared).await {
            Ok(Ok(Some(result))) => Ok(result?),
            Ok(_) => alone.await,
            Err(_) => tokio::select! {
                biased; // Start no second transaction if the shared one has just finished.
                Ok(Some(result)) = shared => Ok(result?),
                result = alone => result,
            },
        }
    }

    pub(super) async fn acknowledge(
        &self,
        caller: &Principal,
        group: &EntityId,
        position: u64,
    ) -> Result<(), Problem> {
        self.run(caller, group, Action::Acknowledge(position)).await.map(drop)
    }

    /// Deletes a group for an operator.
    pub(super) async fn take_down(&self, group: &EntityId) -> Result<(), Problem> {
        let (key, deadline) = (self.entities.new_idempotency_key(), self.timeout.deadline());
        Ok(self.entities.transact(group, key, deadline, expiry::take_down).await?)
    }

    /// Returns `true` if the group exists.
    pub(crate) async fn exists(&self, group: &EntityId) -> Result<bool, Problem> {
        self.read(group, |txn| Ok(txn.get::<HeadRow>(HEAD_KEY)?.is_some())).await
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
        let device = &self.users.authorize(caller).await?;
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
        let device = &self.users.authorize(caller).await?;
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
        let (device, owner) = (self.users.authorize(caller).await?, caller.storage_owner());
        let is_new_device = caller.is_new_device(self.env.clock.wall_ms());
        self.batcher.run(group, Operation { device, owner, is_new_device, action }).await
    }
}
