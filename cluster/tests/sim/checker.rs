//! What clients were promised and what they got: the checker's input. Pure.

use std::collections::{BTreeMap, BTreeSet};

use heliograph_cluster_api::model::Priority;

/// A message as the ledger names it: who it is for, and its number there.
pub(crate) type QueuePosition = (Priority, u64);

/// What happened to one mailbox.
#[derive(Debug, Default, Hash)]
pub(crate) struct MailboxHistory {
    /// Accepted messages: id → number.
    accepted: BTreeMap<String, QueuePosition>,
    /// Messages whose outcome the sender never learned.
    attempted: BTreeSet<String>,
    /// First deliveries, in order.
    delivered: Vec<(String, QueuePosition)>,
    seen: BTreeSet<String>,
    /// Messages whose acknowledgement was answered.
    acknowledged: BTreeSet<String>,
}

/// All mailboxes.
#[derive(Debug, Default, Hash)]
pub(crate) struct DeliveryChecker {
    mailboxes: BTreeMap<usize, MailboxHistory>,
    /// Whether contents that are too large for a row may be refused for good: while some nodes are older.
    pub(crate) may_reject_large: bool,
}

impl DeliveryChecker {
    /// The relay said "accepted".
    pub(crate) fn record_accepted(&mut self, mailbox: usize, id: &str, position: QueuePosition) {
        let mailbox = self.mailboxes.entry(mailbox).or_default();
        let previous = mailbox.accepted.insert(id.to_owned(), position);
        assert!(
            previous.is_none_or(|previous| previous == position),
            "{id} was accepted as {previous:?} and as {position:?}"
        );
    }

    /// The sender gave up without an answer.
    pub(crate) fn record_attempt(&mut self, mailbox: usize, id: &str) {
        self.mailboxes.entry(mailbox).or_default().attempted.insert(id.to_owned());
    }

    /// A message reached its recipient.
    pub(crate) fn record_delivered(&mut self, mailbox: usize, id: &str, position: QueuePosition) {
        let mailbox = self.mailboxes.entry(mailbox).or_default();
        assert!(
            !mailbox.acknowledged.contains(id),
            "{id} was delivered after its acknowledgement was answered"
        );
        if mailbox.seen.insert(id.to_owned()) {
            mailbox.delivered.push((id.to_owned(), position));
        }
    }

    /// The relay answered the acknowledgement.
    pub(crate) fn record_acknowledged(&mut self, mailbox: usize, id: &str) {
        self.mailboxes.entry(mailbox).or_default().acknowledged.insert(id.to_owned());
    }

    /// Accepted messages that did not reach their recipient yet.
    pub(crate) fn outstanding(&self) -> usize {
        let missing = |mailbox: &MailboxHistory| {
            mailbox.accepted.keys().filter(|id| !mailbox.seen.contains(*id)).count()
        };
        self.mailboxes.values().map(missing).sum()
    }

    /// How many messages of a kind were accepted.
    pub(crate) fn accepted_count(&self, is_selected: impl Fn(&str) -> bool) -> usize {
        let accepted = self.mailboxes.values().flat_map(|mailbox| mailbox.accepted.keys());
        accepted.filter(|id| is_selected(id)).count()
    }

    /// Checks the promises.
    ///
    /// # Errors
    /// Names the first one broken.
    pub(crate) fn check(&self) -> Result<(), String> {
        self.mailboxes.iter().try_for_each(|(name, mailbox)| {
            mailbox.check().map_err(|violation| format!("mailbox {name}: {violation}"))
        })
    }
}

impl MailboxHistory {
    fn check(&self) -> Result<(), String> {
        for (id, position) in &self.accepted {
            if !self.seen.contains(id) {
                return Err(format!(
                    "{id} was accepted as {position:?} and never delivered; last deliveries: {:?}",
                    &self.delivered[self.delivered.len().saturating_sub(5)..]
                ));
            }
        }
        let mut highest: BTreeMap<Priority, u64> = BTreeMap::new();
        let mut positions: BTreeMap<QueuePosition, &str> = BTreeMap::new();
        for (id, position) in &self.delivered {
            if !self.accepted.contains_key(id) && !self.attempted.contains(id) {
                return Err(format!("{id} was delivered and never sent"));
            }
            if self.accepted.get(id).is_some_and(|accepted| accepted != position) {
                return Err(format!("{id} was accepted under another number than {position:?}"));
            }
            if let Some(other) = positions.insert(*position, id) {
                return Err(format!("{position:?} is both {other} and {id}"));
            }
            let highest = highest.entry(position.0).or_default();
            if *highest > position.1 {
                return Err(format!("{id} ({position:?}) came after number {highest}"));
            }
            *highest = position.1;
        }
        for (priority, highest) in highest {
            let missing = (1..=highest).find(|seq| !positions.contains_key(&(priority, *seq)));
            if let Some(missing) = missing {
                return Err(format!("number {missing} of {priority:?} never came"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NORMAL: Priority = Priority::Normal;

    fn checker(accepted: &[(&str, u64)], delivered: &[(&str, u64)]) -> DeliveryChecker {
        let mut checker = DeliveryChecker::default();
        for (id, seq) in accepted {
            checker.record_accepted(0, id, (NORMAL, *seq));
        }
        for (id, seq) in delivered {
            checker.record_delivered(0, id, (NORMAL, *seq));
        }
        checker
    }

    #[test]
    fn valid_history_passes() {
        let both = [("a", 1), ("b", 2)];
        assert_eq!(checker(&both, &both).check(), Ok(()));
        assert_eq!(checker(&both, &[("a", 1), ("a", 1), ("b", 2)]).check(), Ok(()));
    }

    #[test]
    fn invalid_histories_are_rejected() {
        let accepted = [("a", 1), ("b", 2)];
        assert!(checker(&accepted, &[("a", 1)]).check().is_err(), "lost");
        assert!(checker(&accepted, &[("b", 2), ("a", 1)]).check().is_err(), "reordered");
        assert!(checker(&accepted[..1], &[("a", 1), ("b", 2)]).check().is_err(), "unexpected");
        assert!(checker(&accepted, &[("a", 1), ("b", 1)]).check().is_err(), "one number twice");
        assert!(checker(&[("b", 2)], &[("b", 2)]).check().is_err(), "gap");
    }

    #[test]
    #[should_panic(expected = "after its acknowledgement")]
    fn delivery_after_acknowledgement_is_rejected() {
        let mut checker = checker(&[("a", 1)], &[("a", 1)]);
        checker.record_acknowledged(0, "a");
        checker.record_delivered(0, "a", (NORMAL, 1));
    }
}
