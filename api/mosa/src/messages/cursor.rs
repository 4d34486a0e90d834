//! From where a device goes on, by Server-Sent Events or by long poll.

use heliograph_cluster_api::model::{PRIORITY_COUNT, Priority};

/// How far a device is: the last number that it got in each priority, the lowest first, and when the newest message of
/// all was accepted. As text what `Last-Event-ID` says.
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

    /// The last place that the device got in a priority.
    pub(crate) fn position(self, priority: Priority) -> (Priority, u64) {
        (priority, self.last_seqs[usize::from(priority.level())])
    }

    pub(crate) fn encode(self) -> String {
        let last_seqs = self.last_seqs.map(|number| number.to_string()).join(".");
        format!("{}.{last_seqs}", self.latest_accepted_ms)
    }

    /// Takes a message in; answers whether it is new. Numbers begin anew where a cluster was made of a backup: what
    /// was accepted since then is new.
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
        assert!(cursor.advance(Priority::Normal, 5, 61), "the cluster was made of a backup");
        assert_eq!(cursor.encode(), "61.1.5.1.3");
        for invalid in ["", "1.2.3.4", "1.2.3.4.5.6", "a.b.c.d.e", "-1.0.0.0.0"] {
            assert_eq!(Cursor::parse(invalid), None, "{invalid}");
        }
    }
}
