//! Files on their way in: chunks on disk on a majority, and recipients who learn of them.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use heliograph_contracts::{
    Deposit, Feature, Outgoing, Relay, RelayError, Surroundings,
    blobs::{BlobError, Blobs, Upload},
    entities::{ChangeError, Entities, EntityError, EntityId, Once, Rows},
    is_newcomer,
    model::{Blob, DeviceId, PIECE_BYTES},
};
use heliograph_server::{Claim, Limit, Problem};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    account::{STORED_FILES_MAX, sums},
    claims::Messages,
    rows,
    rules::{
        Arrival, Progress, Refusal, Sought, Tidings, add, blobs, claim, is_told, refused,
        unclaimed, untold,
    },
    uploads::{seek, sent, uploads},
};
use crate::{
    annex::{self, Annex},
    codes,
};

/// How often a chunk is finished anew whose replicas changed meanwhile.
const ATTEMPTS: usize = 3;
/// Chunks and files that are remembered: some megabytes.
const FETCHED_MAX: usize = 100_000;
/// Lost parts that a node remembers. A client retries within seconds, so a few are enough.
const LOST_PARTS_MAX: usize = 1024;

/// Why a chunk that was written is not taken.
#[derive(Debug, thiserror::Error)]
enum Untaken {
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error(transparent)]
    Change(#[from] ChangeError<Refusal>),
}

impl Untaken {
    /// Whether the file certainly does not hold it.
    fn is_certain(&self) -> bool {
        !matches!(self, Self::Change(ChangeError::Failed(EntityError::Unavailable)))
    }
}

impl From<Untaken> for Problem {
    fn from(untaken: Untaken) -> Self {
        match untaken {
            Untaken::Blob(error) => error.into(),
            Untaken::Change(error) => error.into(),
        }
    }
}

/// What takes files in. Cloning shares it.
#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) entities: Entities,
    pub(crate) blobs: Arc<dyn Blobs>,
    pub(crate) relay: Arc<dyn Relay>,
    pub(crate) surroundings: Surroundings,
    /// How long each step may take.
    pub(crate) step_timeout: Duration,
    pub(crate) fetched: Arc<Fetched>,
    pub(crate) lost: Arc<LostParts>,
}

/// The chunks of files that were fetched lately, by [`rows::File::tag`]: whole files do not change, and are fetched in
/// many parts.
#[derive(Default)]
pub(crate) struct Fetched(Mutex<VecDeque<(String, Arc<[Blob]>)>>);

impl Fetched {
    fn find(&self, tag: &str) -> Option<Arc<[Blob]>> {
        let known = self.0.lock();
        known.iter().find(|(known, _)| known == tag).map(|(_, blobs)| Arc::clone(blobs))
    }

    fn keep(&self, tag: String, blobs: &Arc<[Blob]>) {
        let mut known = self.0.lock();
        known.push_back((tag, Arc::clone(blobs)));
        while known.iter().map(|(_, blobs)| blobs.len() + 1).sum::<usize>() > FETCHED_MAX {
            known.pop_front();
        }
    }
}

/// Pieces at which downloads recently failed because every copy is lost, by blob and piece number.
///
/// A response that has already begun can only be aborted. The client's retry then finds the piece
/// here and gets a proper error.
#[derive(Default)]
pub(crate) struct LostParts(Mutex<VecDeque<([u8; 16], u32)>>);

impl LostParts {
    pub(super) fn list(&self) -> Vec<([u8; 16], u32)> {
        self.0.lock().iter().copied().collect()
    }

    pub(super) fn add(&self, piece: ([u8; 16], u32)) {
        let mut lost = self.0.lock();
        lost.retain(|known| *known != piece);
        lost.truncate(LOST_PARTS_MAX - 1);
        lost.push_front(piece);
    }
}

impl Store {
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.step_timeout
    }

    /// The chunks of a whole file, in order.
    pub(super) async fn blobs_of(
        &self,
        holder: &EntityId,
        file: &rows::File,
    ) -> Result<Arc<[Blob]>, Problem> {
        let tag = file.tag(holder);
        if let Some(known) = self.fetched.find(&tag) {
            return Ok(known);
        }
        let found: Arc<[Blob]> = self.entities.read(holder, self.deadline(), blobs).await?.into();
        if found.iter().map(|blob| blob.bytes).sum::<u64>() != file.bytes {
            // Its time has ended since it was looked at.
            return Err(codes::NOT_FOUND.into());
        }
        self.fetched.keep(tag, &found);
        Ok(found)
    }

    /// Takes a chunk, also where its sender does not wait for the answer: what is on disk counts for them. Once the
    /// file is whole its recipients are told. `held` is the memory that the chunk takes.
    pub(super) async fn take(
        &self,
        file: EntityId,
        arrival: Arrival,
        data: Vec<u8>,
        held: Claim,
    ) -> Result<Progress, Problem> {
        let store = self.clone();
        let taken = tokio::spawn(async move {
            let sender = arrival.sender.clone();
            let progress = store.add(&file, arrival, data.into()).await?;
            drop(held);
            if progress.is_seeking {
                store.seek(&file, &sender).await?;
            }
            if progress.is_whole {
                store.tell(&file).await?;
            }
            Ok(progress)
        });
        taken.await.unwrap_or_else(|_panicked| Err(codes::INTERNAL.into()))
    }

    async fn add(
        &self,
        file: &EntityId,
        arrival: Arrival,
        data: Bytes,
    ) -> Result<Progress, Problem> {
        let known = |rows: &mut Rows<'_>| add(rows, &arrival, Duration::MAX, None);
        let (known, once) =
            (self.entities.read(file, self.deadline(), known).await?, self.entities.once());
        if let Some(progress) = known.filter(|progress| progress.is_known) {
            return Ok(progress);
        }
        let time_max = self.admit(&arrival, known.is_some()).await?;
        if known.is_some() {
            let code = |rows: &mut Rows<'_>| add(rows, &arrival, time_max, None);
            let added = self.entities.change(file, once, self.deadline(), code).await?;
            return added.ok_or_else(|| codes::FILE_GONE.into());
        }
        let upload = self.blobs.begin(file)?;
        let added = self.upload(file, (&arrival, time_max), (&upload, data), once).await;
        let is_in_vain = match &added {
            Ok(progress) => !progress.holds,
            Err(untaken) => untaken.is_certain(),
        };
        if is_in_vain {
            self.blobs.abandon(file, &upload, arrival.bytes, self.deadline()).await;
        }
        Ok(added?)
    }

    /// Refuses a chunk that there is no room for, before anything of it is kept: files meet the rules that messages do.
    /// One `is_there` that only says more of its file. Answers how long the file may stay.
    async fn admit(&self, arrival: &Arrival, is_there: bool) -> Result<Duration, Problem> {
        let Arrival { sender, is_newcomer, about, total, bytes, .. } = arrival;
        let account = rows::stored(sender);
        let (stored, files) = self.entities.read(&account, self.deadline(), sums).await?;
        let own = self.relay.quota(sender).file_bytes;
        let most = own.unwrap_or_else(|| self.relay.terms().sender_file_bytes_max);
        if !is_there && (most > 0 && stored + bytes > most || files >= STORED_FILES_MAX) {
            let limit = Limit { name: "files", most: STORED_FILES_MAX as u32, seconds: None };
            return Err(Problem::from(codes::FILES_FULL).over(limit));
        }
        let deposit = Deposit {
            sender: sender.clone(),
            is_newcomer: *is_newcomer,
            recipient: about.recipient.clone(),
            // All chunks but the last are of one size.
            bytes: bytes * u64::from(*total),
        };
        Ok(self.relay.may_keep(deposit, self.deadline()).await?)
    }

    async fn upload(
        &self,
        file: &EntityId,
        (arrival, time_max): (&Arrival, Duration),
        (upload, data): (&Upload, Bytes),
        once: Once,
    ) -> Result<Progress, Untaken> {
        for (index, from) in (0..).zip((0..data.len()).step_by(PIECE_BYTES)) {
            let piece = data.slice(from..data.len().min(from + PIECE_BYTES));
            self.blobs.write(file, upload, index, piece, self.deadline()).await?;
        }
        for _ in 0..ATTEMPTS {
            let mut uploaded =
                self.blobs.finish(file, upload, arrival.bytes, self.deadline()).await?;
            uploaded.of_newcomer = arrival.is_newcomer && self.entities.has(Feature::Shaping);
            let code = |rows: &mut Rows<'_>| add(rows, arrival, time_max, Some(&uploaded));
            match self.entities.change(file, once, self.deadline(), code).await {
                // Other replicas vote by now.
                Err(ChangeError::Failed(EntityError::NotUploaded)) => {}
                added => return Ok(added?.expect("it came with its blob")),
            }
        }
        Err(BlobError::Unavailable.into())
    }

    /// Whether a device registered within the last day.
    async fn is_newcomer(&self, device: &DeviceId) -> Result<bool, Problem> {
        if !self.entities.has(Feature::Senders) {
            return Ok(false);
        }
        let facts = self.relay.device(device, self.deadline()).await?;
        let now_ms = self.surroundings.clock.wall_ms();
        Ok(facts.is_some_and(|facts| is_newcomer(facts.registered_ms, now_ms)))
    }

    /// Tells those whom a whole file is for and who do not know of it yet.
    ///
    /// # Errors
    /// One that passes, if there is one: whoever can be told is.
    pub(super) async fn tell(&self, file: &EntityId) -> Result<(), Problem> {
        let Some(tidings) = self.entities.read(file, self.deadline(), untold).await? else {
            return Ok(());
        };
        let Tidings { sender, message_id, priority, ttl, members, recipients, receipt_for, bytes } =
            tidings;
        let annex = Annex {
            members: members.into(),
            file: Some(file.key.as_str().into()),
            ..Annex::default()
        };
        let (content, annex_bytes) = annex.join(Bytes::new());
        let is_newcomer = self.is_newcomer(&sender).await?;
        let mut told = Ok(());
        for recipient in recipients {
            let deposit = Deposit {
                sender: sender.clone(),
                is_newcomer: false,
                recipient: Some(recipient.clone()),
                bytes,
            };
            if let Err(problem) = self.count_if_awaited(file, deposit, ttl).await {
                told = worth_another_try(told, problem);
                continue;
            }
            let message = Outgoing {
                sender: sender.clone(),
                is_newcomer,
                // Whom it is for was noted when it came.
                notes_contacts: false,
                recipient: recipient.clone(),
                message_id: message_id.clone(),
                priority,
                ttl: Some(ttl),
                content: content.clone(),
                annex_bytes,
                receipt: receipt_for.as_ref().map(annex::receipts),
            };
            if let Err(error) = self.relay.send(message, self.deadline()).await {
                if error == RelayError::NotAccepted {
                    let code = |rows: &mut Rows<'_>| refused(rows, &recipient);
                    let (once, deadline) = (self.entities.once(), self.deadline());
                    self.entities.change(file, once, deadline, code).await?;
                }
                told = worth_another_try(told, error.into());
                continue;
            }
            let code = |rows: &mut Rows<'_>| is_told(rows, &recipient);
            self.entities.change(file, self.entities.once(), self.deadline(), code).await?;
        }
        told
    }

    /// Has a file that is for nobody yet be for those to whom a message went under its id.
    async fn seek(&self, file: &EntityId, sender: &DeviceId) -> Result<(), Problem> {
        let uploads = uploads(sender);
        let look = |rows: &mut Rows<'_>| seek(rows, file.key.as_str());
        let (is_news, mut recipients) = self.entities.read(&uploads, self.deadline(), look).await?;
        if is_news {
            let code = |rows: &mut Rows<'_>| look(rows).map(drop);
            self.entities.change(&uploads, self.entities.once(), self.deadline(), code).await?;
            // A message that comes from now on finds the file.
            recipients = self.entities.read(&uploads, self.deadline(), look).await?.1;
        }
        match recipients.is_empty() {
            true => Ok(()),
            false => self.address(file, &recipients).await,
        }
    }

    /// Notes messages of a sender of such files. Answers which files seek somebody, and whom they found.
    pub(super) async fn sent(
        &self,
        sender: &DeviceId,
        messages: &Messages,
    ) -> Result<BTreeMap<EntityId, Vec<DeviceId>>, Problem> {
        let named: Vec<_> =
            messages.iter().map(|(file, to)| (hex::encode(file), to.clone())).collect();
        let code = |rows: &mut Rows<'_>| sent(rows, &named);
        let (once, deadline) = (self.entities.once(), self.deadline());
        let sought = self.entities.change(&uploads(sender), once, deadline, code).await?;
        let mut files: BTreeMap<_, Vec<DeviceId>> = BTreeMap::new();
        for (file, recipient) in sought.iter().filter_map(|at| named.get(*at)) {
            let file = rows::file(file).expect("it was made as one");
            files.entry(file).or_default().push(recipient.clone());
        }
        Ok(files)
    }

    /// Has a file be for these as well, if they would take it, and tells them once it is whole.
    ///
    /// # Errors
    /// As [`Store::tell`].
    pub(super) async fn address(
        &self,
        file: &EntityId,
        recipients: &[DeviceId],
    ) -> Result<(), Problem> {
        let others = |rows: &mut Rows<'_>| unclaimed(rows, recipients);
        let Some(Sought { sender, bytes, recipients }) =
            self.entities.read(file, self.deadline(), others).await?
        else {
            return Ok(());
        };
        let (mut claims, mut addressed) = (Vec::new(), Ok(()));
        for recipient in recipients {
            let deposit = Deposit {
                sender: sender.clone(),
                // What it takes of the room for newcomers was counted when it came.
                is_newcomer: false,
                recipient: Some(recipient.clone()),
                bytes,
            };
            match self.relay.may_keep(deposit, self.deadline()).await {
                Ok(time_max) => claims.push((recipient, time_max)),
                Err(error) => addressed = worth_another_try(addressed, error.into()),
            }
        }
        if !claims.is_empty() {
            let code = |rows: &mut Rows<'_>| claim(rows, &claims);
            self.entities.change(file, self.entities.once(), self.deadline(), code).await?;
        }
        match self.tell(file).await {
            Ok(()) => addressed,
            Err(problem) => worth_another_try(addressed, problem),
        }
    }
}

/// Of two problems the one that passes: nobody is given up for another who never takes anything.
fn worth_another_try(known: Result<(), Problem>, problem: Problem) -> Result<(), Problem> {
    match known {
        Err(known) if known.retry_after_seconds().is_some() => Err(known),
        _ => Err(problem),
    }
}

#[cfg(test)]
#[path = "store_test.rs"]
mod tests;
