//! The audit log: what operators asked of the cluster, at whichever node, and what they were answered. The last of it is
//! kept as rows of an entity. Of what they sent it has nothing but the number of a node.

use bytes::Bytes;
use heliograph_contracts::entities::{Entities, EntityId, EntityKind, Row, Rows, Stop};
use heliograph_server::{Answer, Asked, Call, Problem, answer_json};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::mpsc;

use crate::deadline::deadline;

pub(crate) const AUDIT: EntityKind = EntityKind(41);
/// The oldest go first. All of them are read to write one more.
const ENTRIES_MAX: usize = 500;
/// What may wait to be written while nobody leads the entity. Above that the node's own log has it alone.
const WAITING_MAX: usize = 64;
/// Before and behind all entries: '0' follows '/'.
const ENTRIES: [&str; 2] = ["entry/", "entry0"];
/// Asked again and again while a backup is made, and nothing is changed by it.
const QUIET: [&str; 3] = ["admin_copy", "admin_piece", "admin_blob"];

/// One change that was asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    /// When, in milliseconds since the Unix epoch.
    time_ms: u64,
    /// The route's name without what all have in common.
    action: String,
    /// Which node it is about.
    node: Option<u16>,
    /// What was answered, if anybody waited for it.
    status: Option<u16>,
}
impl Row for Entry {}

/// Where changes are noted.
pub(crate) struct Audit {
    entities: Entities,
    waiting: mpsc::Sender<Asked>,
}

impl Audit {
    /// The log, and what is to run beside it.
    pub(crate) fn new(entities: Entities) -> (Self, impl Future<Output = ()> + Send) {
        let (waiting, mut asked) = mpsc::channel::<Asked>(WAITING_MAX);
        let writer = entities.clone();
        let write = async move {
            while let Some(asked) = asked.recv().await {
                let note = |rows: &mut Rows<'_>| note(rows, &asked);
                let written = writer.change(&place(), writer.once(), deadline(), note).await;
                if let Err(error) = written {
                    tracing::warn!(action = asked.route, %error, "a change is missing in the audit log");
                }
            }
        };
        (Self { entities, waiting }, write)
    }

    /// Notes what was asked and answered.
    pub(crate) fn hear(&self, asked: Asked) {
        // Who has no token is no operator.
        let is_operators = !matches!(asked.status, Some(401 | 429));
        if is_operators
            && !QUIET.contains(&asked.route)
            && let Err(error) = self.waiting.try_send(asked)
        {
            tracing::warn!(%error, "a change is missing in the audit log");
        }
    }

    /// The last ones first.
    pub(crate) async fn list(&self, _: &mut Call) -> Result<Answer, Problem> {
        let entries = self.entities.read(&place(), deadline(), entries).await?;
        let entry = |(_, entry): &(Bytes, Entry)| {
            let Entry { time_ms, action, node, status } = entry;
            json!({ "time": time_ms / 1000, "action": action, "node": node, "status": status })
        };
        let entries: Vec<_> = entries.iter().rev().map(entry).collect();
        Ok(answer_json(StatusCode::OK, &json!({ "entries": entries })))
    }
}

fn place() -> EntityId {
    EntityId::new(AUDIT, "operators").expect("a word is a key")
}

fn entries(rows: &mut Rows<'_>) -> Result<Vec<(Bytes, Entry)>, Stop> {
    rows.scan(ENTRIES[0], ENTRIES[1], usize::MAX)
}

fn note(rows: &mut Rows<'_>, asked: &Asked) -> Result<(), Stop> {
    let known = entries(rows)?;
    for (key, _) in known.iter().rev().skip(ENTRIES_MAX - 1) {
        rows.delete(key);
    }
    let last = known.last().and_then(|(key, _)| number(key)).unwrap_or_default();
    let entry = Entry {
        time_ms: rows.wall_clock()?,
        action: asked.route.trim_start_matches("admin_").to_owned(),
        node: asked.node,
        status: asked.status,
    };
    rows.put(format!("{}{:016x}", ENTRIES[0], last + 1), &entry);
    Ok(())
}

fn number(key: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(key.strip_prefix(ENTRIES[0].as_bytes())?).ok()?;
    u64::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::entities::OnMap;

    use super::*;

    #[test]
    fn the_last_changes_are_kept_in_their_order() {
        let mut entity = OnMap::new(place());
        for status in (0..520).map(Some) {
            let asked = Asked { route: "admin_drain", node: Some(2), status };
            entity.change(|rows| note(rows, &asked)).unwrap();
        }
        let kept: Vec<_> = entity.change(entries).unwrap().0;
        assert_eq!(kept.len(), ENTRIES_MAX);
        let statuses = kept.iter().map(|(_, entry)| entry.status);
        assert!(statuses.eq((20..520).map(Some)));
        assert_eq!(kept[0].1.action, "drain");
    }
}
