//! A shard's rows as they are: what is written, and what waits for it.

use std::collections::BTreeMap;

use bytes::Bytes;
use heliograph_storage::{Error, RowsRead};

use super::{
    layout::{self, MailboxRows},
    mailboxes::Mailboxes,
};

/// See the module. Made by [`ShardMachine::over`](super::ShardMachine::over).
#[derive(Debug)]
pub struct CurrentRows<'a, R: ?Sized> {
    written: &'a R,
    mailboxes: &'a Mailboxes,
}

impl<'a, R: RowsRead + ?Sized> CurrentRows<'a, R> {
    pub(super) fn new(written: &'a R, mailboxes: &'a Mailboxes) -> Self {
        Self { written, mailboxes }
    }
}

impl<R: RowsRead + ?Sized> RowsRead for CurrentRows<'_, R> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.mailboxes.unwritten(key).map_or_else(|| self.written.get(key), |value| Ok(Some(value)))
    }

    /// A range that is not of one mailbox's messages may cost a look at all that waits: it is for those
    /// who read all.
    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let mut rows = self.written.scan(from, to, limit)?;
        match layout::mailbox_rows(from, to) {
            MailboxRows::None => Ok(rows),
            MailboxRows::MessagesOf(mailbox) => {
                // A message waits or is written, never both.
                rows.extend(self.mailboxes.unwritten_messages(&mailbox, from, to).take(limit));
                // Quick for two runs that are sorted, as these are.
                rows.sort_by(|one, other| one.0.cmp(&other.0));
                rows.truncate(limit);
                Ok(rows)
            }
            MailboxRows::IdsOf(mailbox) => {
                rows.extend(self.mailboxes.unwritten_ids(&mailbox, from, to));
                rows.sort_by(|one, other| one.0.cmp(&other.0));
                rows.truncate(limit);
                Ok(rows)
            }
            MailboxRows::Mailboxes => {
                let mut rows: BTreeMap<_, _> = rows.into_iter().collect();
                rows.extend(self.mailboxes.unwritten_mailboxes(from, to));
                Ok(rows.into_iter().take(limit).collect())
            }
            MailboxRows::Any => {
                let mut rows: BTreeMap<_, _> = rows.into_iter().collect();
                rows.extend(self.mailboxes.unwritten_mailboxes(from, to));
                let waiting = self.mailboxes.all_unwritten_messages();
                let in_range = waiting.filter(|(key, _)| from <= &key[..] && &key[..] < to);
                rows.extend(in_range);
                Ok(rows.into_iter().take(limit).collect())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use heliograph_storage::{MemoryRows, RowsWrite};

    use super::*;
    use crate::{
        machine::fresh::FreshMessage,
        model::{MailboxKey, Priority},
    };

    fn key(number: u8) -> MailboxKey {
        MailboxKey([number; 16])
    }

    /// Accepts a message of any priority.
    fn accept(mailboxes: &mut Mailboxes, rows: &MemoryRows, number: u8, seq: u64) {
        let priority = Priority::ALL[seq as usize % 4];
        let value = Bytes::copy_from_slice(&[number, seq as u8]);
        let (expires_ms, blob) = (90 - seq, None);
        let message = FreshMessage {
            priority,
            seq,
            expires_ms,
            fingerprint: 0,
            value,
            blob,
            sender: 0,
            location: 0,
        };
        mailboxes.add(rows, &key(number), message).unwrap();
    }

    /// Mailboxes 1 to 9, the odd ones written with fewer messages.
    fn mailboxes() -> (MemoryRows, Mailboxes) {
        let (mut rows, mut mailboxes) = (MemoryRows::default(), Mailboxes::default());
        for number in (1..10).step_by(2) {
            (0..6).for_each(|seq| accept(&mut mailboxes, &rows, number, 2 * seq));
        }
        mailboxes.flush(&mut rows);
        for number in 1..10 {
            (0..6).for_each(|seq| accept(&mut mailboxes, &rows, number, 2 * seq + 1));
        }
        (rows, mailboxes)
    }

    #[test]
    fn a_reader_sees_what_it_would_after_a_flush() {
        let (written, mut mailboxes) = mailboxes();
        let mut flushed = written.clone();
        let current = CurrentRows::new(&written, &mailboxes);
        let message = |number, priority, seq| layout::message(&key(number), priority, seq);
        let ends = [
            &b""[..],
            &message(2, Priority::Urgent, 0),
            &message(3, Priority::High, 4),
            &message(3, Priority::Normal, 9),
            &layout::messages_end(&key(3)),
            &layout::mailbox(&key(6)),
            &layout::ids(&key(4), 0).0,
            &layout::ids(&key(4), 0).1,
            &layout::expiry_from(0),
            &layout::expiry_from(85),
            &layout::expiry_end(),
            &[0xff; 20],
        ];
        let mut seen = Vec::new();
        for from in ends {
            for to in ends {
                for limit in [0, 1, 3, 100] {
                    seen.push(((from, to, limit), current.scan(from, to, limit).unwrap()));
                }
            }
        }
        let all = current.scan(b"", &[0xff; 20], usize::MAX).unwrap();
        for (key, value) in &all {
            assert_eq!(current.get(key).unwrap().as_ref(), Some(value));
        }
        mailboxes.flush(&mut flushed);
        for ((from, to, limit), seen) in seen {
            assert_eq!(seen, flushed.scan(from, to, limit).unwrap(), "{from:?} {to:?} {limit}");
        }
        assert_eq!(all, flushed.scan(b"", &[0xff; 20], usize::MAX).unwrap());
        assert_eq!(all.len(), 9 + 3 * (5 * 6 + 9 * 6));
    }

    #[test]
    fn other_rows_are_those_that_are_written() {
        let (mut written, mailboxes) = mailboxes();
        let gaps = layout::gaps(&key(1), Priority::Low);
        written.put(&gaps, Bytes::from_static(b"gaps"));
        let current = CurrentRows::new(&written, &mailboxes);
        assert_eq!(current.get(&gaps).unwrap().as_deref(), Some(&b"gaps"[..]));
        assert_eq!(current.scan(&gaps, &[&gaps[..], &[0]].concat(), 9).unwrap().len(), 1);
    }
}
