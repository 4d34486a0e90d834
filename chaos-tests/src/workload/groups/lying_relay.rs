//! Lets a removed device try to decrypt later messages.
//!
//! A client deletes its keys when it reads its removal, and an honest relay shows it nothing later.
//! Neither protects the group from a hostile device. The test therefore keeps a copy of the store,
//! and plays a relay that hides the removal from that copy.

use heliograph_group::{Bytes, Digest, Error, EventKind, Host, HostError, Notice, Request};
use serde_json::{Value, json};

use super::{
    context::{Context, Entry, SignedRecord},
    device::{GroupDevice, Records},
};
use crate::{clock::unix_seconds, history::GroupEvent};

/// The number of entries from the removal on that a copy gets. They span several epochs.
const LATER_ENTRIES: usize = 16;
/// The number of entries before the removal that a copy can get. A page has at most 256.
const EARLIER_ENTRIES: usize = 512;

/// A copy of a device's store from before the device read its removal from a group.
pub(super) struct OldStore {
    pub(super) group: u32,
    /// The length of the roster after the record that removed the device.
    pub(super) removal: usize,
    pub(super) records: Records,
}

impl OldStore {
    /// Returns `true` if the group has enough entries after the removal.
    pub(super) fn is_due(&self, context: &Context) -> bool {
        let log = context.log(self.group);
        log.values()
            .nth_back(LATER_ENTRIES)
            .is_some_and(|entry| entry.roster_length >= self.removal)
    }

    /// Gives the later entries to the copy, once with each lie, and returns the outcome.
    pub(super) async fn eavesdrop(
        &self,
        device: &GroupDevice,
        context: &Context,
    ) -> Result<GroupEvent, Error> {
        let (earlier, later): (Vec<Entry>, Vec<Entry>) = {
            let log = context.log(self.group);
            let is_later = |entry: &&Entry| entry.roster_length >= self.removal;
            let earlier = log.values().rev().skip_while(is_later).take(EARLIER_ENTRIES);
            let later = log.values().filter(is_later).take(LATER_ENTRIES);
            let backdate =
                |entry: &Entry| Entry { roster_length: self.removal - 1, ..entry.clone() };
            (earlier.cloned().collect(), later.map(backdate).collect())
        };
        let (records, head): (Vec<SignedRecord>, Digest) = {
            let chain = context.chain(self.group);
            let records = chain[..self.removal - 1].iter().map(|(signed, _)| signed.clone());
            (records.collect(), chain[self.removal - 2].1.head())
        };
        let group_id = context.groups[self.group as usize];
        let notice = Notice::Group { group_id };
        let (mut decrypted, mut failures) = (Vec::new(), 0);
        // Without the commits, the copy tries its old keys. With them, it tries to derive new keys.
        for lie in [hide_commits(&later), later] {
            let entries = earlier.iter().rev().cloned().chain(lie).collect();
            let relay = LyingRelay { entries, records: records.clone(), head };
            let mut copy = device.load(relay, self.records.clone())?;
            // The copy may try to repair the group after it has read the log, which fails.
            let _result = copy.handle_notice(&notice).await;
            for event in copy.take_events().await.unwrap_or_default() {
                match event.kind {
                    _ if context.group_number(&event.group_id) != Some(self.group) => {}
                    EventKind::Message { origin, .. } => {
                        decrypted.extend(context.generator.parse_id(&origin.id));
                    }
                    // A junk message proves nothing about the copy's keys.
                    EventKind::Unreadable { user, .. } if user == Some(context.hostile_user()) => {}
                    EventKind::Unreadable { reason, .. } if reason == "decryption_failed" => {
                        failures += 1;
                    }
                    _ => {}
                }
            }
        }
        Ok(GroupEvent::Eavesdropped { decrypted, failures })
    }
}

/// Presents all messages as part of the device's last epoch, so that it tries its old keys on them.
fn hide_commits(entries: &[Entry]) -> Vec<Entry> {
    let Some(&Entry { mut previous, epoch, .. }) = entries.first() else { return Vec::new() };
    let relabel = |entry: &Entry| {
        let previous = std::mem::replace(&mut previous, entry.position);
        Entry { previous, epoch, ..entry.clone() }
    };
    entries.iter().filter(|entry| !entry.is_commit()).map(relabel).collect()
}

/// A host that returns this log and this roster, accepts no writes and stores nothing.
struct LyingRelay {
    entries: Vec<Entry>,
    records: Vec<SignedRecord>,
    head: Digest,
}

impl LyingRelay {
    fn respond(&self, path: &str) -> Option<Value> {
        let roster = json!({"length": self.records.len(), "head": self.head});
        if path.ends_with("/users/lookup") {
            return Some(json!({"users": []}));
        }
        if let Some((_, from)) = path.split_once("/roster?from=") {
            let records = self.records.get(from.parse::<usize>().ok()?..)?;
            return Some(json!({"records": records, "roster": roster}));
        }
        let after: u64 = path.split_once("/log?after=")?.1.parse().ok()?;
        let entries: Vec<_> = self.entries.iter().filter(|entry| entry.position > after).collect();
        let last = self.entries.last()?;
        Some(json!({
            "entries": entries, "more": false, "epoch": last.next_epoch(),
            "position": last.position, "last_sent": 0, "roster": roster,
        }))
    }
}

impl Host for LyingRelay {
    async fn request(&mut self, request: Request) -> Result<Vec<u8>, HostError> {
        let Some(response) = self.respond(&request.path) else {
            let message = "the lying relay serves only reads".to_owned();
            return Err(HostError { code: "unreachable".to_owned(), message, status: None });
        };
        Ok(response.to_string().into_bytes())
    }

    async fn write(&mut self, _: String, _: Option<Bytes>) -> Result<(), HostError> {
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        unix_seconds() * 1000
    }
}
