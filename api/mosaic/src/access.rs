//! Who gets which record. Every way out asks here.

use std::collections::BTreeMap;

use heliograph_contracts::entities::Rows;
use heliograph_mosaic_wire::{PublicKey, Readers, Tag};
use heliograph_server::Source;
use parking_lot::Mutex;

use crate::{
    desk::Desk,
    records::{
        rows::{Audience, Subkey, author, subkey},
        rules::TAGS_MAX,
        store::{Failed, Found},
    },
};

/// Keys of which a reader remembers whose they are: a page has fewer.
const KNOWN_MAX: usize = 64;

/// Who asks, for as long as one question takes: the next one meets what was revoked meanwhile.
pub(crate) struct Reader<'a> {
    /// The key that they have shown to have.
    pub(crate) key: Option<&'a PublicKey>,
    /// Who pays for looking.
    pub(crate) source: &'a Source,
    /// What users' key schedules say of other keys.
    known: Mutex<BTreeMap<(PublicKey, PublicKey), Option<Subkey>>>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(key: Option<&'a PublicKey>, source: &'a Source) -> Self {
        Self { key, source, known: Mutex::default() }
    }
}

impl Desk {
    /// Whether the reader gets this record.
    pub(crate) async fn gives(&self, reader: &Reader<'_>, found: &Found) -> Result<bool, Failed> {
        let Found { record, received_ms, .. } = found;
        if self.hidden.covers(record) || !self.is_for(reader, found).await? {
            return Ok(false);
        }
        if record.signer() == record.author() {
            return Ok(true);
        }
        // A key that is just listed no more was good when this came.
        let signer = self.subkey(reader, record.author(), record.signer()).await?;
        Ok(signer.is_none_or(|signer| signer.signs(record, *received_ms)))
    }

    async fn is_for(&self, reader: &Reader<'_>, found: &Found) -> Result<bool, Failed> {
        let Found { record, audience, .. } = found;
        if *audience == Audience::OfKind && record.is_for(reader.key) {
            return Ok(true);
        }
        let (Some(key), Some(readers)) = (reader.key, record.kind().readers()) else {
            return Ok(false);
        };
        let mut users = Vec::from_iter((readers != Readers::Notified).then(|| record.author()));
        if readers != Readers::Author {
            users.extend(record.tags().take(TAGS_MAX).filter_map(Tag::notified));
        }
        if users.contains(key) {
            return Ok(true);
        }
        for user in users {
            if self
                .subkey(reader, user, *key)
                .await?
                .is_some_and(|Subkey(until)| self.now().0 < until)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn subkey(
        &self,
        reader: &Reader<'_>,
        user: PublicKey,
        key: PublicKey,
    ) -> Result<Option<Subkey>, Failed> {
        if let Some(known) = reader.known.lock().get(&(user, key)) {
            return Ok(*known);
        }
        self.charge(reader.source, 1)?;
        let read = |rows: &mut Rows<'_>| rows.get::<Subkey>(subkey(&key));
        let read = self.entities.read(&author(&user), self.deadline(), read).await?;
        let mut known = reader.known.lock();
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert((user, key), read);
        Ok(read)
    }
}
