//! Finds the content that is related to the target of a takedown.
//!
//! Any user can link to any blob, and can upload a copy of any public blob. A takedown therefore
//! includes a blob only if no other key has uploaded it. The operator decides about the other blobs.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::try_join_all;
use heliograph_cluster_api::entities::{EntityId, RowRange};
use heliograph_mosaic_wire::{PublicKey, Record, Reference};

use crate::{
    blobs::{
        rows::{BLOB, blob_hash},
        store::BlobStore,
    },
    blocklist::{Blocklist, target::ModerationTarget},
    error::MosaicError,
    records::{
        rows::{AUTHOR, RecordPosition, address_prefix, signer_prefix},
        store::{IndexEntries, RecordStore},
        transactions,
    },
};

/// Number of records that are loaded at once. Each takes up to 1 MiB of memory.
const PAGE_SIZE: usize = 32;

/// The content that is related to a target.
#[derive(Default)]
pub(super) struct Findings {
    /// The linked blobs that no key other than the record's author and signer has uploaded.
    pub(super) attachments: BTreeSet<ModerationTarget>,
    /// The content that a takedown leaves alone.
    pub(super) remaining: BTreeSet<ModerationTarget>,
    /// Whether the target is the id of a record that is not stored.
    pub(super) is_missing: bool,
}

/// A list of records or blobs that is read in pages.
#[derive(Clone, Copy)]
pub(super) enum Listing<'a> {
    Versions(&'a PublicKey, &'a Reference),
    WrittenBy(&'a PublicKey),
    /// The public records that a subkey has signed for other authors.
    SignedBy(&'a PublicKey),
    UploadedBy(&'a PublicKey),
}

/// Reads the stores on behalf of a takedown.
pub(super) struct Survey<'a> {
    pub(super) blocklist: &'a Blocklist,
    pub(super) records: &'a RecordStore,
    pub(super) blobs: &'a BlobStore,
}

impl Survey<'_> {
    /// Returns the content that is related to `target`.
    pub(super) async fn run(&self, target: &ModerationTarget) -> Result<Findings, MosaicError> {
        let mut findings = Findings::default();
        match target {
            ModerationTarget::Record(id) => self.add_record(&mut findings, id).await?,
            ModerationTarget::Address(address) => {
                if let Some(author) = address.as_address().map(|address| address.author) {
                    self.add_listing(&mut findings, Listing::Versions(&author, address)).await?;
                }
            }
            ModerationTarget::User(user) => {
                self.add_listing(&mut findings, Listing::WrittenBy(user)).await?;
                self.add_listing(&mut findings, Listing::SignedBy(user)).await?;
                self.add_listing(&mut findings, Listing::UploadedBy(user)).await?;
            }
            ModerationTarget::Kind(_) | ModerationTarget::Blob(_) => {}
        }
        Ok(findings)
    }

    /// Returns the page of `listing` that follows the key `after`. An empty page marks the end.
    pub(super) async fn page(
        &self,
        listing: Listing<'_>,
        after: Option<&Bytes>,
    ) -> Result<IndexEntries, MosaicError> {
        let range = |prefix: &[u8]| {
            let all = RowRange::with_prefix(prefix, PAGE_SIZE);
            let from = after.map_or(all.from.clone(), |key| [&key[..], &[0]].concat().into());
            RowRange { from, ..all }
        };
        let records = self.records;
        let mut page = match listing {
            Listing::Versions(author, address) => {
                records.scan_addresses(author, range(&address_prefix(address))).await?
            }
            Listing::WrittenBy(user) => records.scan_addresses(user, range(b"a")).await?,
            Listing::SignedBy(key) => {
                records.scan_indexes(AUTHOR, &[range(&signer_prefix(key))]).await?
            }
            Listing::UploadedBy(user) => records.scan_indexes(BLOB, &[range(&user.0)]).await?,
        };
        page.truncate(PAGE_SIZE);
        Ok(page)
    }

    /// Loads the record of one entry of a page.
    pub(super) async fn load(
        &self,
        (key, entity): &(Bytes, EntityId),
    ) -> Result<Option<Record>, MosaicError> {
        let Some(position) = RecordPosition::from_key(key) else { return Ok(None) };
        Ok(self.records.load_record(entity, &position).await?.map(|stored| stored.record))
    }

    async fn add_record(&self, findings: &mut Findings, id: &Reference) -> Result<(), MosaicError> {
        let Some(record) = self.records.find_by_id(id).await?.map(|stored| stored.record) else {
            findings.is_missing = true;
            return Ok(());
        };
        self.add_links(findings, &record, &[record.author(), record.signer()]).await?;
        let versions = self.records.resolve_reference(&record.address()).await?;
        let mut others = versions.iter().map(|(_, position)| position.id());
        if others.any(|id| !self.blocklist.blocks_record_id(&record.author(), id)) {
            findings.remaining.insert(ModerationTarget::Address(record.address()));
        }
        Ok(())
    }

    async fn add_listing(
        &self,
        findings: &mut Findings,
        listing: Listing<'_>,
    ) -> Result<(), MosaicError> {
        let mut page = self.page(listing, None).await?;
        while let Some((last, _)) = page.last() {
            if let Listing::UploadedBy(user) = listing {
                for (_, entity) in &page {
                    let Some(hash) = blob_hash(entity) else { continue };
                    self.add_blob(findings, hash, &[*user]).await?;
                }
            } else {
                let records = try_join_all(page.iter().map(|entry| self.load(entry))).await?;
                for record in records.iter().flatten() {
                    let keys = match listing {
                        Listing::WrittenBy(key) | Listing::SignedBy(key) => [*key; 2],
                        _ => [record.author(), record.signer()],
                    };
                    self.add_links(findings, record, &keys).await?;
                }
            }
            page = self.page(listing, Some(last)).await?;
        }
        Ok(())
    }

    async fn add_links(
        &self,
        findings: &mut Findings,
        record: &Record,
        own_keys: &[PublicKey],
    ) -> Result<(), MosaicError> {
        for hash in BTreeSet::from_iter(transactions::linked_blobs(record)) {
            self.add_blob(findings, hash, own_keys).await?;
        }
        Ok(())
    }

    async fn add_blob(
        &self,
        findings: &mut Findings,
        hash: [u8; 32],
        own_keys: &[PublicKey],
    ) -> Result<(), MosaicError> {
        let is_own = self.blobs.owners(&hash).await?.iter().all(|owner| own_keys.contains(owner));
        let group = if is_own { &mut findings.attachments } else { &mut findings.remaining };
        group.insert(ModerationTarget::Blob(hash));
        Ok(())
    }
}
