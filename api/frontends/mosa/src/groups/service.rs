//! Runs the requests to a group, for both REST and WebSocket.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_cluster_api::{
    ClusterServices, Principal, Relay,
    blobs::{BlobError, BlobService, Upload},
    entities::{ChangeError, Entities, EntityError, EntityId, Transaction, TxnError},
    model::{DeviceId, MessageId},
};
use heliograph_mosa_wire::groups::{
    GroupCommit, GroupCommitted, GroupEntry, GroupEntryType, GroupInfo, GroupLog, GroupSend,
    GroupSent, MAX_MESSAGE_BYTES,
};
use heliograph_server::Problem;
use serde::Serialize;

use super::{
    batcher::Batcher,
    commit::{self, Checked, NewObject, PreparedCommit},
    group::GroupError,
    invitations::Invitations,
    operations::{Action, Operation, Outcome},
    parse::{GroupRequest, ReadLog},
    read::{self, Page},
    rows::{CommitBody, EntryRow, Object},
};
use crate::{
    codes,
    config::MosaConfig,
    files::{DownloadService, FileStore, group_files},
    metrics,
    request_checks::Authorizer,
    timeout::RequestTimeout,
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
        self.relay.verify_principal(caller, self.timeout.deadline()).await?;
        Ok(match request {
            GroupRequest::Send(send) => GroupResponse::Sent(self.send(caller, group, send).await?),
            GroupRequest::Commit(commit) => {
                GroupResponse::Committed(self.commit(caller, group, &commit).await?)
            }
            GroupRequest::Read(read) => GroupResponse::Log(self.log(caller, group, read).await?),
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
        let (sender, body) = (&caller.device, commit::encode_body(request));
        // Check the commit first, so that a stranger or the loser of a race uploads nothing.
        let check =
            |txn: &mut Transaction<'_>| commit::check(txn, sender, request, body.len() as u64);
        let state = match self.read(group, check).await? {
            Checked::Duplicate(position) => {
                return Ok(GroupCommitted { position, duplicate: true });
            }
            Checked::New(state) => state,
        };
        if request.epoch == 0 {
            self.invitations.admit_creation(sender)?;
        }
        let deadline = self.timeout.deadline();
        let invited = self.invitations.check(caller, &state, &request.add, deadline).await?;
        let sizes = [&body].into_iter().chain(&request.group_info).map(Bytes::len);
        let blob_bytes = sizes.filter(|bytes| *bytes > MAX_INLINE_BYTES).sum::<usize>() as u64;
        let reserve = || self.relay.reserve_upload(caller.storage_owner(), blob_bytes);
        let _reservation = (blob_bytes > 0).then(reserve).transpose()?;

        let (mut uploads, mut is_attached) = (Vec::new(), false);
        let attempt = async {
            let body = self.prepare(group, body, &mut uploads).await?;
            let group_info = match request.group_info.clone() {
                Some(bytes) => Some(self.prepare(group, bytes, &mut uploads).await?),
                None => None,
            };
            let prepared = PreparedCommit { sender, request, invited: &invited, body, group_info };
            let result = self.store_commit(caller, group, &prepared).await;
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
        if !is_attached {
            for (upload, bytes) in &uploads {
                self.blobs.abort_upload(group, upload, *bytes, self.timeout.deadline()).await;
            }
        }
        let (committed, notices) = result?;
        if !committed.duplicate {
            metrics::record_group_entries("commit", 1);
            self.invitations.count(caller, invited);
            self.authorizer.charge_fan_out(sender, notices as usize);
        }
        Ok(committed)
    }

    async fn store_commit(
        &self,
        caller: &Principal,
        group: &EntityId,
        prepared: &PreparedCommit<'_>,
    ) -> Result<(GroupCommitted, u32), ChangeError<GroupError>> {
        let (entities, retention) =
            (self.entities.charged_to(caller.storage_owner()), self.batcher.retention());
        let body = |txn: &mut Transaction<'_>| commit::commit(txn, prepared, retention);
        entities
            .transact(group, entities.new_idempotency_key(), self.timeout.deadline(), body)
            .await
    }

    /// Uploads `bytes` if they do not fit in a row, and then adds the upload to `uploads`.
    async fn prepare(
        &self,
        group: &EntityId,
        bytes: Bytes,
        uploads: &mut Vec<(Upload, u64)>,
    ) -> Result<NewObject, Problem> {
        if bytes.len() <= MAX_INLINE_BYTES {
            return Ok(NewObject::Inline(bytes));
        }
        let (upload, deadline) = (self.blobs.start_upload(group)?, self.timeout.deadline());
        uploads.push((upload.clone(), bytes.len() as u64));
        Ok(NewObject::Uploaded(self.blobs.write_blob(group, &upload, bytes, deadline).await?))
    }

    pub(super) async fn log(
        &self,
        caller: &Principal,
        group: &EntityId,
        ReadLog { after, members }: ReadLog,
    ) -> Result<GroupLog, Problem> {
        let device = &caller.device;
        let Page { entries: rows, more, epoch, position, members, needs_rearm } =
            self.read(group, |txn| read::read_log(txn, device, after, members)).await?;
        let mut entries = Vec::with_capacity(rows.len());
        for row in rows {
            entries.push(self.load_entry(group, row, device).await?);
        }
        if needs_rearm {
            // If this fails, the read must fail too. The device would otherwise wait for a notice
            // that is not sent.
            self.run(caller, group, Action::Rearm(position)).await?;
        }
        Ok(GroupLog { entries, more, epoch, position, members })
    }

    /// Converts a stored entry to the form that `reader` sees.
    async fn load_entry(
        &self,
        group: &EntityId,
        row: EntryRow,
        reader: &DeviceId,
    ) -> Result<GroupEntry, Problem> {
        let EntryRow { position, previous, epoch, sender, id, is_commit, body } = row;
        let body = self.load(group, body).await?;
        let (r#type, content, add, remove, welcome) = if is_commit {
            let decoded = body.map(|body| rmp_serde::from_slice(&body)).transpose();
            let CommitBody { commit, add, remove, welcome } =
                decoded.map_err(|_| TxnError::Malformed)?.unwrap_or_default();
            let welcome = welcome.filter(|_| add.contains(reader));
            (GroupEntryType::Commit, commit, Some(add), Some(remove), welcome)
        } else {
            (GroupEntryType::Message, body.unwrap_or_default(), None, None, None)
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
            remove,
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

    pub(super) async fn info(
        &self,
        caller: &Principal,
        group: &EntityId,
    ) -> Result<GroupInfo, Problem> {
        let (epoch, object) = self.read(group, |txn| read::read_info(txn, &caller.device)).await?;
        let group_info = match object {
            Some(object) => self.load(group, object).await?,
            None => None,
        };
        Ok(GroupInfo { epoch, group_info })
    }

    pub(super) async fn leave(&self, caller: &Principal, group: &EntityId) -> Result<(), Problem> {
        match self.run(caller, group, Action::Leave).await {
            Err(problem) if problem.code() != codes::GROUP_NOT_FOUND => Err(problem),
            _ => Ok(()),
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
        if !self.read(group, |txn| read::has_file(txn, &caller.device, &file_id, true)).await? {
            group_files::keep_file(&self.files, &file_id, self.batcher.retention().ttl).await?;
            self.run(caller, group, Action::ShareFile(file_id.clone())).await?;
        }
        Ok(file_id)
    }

    /// Returns `true` if `device` may download a file of the group.
    pub(super) async fn has_file(
        &self,
        device: &DeviceId,
        group: &EntityId,
        file_id: &str,
    ) -> Result<bool, Problem> {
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
        let (device, owner) = (caller.device.clone(), caller.storage_owner());
        self.batcher.run(group, Operation { device, owner, action }).await
    }
}
