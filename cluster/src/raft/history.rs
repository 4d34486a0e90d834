//! A compact summary of the entries that a replica has applied.
//!
//! Raft assumes that a committed entry is never lost, so it never compares committed entries. A
//! disk rollback breaks that assumption. Two replicas can then apply different entries at the same
//! index, and even in the same term. Comparing histories reveals this, also after the logs have
//! been purged.

use heliograph_storage::Position;
use serde::{Deserialize, Serialize};

/// Maximum number of terms in a history. A rolling restart uses about three terms, and 32 terms
/// take at most 1.4 KB of the 4 KB that a vote record holds.
const TERMS_MAX: usize = 32;

/// Consecutive applied entries of one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Span {
    term: u64,
    first: u64,
    last: u64,
    /// Index and hash of the first entry with commands. This tells apart two leaders that were
    /// elected for the same term.
    sample: Option<(u64, u32)>,
}

/// The most recent terms that a replica has applied entries of, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct History(Vec<Span>);

impl History {
    /// Returns the position of the last applied entry.
    pub(crate) fn last(&self) -> Option<Position> {
        self.0.last().map(|span| Position { term: span.term, index: span.last })
    }

    /// Records that the log is applied up to `position`. Ignores positions that are replayed.
    ///
    /// Returns `true` if the history gained a term or a sample.
    pub(super) fn record(&mut self, position: Position, commands: Option<&[u8]>) -> bool {
        let Position { term, index } = position;
        if self.last().is_some_and(|last| index <= last.index) {
            return false;
        }
        let sample = || commands.map(|commands| (index, hash(commands)));
        if let Some(span) = self.0.last_mut().filter(|span| span.term == term) {
            span.last = index;
            let gains_sample = span.sample.is_none() && commands.is_some();
            span.sample = span.sample.or_else(sample);
            return gains_sample;
        }
        if self.0.len() >= TERMS_MAX {
            self.0.remove(0);
        }
        self.0.push(Span { term, first: index, last: index, sample: sample() });
        true
    }

    /// Returns whether no single log can contain both histories.
    pub(crate) fn conflicts_with(&self, other: &Self) -> bool {
        self.0.iter().any(|own| other.0.iter().any(|theirs| own.conflicts_with(theirs)))
    }
}

impl Span {
    fn conflicts_with(&self, other: &Self) -> bool {
        match self.term.cmp(&other.term) {
            // In one log, all entries of an earlier term precede those of a later term.
            std::cmp::Ordering::Less => self.last >= other.first,
            std::cmp::Ordering::Greater => other.last >= self.first,
            std::cmp::Ordering::Equal => {
                let samples = self.sample.zip(other.sample);
                samples.is_some_and(|(own, theirs)| own.0 == theirs.0 && own.1 != theirs.1)
            }
        }
    }
}

fn hash(commands: &[u8]) -> u32 {
    let hash = blake3::hash(commands);
    u32::from_be_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

#[cfg(test)]
impl History {
    /// Builds a history from the term and commands of each entry, starting at index 1. An empty
    /// string stands for a blank entry.
    pub(crate) fn of(entries: &[(u64, &str)]) -> Self {
        let mut history = Self::default();
        for (index, &(term, commands)) in (1..).zip(entries) {
            let commands = Some(commands.as_bytes()).filter(|commands| !commands.is_empty());
            history.record(Position { term, index }, commands);
        }
        history
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conflict(one: &History, other: &History) -> bool {
        assert_eq!(one.conflicts_with(other), other.conflicts_with(one));
        one.conflicts_with(other)
    }

    #[test]
    fn prefixes_of_one_log_do_not_conflict() {
        let log = [(1, ""), (1, "a"), (1, "b"), (3, ""), (4, ""), (4, "c")];
        for length in 0..=log.len() {
            assert!(!conflict(&History::of(&log), &History::of(&log[..length])));
        }
    }

    #[test]
    fn different_terms_at_one_index_conflict() {
        let lost = History::of(&[(1, ""), (1, "a"), (1, "b")]);
        assert!(conflict(&lost, &History::of(&[(1, ""), (1, "a"), (2, "")])));
    }

    #[test]
    fn two_leaders_of_one_term_conflict() {
        let lost = History::of(&[(1, ""), (2, ""), (2, "a"), (2, "b")]);
        assert!(conflict(&lost, &History::of(&[(1, ""), (2, ""), (2, "c")])));
    }

    #[test]
    fn replica_seeded_by_a_snapshot_conflicts_only_with_another_log() {
        let mut seeded = History::default();
        seeded.record(Position { term: 1, index: 3 }, None);
        seeded.record(Position { term: 1, index: 4 }, Some(b"c"));
        assert!(!conflict(&seeded, &History::of(&[(1, ""), (1, "a"), (1, "b"), (1, "c")])));
        assert!(conflict(&seeded, &History::of(&[(1, ""), (2, "")])));
    }

    #[test]
    fn replayed_entries_change_nothing() {
        let mut history = History::of(&[(1, ""), (2, ""), (2, "a")]);
        let before = history.clone();
        assert!(!history.record(Position { term: 1, index: 1 }, None));
        assert_eq!(history, before);
    }

    #[test]
    fn longest_history_fits_a_vote_record() {
        let mut history = History::default();
        for number in u64::MAX - 100..u64::MAX {
            history.record(Position { term: number, index: number }, Some(b"a"));
        }
        let bytes = rmp_serde::to_vec(&history).unwrap().len();
        assert!(bytes < heliograph_storage::VOTE_BYTES_MAX / 2, "{bytes}");
    }
}
