//! Blobs: what is too large for a record, which names it by its hash. They come and go in pieces; nobody ever has one in
//! memory as a whole. Where the server gives records to everybody, who knows the hash gets the blob; elsewhere who brought
//! it, and who gets a record of theirs that names it.
//!
//! A blob is an entity under its hash, and goes with the last of those who brought it:
//!
//! ```text
//! (nothing)        Blob
//! l                Lease, if the blob was uploaded without a key
//! o  key (32)      who brought it: Mark; in the index under that key and the hash's digits
//! ```

use std::time::Duration;

use bytes::Bytes;
use heliograph_contracts::{
    blobs::Upload,
    entities::{Domain, EntityId, EntityKind, Failure, Message, Rows, Stop, Want},
    model::{Blob, Uploaded},
};
use heliograph_mosaic_wire::{Outcome, PublicKey, Role};

use crate::{
    access::Reader,
    config::{Inbox, Users},
    connection::Client,
    desk::Desk,
    records::{
        rows::{AUTHOR, Mark, Place, naming},
        store::Failed,
    },
    storage::{
        Class,
        lease::{Expiry, Lease, blob_cost},
    },
};

/// See the module.
pub(crate) const BLOB: EntityKind = EntityKind(35);
/// Stands for those who showed no key, or came too late; nobody has this one.
pub(crate) const ANYBODY: PublicKey = PublicKey([0; 32]);
/// Those who brought one blob and are told apart.
const OWNERS_MAX: usize = 16;
/// What is asked of an index at once: the last records of an owner that name a blob, or some blobs of a user.
const INDEXED_MAX: usize = 100;
/// The key of the lease on [`ANYBODY`]'s claim. Without a lease, that claim is permanent.
const LEASE: &[u8] = b"l";

/// The handler of the timers of anonymous blobs.
pub(crate) struct BlobHandler;

impl Domain for BlobHandler {
    fn kind(&self) -> EntityKind {
        BLOB
    }

    fn receive(&self, rows: &mut Rows<'_>, message: &Message) -> Result<(), Failure> {
        if message.read::<Expiry>()?.due(rows)?.is_some() {
            disown(rows, Some(&ANYBODY))?;
        }
        Ok(())
    }
}

/// A blob that comes in.
pub(crate) struct Incoming {
    hash: [u8; 32],
    holder: EntityId,
    owner: PublicKey,
    /// The time after which the owner's claim expires. `None` unless the upload is anonymous.
    retention: Option<Duration>,
    /// None where it is there already: then it only shows that its sender has it.
    upload: Option<Upload>,
    hasher: blake3::Hasher,
    pieces: u32,
    bytes: u64,
}

fn holder(hash: &[u8; 32]) -> EntityId {
    EntityId::new(BLOB, &hex::encode(hash)).expect("64 digits are a key")
}

fn owners(rows: &mut Rows<'_>) -> Result<Vec<PublicKey>, Stop> {
    let marks = rows.scan::<Mark>(b"o", b"p", usize::MAX)?;
    Ok(marks.iter().filter_map(|(key, _)| key.last_chunk().copied().map(PublicKey)).collect())
}

/// The keys of an owner: among the rows, and in the index.
fn keys(rows: &Rows<'_>, PublicKey(owner): &PublicKey) -> (Vec<u8>, Vec<u8>) {
    ([b"o", &owner[..]].concat(), [owner, rows.entity().key.as_str().as_bytes()].concat())
}

/// Somebody has brought it. Answers whether it is new; `None` where it went while they showed that they have it.
fn keep(
    rows: &mut Rows<'_>,
    owner: PublicKey,
    retention: Option<Duration>,
    uploaded: Option<&Uploaded>,
) -> Result<Option<bool>, Stop> {
    let owners = owners(rows)?;
    if owners.is_empty() {
        let Some(uploaded) = uploaded else { return Ok(None) };
        rows.put_blob("", uploaded, |blob| blob);
    }
    if let Some(retention) = retention {
        // An anonymous upload must not cause a permanent claim to expire.
        if !owners.contains(&ANYBODY) || rows.get::<Lease>(LEASE)?.is_some() {
            let blob = rows.get::<Blob>("")?.ok_or(Stop::Malformed)?;
            Lease::new(blob_cost(blob.bytes)).grant(rows, LEASE, retention)?;
        }
    } else if owners.len() >= OWNERS_MAX && !owners.contains(&owner) {
        // This owner shares the claim of `ANYBODY`.
        Lease::release(rows, LEASE)?;
    }
    if !owners.contains(&owner) {
        let (row, entry) = keys(rows, if owners.len() < OWNERS_MAX { &owner } else { &ANYBODY });
        rows.put(row, &Mark(true));
        rows.index(entry);
    }
    Ok(Some(owners.is_empty()))
}

/// It is no more that of one owner, or of any.
fn disown(rows: &mut Rows<'_>, only: Option<&PublicKey>) -> Result<(), Stop> {
    for owner in owners(rows)?.iter().filter(|owner| only.is_none_or(|only| only == *owner)) {
        let (row, entry) = keys(rows, owner);
        rows.delete(row);
        rows.unindex(entry);
    }
    if only.is_none_or(|only| *only == ANYBODY) {
        Lease::release(rows, LEASE)?;
    }
    if owners(rows)?.is_empty() {
        rows.delete("");
    }
    Ok(())
}

impl Desk {
    /// The blob that has this hash, and who holds it, if the reader gets it.
    pub(crate) async fn find_blob(
        &self,
        reader: &Reader<'_>,
        hash: &[u8; 32],
    ) -> Result<Option<(EntityId, Blob)>, Failed> {
        let holder = holder(hash);
        let read = |rows: &mut Rows<'_>| -> Result<_, Stop> {
            rows.prefetch([Want::all()])?;
            Ok((rows.get::<Blob>("")?, owners(rows)?))
        };
        let (blob, mut owners) = self.entities.read(&holder, self.deadline(), read).await?;
        owners.retain(|owner| !self.hidden.has(owner));
        let is_given = !owners.is_empty()
            && !self.hidden.has_blob(hash)
            && (self.has_public_blobs() || self.is_named_to(reader, hash, &owners).await?);
        Ok(blob.filter(|_| is_given).map(|blob| (holder, blob)))
    }

    fn has_public_blobs(&self) -> bool {
        self.roles.contains(&Role::Outbox)
            || self.roles.contains(&Role::Inbox) && self.inbox == Inbox::Public
    }

    /// Records of others do not count: anybody can write themselves one that names a hash.
    async fn is_named_to(
        &self,
        reader: &Reader<'_>,
        hash: &[u8; 32],
        owners: &[PublicKey],
    ) -> Result<bool, Failed> {
        if self.user(reader).await?.is_some_and(|user| user != ANYBODY && owners.contains(&user)) {
            return Ok(true);
        }
        for owner in owners {
            self.charge_search(reader.source)?;
            let ranges = [Want::prefixed(&naming(hash, owner), INDEXED_MAX)];
            for (key, author) in self.indexed(AUTHOR, &ranges).await? {
                self.charge(reader.source, 1)?;
                if let Some(place) = Place::within(&key)
                    && let Some(found) = self.look_up(&author, &place).await?
                {
                    self.charge_bytes(reader.source, found.record.bytes().len());
                    if self.gives(reader, &found).await? {
                        return Ok(true);
                    }
                }
            }
        }
        Ok(false)
    }

    /// Removes a blob, whoever brought it.
    pub(crate) async fn remove_blob(&self, hash: &[u8; 32]) -> Result<(), Failed> {
        self.disown(&holder(hash), None).await
    }

    /// Removes a blob unless another one brought it too. Answers whether this user had.
    pub(crate) async fn take_blob_away(
        &self,
        hash: &[u8; 32],
        user: &PublicKey,
    ) -> Result<bool, Failed> {
        let holder = holder(hash);
        let is_theirs = self.entities.read(&holder, self.deadline(), owners).await?.contains(user);
        if is_theirs {
            self.disown(&holder, Some(user)).await?;
        }
        Ok(is_theirs)
    }

    /// Removes the blobs that nobody but this user brought. Answers whether they had brought any.
    pub(crate) async fn erase_blobs(&self, user: &PublicKey) -> Result<bool, Failed> {
        let mut had_some = false;
        loop {
            let some = self.indexed(BLOB, &[Want::prefixed(&user.0, INDEXED_MAX)]).await?;
            if some.is_empty() {
                return Ok(had_some);
            }
            for (_, holder) in some {
                self.disown(&holder, Some(user)).await?;
            }
            had_some = true;
        }
    }

    /// Removes the claim of one owner, or of all owners. The blob is removed with its last claim.
    pub(crate) async fn disown(
        &self,
        holder: &EntityId,
        only: Option<&PublicKey>,
    ) -> Result<(), Failed> {
        let disown = |rows: &mut Rows<'_>| disown(rows, only);
        Ok(self.entities.change(holder, self.entities.once(), self.deadline(), disown).await?)
    }

    /// Begins to take a blob of so many bytes, or says why not.
    pub(crate) async fn begin_blob(
        &self,
        client: &Client,
        hash: [u8; 32],
        bytes: usize,
    ) -> Result<Incoming, Outcome> {
        if bytes == 0 {
            return Err(Outcome::INVALID);
        }
        if !self.may_submit(&client.source, bytes) {
            return Err(Outcome::TOO_FAST);
        }
        let failed = |error: Failed| {
            tracing::debug!(%error, "a blob is not taken");
            Outcome::TEMPORARY_ERROR
        };
        let owner = self.user(&client.reader()).await.map_err(failed)?.unwrap_or(ANYBODY);
        if owner == ANYBODY && (self.users == Users::Added || !self.has_public_blobs()) {
            return Err(Outcome::REQUIRES_AUTHENTICATION);
        }
        if !self.hidden.is_known().await {
            return Err(Outcome::TEMPORARY_ERROR);
        }
        if self.hidden.has(&owner) {
            return Err(Outcome::BANNED_KEY);
        }
        // Whom it is for nobody can tell, so those take it who have users of their own.
        if self.hidden.has_blob(&hash) || !self.serves(&[owner]).await.map_err(failed)? {
            return Err(Outcome::UNAUTHORIZED);
        }
        let holder = holder(&hash);
        let known = self.entities.read(&holder, self.deadline(), owners).await;
        let known = known.map_err(|error| failed(error.into()))?;
        let retention = self.anonymous_retention().filter(|_| owner == ANYBODY);
        if !known.contains(&owner) {
            self.check_relay_space(holder.key.as_str(), bytes).await?;
            let user = (owner != ANYBODY).then_some(&owner);
            if !self.has_disk_share(Class::Bulk, user).await.map_err(failed)? {
                return Err(Outcome::TEMPORARY_ERROR);
            }
            if owner == ANYBODY {
                self.check_anonymous_quota(blob_cost(bytes as u64)).await?;
            }
        } else if retention.is_none() {
            // An anonymous duplicate continues instead, and renews the lease once it is verified.
            return Err(Outcome::DUPLICATE);
        }
        // Their records would name it in vain.
        if known.len() >= OWNERS_MAX && !self.has_public_blobs() {
            return Err(Outcome::UNAUTHORIZED);
        }
        let upload = known.is_empty().then(|| self.blobs.begin(&holder)).transpose();
        let upload = upload.map_err(|error| failed(error.into()))?;
        let (hasher, pieces, bytes) = (blake3::Hasher::new(), 0, 0);
        Ok(Incoming { hash, holder, owner, retention, upload, hasher, pieces, bytes })
    }

    /// Takes its next piece.
    pub(crate) async fn add_piece(&self, to: &mut Incoming, piece: Bytes) -> Result<(), Failed> {
        to.hasher.update(&piece);
        to.bytes += piece.len() as u64;
        if let Some(upload) = &to.upload {
            self.blobs.write(&to.holder, upload, to.pieces, piece, self.deadline()).await?;
        }
        to.pieces += 1;
        Ok(())
    }

    /// Keeps it, if it is what its hash says.
    pub(crate) async fn end_blob(&self, came: Incoming) -> Result<Outcome, Failed> {
        let Incoming { hash, holder, owner, retention, upload, hasher, bytes, .. } = came;
        let said = |is_new| match is_new {
            Some(true) => Outcome::ACCEPTED,
            Some(false) => Outcome::DUPLICATE,
            None => Outcome::TEMPORARY_ERROR,
        };
        // Many uploads may have passed the first check of the quota together.
        let quota = match (retention, &upload) {
            (Some(_), Some(_)) => self.check_anonymous_quota(blob_cost(bytes)).await,
            _ => Ok(()),
        };
        let outcome = match (&upload, quota) {
            _ if *hasher.finalize().as_bytes() != hash => Outcome::INVALID,
            // An upload may take longer than an operator.
            _ if self.hidden.has_blob(&hash) || self.hidden.has(&owner) => Outcome::UNAUTHORIZED,
            (_, Err(outcome)) => outcome,
            (Some(upload), Ok(())) => {
                let keep =
                    |rows: &mut Rows<'_>, blob: &Uploaded| keep(rows, owner, retention, Some(blob));
                said(self.hold(&holder, upload, bytes, keep).await?)
            }
            (None, Ok(())) => {
                let keep = |rows: &mut Rows<'_>| keep(rows, owner, retention, None);
                said(
                    self.entities
                        .change(&holder, self.entities.once(), self.deadline(), keep)
                        .await?,
                )
            }
        };
        if let Some(upload) = upload.filter(|_| outcome != Outcome::ACCEPTED) {
            self.blobs.abandon(&holder, &upload, bytes, self.deadline()).await;
        }
        Ok(outcome)
    }
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::entities::{Change, OnMap, Post, decode, encode};

    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    const DAY_MS: u64 = DAY.as_secs() * 1000;
    const COST: i64 = 1_512;

    /// A blob of 1,000 bytes, and the total that its entity has sent to the ledger.
    struct Stored(OnMap, i64);

    impl Stored {
        fn new() -> Self {
            Self(OnMap::new(holder(&[1; 32])), 0)
        }

        fn note(&mut self, change: &Change) {
            for post in &change.posts {
                let Post::Entity(_, body) = post else { panic!("{post:?}") };
                self.1 += decode::<i64>(body).unwrap();
            }
        }

        fn upload(&mut self, owner: PublicKey, retention: Option<Duration>) {
            let blob = Blob { id: [0; 16], key: [0; 32], bytes: 1_000 };
            let blob = Uploaded { blob, root: [0; 32], on: Vec::new(), of_newcomer: false };
            let (_, change) =
                self.0.change(|rows| keep(rows, owner, retention, Some(&blob))).unwrap();
            assert!(change.timers.iter().all(|timer| timer.name == LEASE));
            self.note(&change);
        }

        /// Lets time pass, delivers the timer's message, and returns the remaining owners.
        fn owners_after(&mut self, ms: u64) -> Vec<PublicKey> {
            self.0.now_ms += ms;
            let message = Message::new(holder(&[1; 32]), encode(&Expiry(LEASE.into())));
            let ((), change) = self.0.change(|rows| BlobHandler.receive(rows, &message)).unwrap();
            self.note(&change);
            self.0.change(owners).unwrap().0
        }
    }

    #[test]
    fn anonymous_blob_expires_one_retention_after_its_last_upload() {
        let mut stored = Stored::new();
        stored.upload(ANYBODY, Some(DAY));
        assert_eq!(stored.owners_after(DAY_MS - 1), [ANYBODY]);
        stored.upload(ANYBODY, Some(DAY));
        assert_eq!((stored.owners_after(DAY_MS - 1), stored.1), (vec![ANYBODY], COST));
        assert_eq!((stored.owners_after(1), stored.1), (vec![], 0));
        assert!(stored.0.is_empty());
    }

    #[test]
    fn anonymous_upload_does_not_expire_other_claims() {
        let user = PublicKey([1; 32]);
        // Release 0.2 stored anonymous claims without a lease.
        for owner in [user, ANYBODY] {
            let mut stored = Stored::new();
            stored.upload(owner, None);
            stored.upload(ANYBODY, Some(DAY));
            assert_eq!((stored.owners_after(DAY_MS), stored.1), (vec![owner], 0));
        }
    }

    #[test]
    fn owner_beyond_the_limit_makes_the_shared_claim_permanent() {
        let mut stored = Stored::new();
        stored.upload(ANYBODY, Some(DAY));
        (1..=16).for_each(|seed| stored.upload(PublicKey([seed; 32]), None));
        assert!(stored.owners_after(DAY_MS).contains(&ANYBODY));
        assert_eq!(stored.1, 0);
    }
}
