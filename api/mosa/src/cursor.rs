//! From where a device goes on, by Server-Sent Events or by long poll.

use heliograph_contracts::model::{PRIORITIES, Priority};

/// How far a device is: the last number that it got in each priority, the lowest first, and when the newest message of
/// all was accepted. As text what `Last-Event-ID` says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cursor {
    last: [u64; PRIORITIES],
    newest_ms: u64,
}

impl Cursor {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let numbers: Option<Vec<u64>> = text.split('.').map(|number| number.parse().ok()).collect();
        let (newest_ms, last) = numbers.as_ref()?.split_first()?;
        Some(Self { last: last.try_into().ok()?, newest_ms: *newest_ms })
    }

    /// The last place that the device got in a priority.
    pub(crate) fn place(self, priority: Priority) -> (Priority, u64) {
        (priority, self.last[usize::from(priority.level())])
    }

    pub(crate) fn text(self) -> String {
        let last = self.last.map(|number| number.to_string()).join(".");
        format!("{}.{last}", self.newest_ms)
    }

    /// Takes a message in; answers whether it is new. Numbers begin anew where a cluster was made of a backup: what
    /// was accepted since then is new.
    pub(crate) fn take(&mut self, priority: Priority, seq: u64, accepted_ms: u64) -> bool {
        let last = &mut self.last[usize::from(priority.level())];
        let is_new = seq > *last || accepted_ms > self.newest_ms;
        if is_new {
            *last = seq;
            self.newest_ms = self.newest_ms.max(accepted_ms);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_counts_each_priority_for_itself() {
        let mut cursor = Cursor::parse("50.1.20.0.3").unwrap();
        assert!(!cursor.take(Priority::Normal, 20, 40) && cursor.take(Priority::Normal, 21, 40));
        assert!(cursor.take(Priority::High, 1, 60) && !cursor.take(Priority::Urgent, 2, 60));
        assert_eq!(cursor.text(), "60.1.21.1.3");
        assert!(cursor.take(Priority::Normal, 5, 61), "the cluster was made of a backup");
        assert_eq!(cursor.text(), "61.1.5.1.3");
        for none in ["", "1.2.3.4", "1.2.3.4.5.6", "a.b.c.d.e", "-1.0.0.0.0"] {
            assert_eq!(Cursor::parse(none), None, "{none}");
        }
    }
}
