//! Records which messages the simulated clients sent, received and acknowledged, and checks these
//! records against the relay's delivery guarantees.

use std::collections::{BTreeMap, BTreeSet};

use heliograph_cluster_api::model::Priority;

/// The position of a message in its mailbox: its priority and its sequence number.
pub(crate) type QueuePosition = (Priority, u64);

/// The sends, deliveries and acknowledgments that the simulated clients observed for one mailbox.
#[derive(Debug, Default, Hash)]
pub(crate) struct MailboxHistory {
    /// The priority and sequence number of each accepted message, by message id.
    accepted: BTreeMap<String, QueuePosition>,
    /// The ids of all messages that a sender tried to send.
    attempted: BTreeSet<String>,
    /// The id and mailbox position of each delivered message, in order of delivery. Repeated
    /// deliveries of a message are not listed.
    delivered: Vec<(String, QueuePosition)>,
    seen: BTreeSet<String>,
    /// The ids of messages whose acknowledgement the relay confirmed.
    acknowledged: BTreeSet<String>,
}

/// Records the sends, deliveries and acknowledgments of all mailboxes, and checks them against the
/// relay's delivery guarantees.
#[derive(Debug, Default, Hash)]
pub(crate) struct DeliveryChecker {
    mailboxes: BTreeMap<usize, MailboxHistory>,
}

impl DeliveryChecker {
    /// Records that the relay accepted a message.
    pub(crate) fn record_accepted(&mut self, mailbox: usize, id: &str, position: QueuePosition) {
        let mailbox = self.mailboxes.entry(mailbox).or_default();
        let previous = mailbox.accepted.insert(id.to_owned(), position);
        assert!(
            previous.is_none_or(|previous| previous == position),
            "{id} was accepted as {previous:?} and as {position:?}"
        );
    }

    /// Records that a sender tried to send a message. The sender may never learn whether the
    /// message was accepted.
    pub(crate) fn record_attempt(&mut self, mailbox: usize, id: &str) {
        self.mailboxes.entry(mailbox).or_default().attempted.insert(id.to_owned());
    }

    /// Records that a message reached its recipient.
    pub(crate) fn record_delivered(&mut self, mailbox: usize, id: &str, position: QueuePosition) {
        let mailbox = self.mailboxes.entry(mailbox).or_default();
        assert!(
            !mailbox.acknowledged.contains(id),
            "{id} was delivered after its acknowledgement was confirmed"
        );
        if mailbox.seen.insert(id.to_owned()) {
            mailbox.delivered.push((id.to_owned(), position));
        }
    }

    /// Records that the relay confirmed an acknowledgement.
    pub(crate) fn record_acknowledged(&mut self, mailbox: usize, id: &str) {
        self.mailboxes.entry(mailbox).or_default().acknowledged.insert(id.to_owned());
    }

    /// Returns the number of messages that the relay has accepted but has not yet delivered to
    /// their recipients.
    pub(crate) fn outstanding(&self) -> usize {
        self.mailboxes.keys().map(|mailbox| self.outstanding_in(*mailbox)).sum()
    }

    /// Like [`Self::outstanding`], for one mailbox.
    pub(crate) fn outstanding_in(&self, mailbox: usize) -> usize {
        let Some(mailbox) = self.mailboxes.get(&mailbox) else { return 0 };
        mailbox.accepted.keys().filter(|id| !mailbox.seen.contains(*id)).count()
    }

    /// Returns the number of accepted messages whose id matches `is_selected`.
    pub(crate) fn accepted_count(&self, is_selected: impl Fn(&str) -> bool) -> usize {
        let accepted = self.mailboxes.values().flat_map(|mailbox| mailbox.accepted.keys());
        accepted.filter(|id| is_selected(id)).count()
    }

    /// Checks the delivery guarantees for all mailboxes.
    ///
    /// # Errors
    /// Returns a description of the first violation.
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
                return Err(format!("{id} was delivered but never sent"));
            }
            if self.accepted.get(id).is_some_and(|accepted| accepted != position) {
                return Err(format!(
                    "{id} was delivered at {position:?} but accepted at a different position"
                ));
            }
            if let Some(other) = positions.insert(*position, id) {
                return Err(format!("position {position:?} was used for both {other} and {id}"));
            }
            let highest = highest.entry(position.0).or_default();
            if *highest > position.1 {
                return Err(format!(
                    "{id} ({position:?}) was delivered after sequence number {highest}"
                ));
            }
            *highest = position.1;
        }
        for (priority, highest) in highest {
            let missing = (1..=highest).find(|seq| !positions.contains_key(&(priority, *seq)));
            if let Some(missing) = missing {
                return Err(format!(
                    "sequence number {missing} of priority {priority:?} was never delivered"
                ));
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
        assert!(
            checker(&accepted, &[("a", 1)]).check().is_err(),
            "a lost message should be detected"
        );
        assert!(
            checker(&accepted, &[("b", 2), ("a", 1)]).check().is_err(),
            "reordered messages should be detected"
        );
        assert!(
            checker(&accepted[..1], &[("a", 1), ("b", 2)]).check().is_err(),
            "a message that was never sent should be detected"
        );
        assert!(
            checker(&accepted, &[("a", 1), ("b", 1)]).check().is_err(),
            "a reused sequence number should be detected"
        );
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
