//! Who gets which record. Every way out asks here.

use std::collections::BTreeMap;

use heliograph_contracts::entities::{Rows, Want};
use heliograph_mosaic_wire::{PublicKey, Tag};
use heliograph_server::Source;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::{
    desk::Desk,
    records::{
        rows::{AUTHOR, Audience, Subkey, attesting, author, revoked, subkey},
        store::{Failed, Found},
    },
};

/// Keys of which a reader remembers whether they are revoked: a page has fewer.
const KNOWN_MAX: usize = 64;
/// Key schedules that are looked at for the user of a key: an honest one is in those of one user.
const SCHEDULES_MAX: usize = 4;

/// Who asks, for as long as one question takes: the next one meets what was revoked meanwhile.
pub(crate) struct Reader<'a> {
    /// The key that they have shown to have.
    pub(crate) key: Option<&'a PublicKey>,
    /// Who pays for looking.
    pub(crate) source: &'a Source,
    /// Whose key that is, once somebody wanted to know.
    user: OnceCell<PublicKey>,
    /// Since when which user has revoked which key.
    known: Mutex<BTreeMap<(PublicKey, PublicKey), Option<Subkey>>>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(key: Option<&'a PublicKey>, source: &'a Source) -> Self {
        Self { key, source, user: OnceCell::new(), known: Mutex::default() }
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
        let signer = self.revocation(reader, record.author(), record.signer()).await?;
        Ok(signer.is_none_or(|signer| signer.signs(record.timestamp(), *received_ms)))
    }

    /// The user whom the reader's key acts for: where each of both says so of the other. Else it is a user itself.
    pub(crate) async fn user(&self, reader: &Reader<'_>) -> Result<Option<PublicKey>, Failed> {
        let Some(key) = reader.key else { return Ok(None) };
        let find = || async {
            self.charge_search(reader.source)?;
            let schedules =
                self.indexed(AUTHOR, &[Want::prefixed(&attesting(key), SCHEDULES_MAX)]).await?;
            for (_, user) in schedules.iter().take(SCHEDULES_MAX) {
                let read = |rows: &mut Rows<'_>| rows.get::<Subkey>(subkey(key));
                let vouched = self.entities.read(user, self.deadline(), read).await?;
                if vouched.is_some_and(|Subkey(until)| self.now().0 < until) {
                    return Ok(user.key.as_str().parse().unwrap_or(*key));
                }
            }
            Ok::<_, Failed>(*key)
        };
        Ok(Some(*reader.user.get_or_try_init(find).await?))
    }

    async fn is_for(&self, reader: &Reader<'_>, found: &Found) -> Result<bool, Failed> {
        let Found { record, audience, .. } = found;
        let is_for = |key: Option<&PublicKey>| match audience {
            Audience::OfKind => record.is_for(key),
            Audience::Concerned | Audience::Unapproved => {
                let mut concerned =
                    record.tags().filter_map(Tag::notified).chain([record.author()]);
                concerned.any(|user| key == Some(&user))
            }
        };
        Ok(is_for(reader.key) || is_for(self.user(reader).await?.as_ref()))
    }

    async fn revocation(
        &self,
        reader: &Reader<'_>,
        user: PublicKey,
        key: PublicKey,
    ) -> Result<Option<Subkey>, Failed> {
        if let Some(known) = reader.known.lock().get(&(user, key)) {
            return Ok(*known);
        }
        self.charge(reader.source, 1)?;
        let read = |rows: &mut Rows<'_>| rows.get::<Subkey>(revoked(&key));
        let read = self.entities.read(&author(&user), self.deadline(), read).await?;
        let mut known = reader.known.lock();
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert((user, key), read);
        Ok(read)
    }
}
