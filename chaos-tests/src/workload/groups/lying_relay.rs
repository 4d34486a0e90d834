//! Lets a removed device try to decrypt later messages.
//!
//! A client deletes its keys when it reads its removal, and an honest relay shows it nothing later.
//! Neither protects the group from a hostile device. The test therefore keeps a copy of the store,
//! and plays a relay that hides the removal from that copy.

use heliograph_group::{Bytes, Error, EventKind, Host, HostError, Notice, Request};
use serde_json::json;

use super::{
    context::{Context, Entry},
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
    /// The position of the commit that removed the device.
    pub(super) removal: u64,
    pub(super) records: Records,
}

impl OldStore {
    /// Returns `true` if the group has enough entries after the removal.
    pub(super) fn is_due(&self, context: &Context) -> bool {
        context.log(self.group).range(self.removal..).nth(LATER_ENTRIES).is_some()
    }

    /// Gives the later entries to the copy, once with each lie, and returns the outcome.
    pub(super) async fn eavesdrop(
        &self,
        device: &GroupDevice,
        context: &Context,
    ) -> Result<GroupEvent, Error> {
        let (earlier, later): (Vec<Entry>, Vec<Entry>) = {
            let log = context.log(self.group);
            let earlier = log.range(..self.removal).rev().take(EARLIER_ENTRIES);
            let later = log.range(self.removal..).take(LATER_ENTRIES);
            let copy = |(_, entry): (&u64, &Entry)| entry.clone();
            (earlier.map(copy).collect(), later.map(copy).collect())
        };
        let group_id = context.groups[self.group as usize].clone();
        let notice = Notice::Group { group_id };
        let (mut decrypted, mut failures) = (Vec::new(), 0);
        for lie in [hide_commits(&later), hide_removals(&later)] {
            let relay = LyingRelay(earlier.iter().rev().cloned().chain(lie).collect());
            let mut copy = device.load(relay, &context.contacts, self.records.clone())?;
            // The copy may try to repair the group after it has read the log, which fails.
            let _result = copy.handle_notice(&notice).await;
            for event in copy.take_events().await.unwrap_or_default() {
                match event.kind {
                    _ if context.group_number(&event.group_id) != Some(self.group) => {}
                    EventKind::Message { origin, .. } => {
                        decrypted.extend(context.generator.parse_id(&origin.id));
                    }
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

/// Presents the removal as an ordinary commit, so that the device tries to derive the new keys.
fn hide_removals(entries: &[Entry]) -> Vec<Entry> {
    let mut entries = entries.to_vec();
    entries.iter_mut().take(1).for_each(|removal| removal.remove.clear());
    entries
}

/// A host that returns these entries as the log, fails all other requests and stores nothing.
struct LyingRelay(Vec<Entry>);

impl Host for LyingRelay {
    async fn request(&mut self, request: Request) -> Result<Vec<u8>, HostError> {
        let after = request.path.split_once("/log?after=").and_then(|(_, at)| at.parse().ok());
        let (Some::<u64>(after), Some(last)) = (after, self.0.last()) else {
            let message = "the lying relay serves only the log".to_owned();
            return Err(HostError { code: "unreachable".to_owned(), message, status: None });
        };
        let entries: Vec<_> = self.0.iter().filter(|entry| entry.position > after).collect();
        let epoch = if last.is_commit() { last.position } else { last.epoch };
        let page =
            json!({"entries": entries, "more": false, "epoch": epoch, "position": last.position});
        Ok(page.to_string().into_bytes())
    }

    async fn write(&mut self, _: String, _: Option<Bytes>) -> Result<(), HostError> {
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        unix_seconds() * 1000
    }
}
