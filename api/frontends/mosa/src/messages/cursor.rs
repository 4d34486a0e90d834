//! Mailbox cursor that lets a device resume a Server-Sent Events stream or a long poll.

use heliograph_cluster_api::model::{PRIORITY_COUNT, Priority};

/// A device's read position in its mailbox. Server-Sent Events use its text form as the
/// `Last-Event-ID`.
///
/// For each priority, from lowest to highest, the cursor holds the sequence number of the last
/// message received. It also holds the time at which the cluster accepted the newest of those
/// messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cursor {
    last_seqs: [u64; PRIORITY_COUNT],
    latest_accepted_ms: u64,
}

impl Cursor {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let numbers: Option<Vec<u64>> = text.split('.').map(|number| number.parse().ok()).collect();
        let (latest_accepted_ms, last_seqs) = numbers.as_ref()?.split_first()?;
        Some(Self {
            last_seqs: last_seqs.try_into().ok()?,
            latest_accepted_ms: *latest_accepted_ms,
        })
    }

    /// Returns the position of the last message that the device received at the given priority.
    pub(crate) fn position(self, priority: Priority) -> (Priority, u64) {
        (priority, self.last_seqs[usize::from(priority.level())])
    }

    pub(crate) fn encode(self) -> String {
        let last_seqs = self.last_seqs.map(|number| number.to_string()).join(".");
        format!("{}.{last_seqs}", self.latest_accepted_ms)
    }

    /// Advances the cursor past a message. Returns `true` if the message is new to the device.
    ///
    /// Sequence numbers can repeat after a restore from backup. A message therefore also counts as
    /// new if the cluster accepted it later than all messages received so far.
    pub(crate) fn advance(&mut self, priority: Priority, seq: u64, accepted_ms: u64) -> bool {
        let last_seq = &mut self.last_seqs[usize::from(priority.level())];
        let is_new = seq > *last_seq || accepted_ms > self.latest_accepted_ms;
        if is_new {
            *last_seq = seq;
            self.latest_accepted_ms = self.latest_accepted_ms.max(accepted_ms);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_tracks_each_priority_separately() {
        let mut cursor = Cursor::parse("50.1.20.0.3").unwrap();
        assert!(
            !cursor.advance(Priority::Normal, 20, 40) && cursor.advance(Priority::Normal, 21, 40)
        );
        assert!(cursor.advance(Priority::High, 1, 60) && !cursor.advance(Priority::Urgent, 2, 60));
        assert_eq!(cursor.encode(), "60.1.21.1.3");
        assert!(
            cursor.advance(Priority::Normal, 5, 61),
            "a message accepted later should count as new even if its sequence number repeats, \
             as after a restore from backup"
        );
        assert_eq!(cursor.encode(), "61.1.5.1.3");
        for invalid in ["", "1.2.3.4", "1.2.3.4.5.6", "a.b.c.d.e", "-1.0.0.0.0"] {
            assert_eq!(Cursor::parse(invalid), None, "{invalid}");
        }
    }
}
