//! Limits the `devices` notices of each recipient.
//!
//! Blocks do not apply to notices, and a stranger can put a device on its own list and then change
//! that list without end. A notice has no content, so all notices beyond the limit are merged into
//! one that is sent later. No change goes unreported.

use std::time::Duration;

use heliograph_cluster_api::{
    entities::{
        EntityHandler, EntityId, EntityKind, EntityMessage, HandlerError, Row, RowPolicy,
        Transaction,
    },
    gcra::Gcra,
    model::DeviceId,
};
use serde::{Deserialize, Serialize};

use crate::notices::{Notice, send_notice};

/// Entity kind of a device's limit. The entity key is the device id.
const NOTICE_LIMIT_KIND: EntityKind = EntityKind(54);
/// Number of notices that a device may get at once, which is far more than a user causes by hand.
const BURST: u64 = 256;
/// Rate limit of a device's notices. In the 30 days until a notice expires, it allows about 1,000,
/// which is 10% of a mailbox.
const NOTICE_RATE: Gcra = Gcra::new(1, Duration::from_secs(60 * 60), BURST);

/// The state of a device's limit. It is deleted when the full burst is available again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct NoticeLimit {
    /// The state of [`NOTICE_RATE`].
    due_ms: u64,
    /// The sender of the notice that waits for the limit.
    deferred: Option<DeviceId>,
}
impl Row for NoticeLimit {
    const POLICY: RowPolicy = RowPolicy::ClientWithTimer;
}

/// A message to a device's limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum LimitMessage {
    /// This device has changed a list that contains the recipient.
    Changed(DeviceId),
    /// The deferred notice can be sent, or the row can be deleted.
    Due,
}
impl Row for LimitMessage {
    const POLICY: RowPolicy = RowPolicy::Message;
}

/// Tells `recipient` that `sender` has changed its device list, as soon as the limit allows it.
pub(super) fn request_notice(txn: &mut Transaction<'_>, recipient: &DeviceId, sender: &DeviceId) {
    let limit = EntityId::for_device(NOTICE_LIMIT_KIND, recipient);
    txn.send_to_entity(&limit, &LimitMessage::Changed(sender.clone()));
}

/// Handler that sends or defers a device's `devices` notices.
pub(crate) struct NoticeLimitHandler;

impl EntityHandler for NoticeLimitHandler {
    fn kind(&self) -> EntityKind {
        NOTICE_LIMIT_KIND
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        let NoticeLimit { due_ms, deferred } = txn.get("")?.unwrap_or_default();
        let now_ms = txn.shard_time()?;
        let sender = match message.decode()? {
            LimitMessage::Changed(sender) => Some(sender),
            LimitMessage::Due => deferred,
        };
        let Some(sender) = sender else {
            // A notice may have been sent between the firing of the timer and this call.
            match due_ms.saturating_sub(now_ms) {
                0 => txn.delete(""),
                left_ms => txn.set_timer("due", Duration::from_millis(left_ms), &LimitMessage::Due),
            }
            return Ok(());
        };
        let (limit, delay_ms) = match NOTICE_RATE.acquire_stored(due_ms, now_ms) {
            Ok(due_ms) => {
                let recipient = DeviceId::new(txn.entity().key.as_str())?;
                send_notice(txn, &recipient, &sender, &Notice::Devices);
                (NoticeLimit { due_ms, deferred: None }, due_ms - now_ms)
            }
            Err(wait_ms) => (NoticeLimit { due_ms, deferred: Some(sender) }, wait_ms),
        };
        txn.put("", &limit);
        txn.set_timer("due", Duration::from_millis(delay_ms), &LimitMessage::Due);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::entities::encode;
    use heliograph_testkit::TestEntity;

    use super::*;

    /// Returns the number of notices that the message causes, and the delay of the timer.
    fn deliver(entity: &mut TestEntity, message: &LimitMessage) -> (usize, Option<u64>) {
        let ((), change) = entity
            .transact(|txn| {
                let message = EntityMessage::new(txn.entity().clone(), encode(message));
                message.handle(&NoticeLimitHandler, txn)
            })
            .unwrap();
        let schedule = change.timers.first().and_then(|timer| timer.schedule.as_ref());
        (change.outbox.len(), schedule.map(|(delay_ms, _)| *delay_ms))
    }

    #[test]
    fn flood_of_notices_is_merged_into_one_later_notice() {
        let mut entity = TestEntity::new(EntityId::new(NOTICE_LIMIT_KIND, "bob").unwrap());
        let changed = |number| LimitMessage::Changed(DeviceId::new(&format!("m{number}")).unwrap());
        let results: Vec<_> =
            (0..BURST + 50).map(|number| deliver(&mut entity, &changed(number))).collect();
        assert_eq!(results.iter().map(|(notices, _)| *notices as u64).sum::<u64>(), BURST);

        entity.now_ms += results.last().unwrap().1.unwrap();
        let (notices, delay_ms) = deliver(&mut entity, &LimitMessage::Due);
        assert_eq!(notices, 1);
        assert_eq!(deliver(&mut entity, &LimitMessage::Due), (0, delay_ms));
        assert!(!entity.is_empty(), "an early timer should not reset the limit");
        entity.now_ms += delay_ms.unwrap();
        assert_eq!(deliver(&mut entity, &LimitMessage::Due), (0, None));
        assert!(entity.is_empty());
    }
}
