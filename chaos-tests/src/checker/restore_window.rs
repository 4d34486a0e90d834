//! Adjusts the history of a test run in which the cluster was restored from a backup. A restore may
//! lose writes that were confirmed after the backup started, so the checks must not expect those
//! writes.

use std::borrow::Cow;

use crate::history::{Fault, History, Operation, Phase};

/// Returns the history, with the outcome changed to unknown for every write that a restore may have
/// lost. These are the writes between the start of a backup and the restore from that backup.
pub(super) fn mark_indeterminate(history: &History) -> Cow<'_, History> {
    let (mut backup_start, mut windows) = (None, Vec::new());
    for (index, event) in history.events.iter().enumerate() {
        match (&event.operation, event.phase) {
            (Operation::Fault { fault: Fault::Backup, .. }, Phase::Invoke) => {
                backup_start = Some(index)
            }
            (Operation::Fault { fault: Fault::Restore { .. }, .. }, Phase::Ok) => {
                windows.extend(backup_start.map(|backup_start| backup_start..index));
            }
            _ => {}
        }
    }
    if windows.is_empty() {
        return Cow::Borrowed(history);
    }
    let mut history = history.clone();
    for range in windows {
        for event in &mut history.events[range] {
            let is_write = matches!(
                event.operation,
                Operation::Send { .. }
                    | Operation::Acknowledge { .. }
                    | Operation::Register { .. }
                    | Operation::Invite { .. }
                    | Operation::Spend { .. }
            );
            if is_write && event.phase == Phase::Ok {
                event.phase = Phase::Unknown;
            }
        }
    }
    Cow::Owned(history)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::{
        Anomaly,
        safety::{order, total_queue},
        test_histories::{A, HistoryBuilder},
    };

    /// Builds a history with a backup and a restore, and returns the violations that the checkers
    /// find.
    ///
    /// Messages 10 and 11 are sent before the backup. Message 12 is sent between backup and
    /// restore, and message 13 after the restore. `before` lists the messages acknowledged before
    /// the restore. `after` lists the deliveries after the restore, as `(seq, message)`.
    fn anomalies_after_restore(before: &[u64], after: &[(u64, u64)]) -> Vec<Anomaly> {
        let mut builder = HistoryBuilder::default();
        builder
            .read(A, 1)
            .send_ok(A, 1, 10)
            .send_ok(A, 1, 11)
            .fault(Fault::Backup)
            .send_ok(A, 1, 12);
        for (seq, message) in (1..).zip(before) {
            builder.deliver(A, 1, 1, seq, *message);
        }
        builder.ack(A, before).fault(Fault::Restore { nodes: vec![1, 2, 3] });
        builder.send_ok(A, 1, 13).read(A, 2);
        for (seq, message) in after {
            builder.deliver(A, 2, 1, *seq, *message);
        }
        let history = builder.final_read(A, 0).build();
        let history = mark_indeterminate(&history);
        let checks = [total_queue::check(&history), order::check(&history)];
        checks.into_iter().flat_map(|result| result.anomalies).collect()
    }

    #[test]
    fn restore_may_undo_only_writes_after_backup() {
        const NEW_EPOCH: u64 = 1 << 32;
        assert_eq!(anomalies_after_restore(&[], &[(1, 10), (2, 11), (NEW_EPOCH + 3, 13)]), []);
        // After a restore, the checkers must allow a message to be delivered again in two cases. In
        // the first case, the message was acknowledged after the backup. In the second case, its
        // sender sent it again.
        assert_eq!(
            anomalies_after_restore(
                &[10, 11, 12],
                &[(1, 10), (2, 11), (NEW_EPOCH + 3, 12), (NEW_EPOCH + 4, 13)]
            ),
            []
        );
        let lost =
            |message| Anomaly::Lost { mailbox: A, message: crate::history::MessageNumber(message) };
        assert_eq!(anomalies_after_restore(&[10], &[(NEW_EPOCH + 3, 13)]), [lost(11)]);
        assert_eq!(anomalies_after_restore(&[], &[(1, 10), (2, 11)]), [lost(13)]);
        // One restore explains only one jump.
        let (expected, seq) = (NEW_EPOCH + 1, 2 * NEW_EPOCH);
        let deliveries = [(1, 10), (2, 11), (NEW_EPOCH, 12), (seq, 13)];
        let gap = Anomaly::Gap { mailbox: A, priority: 1, expected, seq };
        assert_eq!(anomalies_after_restore(&[], &deliveries), [gap]);
    }
}
