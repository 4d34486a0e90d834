//! A compact summary of the log entries that a replica has applied.
//!
//! Raft assumes that a committed entry is never lost, so it never compares committed entries. A
//! disk rollback breaks that assumption. Two replicas can then apply different entries at the same
//! index, and even in the same term. Comparing the summaries of two replicas reveals such a
//! difference, even after their logs have been purged.

use heliograph_storage::LogPosition;
use serde::{Deserialize, Serialize};

/// Maximum number of Raft terms in the summary of a replica's applied entries. A rolling restart
/// uses about three terms. The summary is stored with the Raft vote in a 4 KB record, of which 32
/// terms take at most 1.4 KB.
const MAX_TERMS: usize = 32;

/// Consecutive applied entries of one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TermSpan {
    term: u64,
    first: u64,
    last: u64,
    /// The log index and the hash of this term's first non-blank entry. If two leaders were elected
    /// for the same term, the hashes reveal that they wrote different entries.
    sample: Option<(u64, u32)>,
}

/// A summary of the log entries that a replica has applied, with one range of indexes for each
/// recent term, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppliedHistory(Vec<TermSpan>);

impl AppliedHistory {
    /// Returns the position of the last applied entry.
    pub(crate) fn last(&self) -> Option<LogPosition> {
        self.0.last().map(|span| LogPosition { term: span.term, index: span.last })
    }

    /// Adds the applied log entry at `position` to this summary. Ignores an entry that the summary
    /// already includes, as happens when the log is replayed.
    ///
    /// Returns `true` if the entry is the first of its term, or the first of its term that has
    /// commands.
    pub(super) fn record(&mut self, position: LogPosition, commands: Option<&[u8]>) -> bool {
        let LogPosition { term, index } = position;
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
        if self.0.len() >= MAX_TERMS {
            self.0.remove(0);
        }
        self.0.push(TermSpan { term, first: index, last: index, sample: sample() });
        true
    }

    /// Returns the summary of the same log from its start to the entry at `last`.
    pub(super) fn up_to(mut self, last: LogPosition) -> Self {
        self.0.retain(|span| span.first <= last.index);
        if let Some(span) = self.0.last_mut() {
            span.last = span.last.min(last.index);
            span.sample.take_if(|(index, _)| *index > last.index);
        }
        self.record(last, None);
        self
    }

    /// Returns `true` if the two summaries of applied entries contradict each other, so that they
    /// cannot come from the same Raft log.
    pub(crate) fn conflicts_with(&self, other: &Self) -> bool {
        self.0.iter().any(|left| other.0.iter().any(|right| left.conflicts_with(right)))
    }
}

impl TermSpan {
    fn conflicts_with(&self, other: &Self) -> bool {
        match self.term.cmp(&other.term) {
            // In one Raft log, all entries of an earlier term come before all entries of a later
            // term. If the two index ranges break this rule, they come from different logs and
            // therefore conflict.
            std::cmp::Ordering::Less => self.last >= other.first,
            std::cmp::Ordering::Greater => other.last >= self.first,
            std::cmp::Ordering::Equal => {
                let samples = self.sample.zip(other.sample);
                samples.is_some_and(|(left, right)| left.0 == right.0 && left.1 != right.1)
            }
        }
    }
}

fn hash(commands: &[u8]) -> u32 {
    let hash = blake3::hash(commands);
    u32::from_be_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    impl AppliedHistory {
        /// Builds a history from the term and commands of each entry, starting at index 1. An empty
        /// string stands for a blank entry.
        pub(crate) fn from_entries(entries: &[(u64, &str)]) -> Self {
            let mut history = Self::default();
            for (index, &(term, commands)) in (1..).zip(entries) {
                let commands = Some(commands.as_bytes()).filter(|commands| !commands.is_empty());
                history.record(LogPosition { term, index }, commands);
            }
            history
        }
    }

    fn conflicts(history: &AppliedHistory, other: &AppliedHistory) -> bool {
        assert_eq!(history.conflicts_with(other), other.conflicts_with(history));
        history.conflicts_with(other)
    }

    #[test]
    fn prefixes_of_one_log_do_not_conflict() {
        let log = [(1, ""), (1, "a"), (1, "b"), (3, ""), (4, ""), (4, "c")];
        for length in 0..=log.len() {
            assert!(!conflicts(
                &AppliedHistory::from_entries(&log),
                &AppliedHistory::from_entries(&log[..length])
            ));
        }
    }

    #[test]
    fn different_terms_at_same_index_conflict() {
        let lost = AppliedHistory::from_entries(&[(1, ""), (1, "a"), (1, "b")]);
        assert!(conflicts(&lost, &AppliedHistory::from_entries(&[(1, ""), (1, "a"), (2, "")])));
    }

    #[test]
    fn two_leaders_of_same_term_conflict() {
        let lost = AppliedHistory::from_entries(&[(1, ""), (2, ""), (2, "a"), (2, "b")]);
        assert!(conflicts(&lost, &AppliedHistory::from_entries(&[(1, ""), (2, ""), (2, "c")])));
    }

    #[test]
    fn snapshot_seeded_replica_conflicts_only_with_different_log() {
        let mut seeded = AppliedHistory::default();
        seeded.record(LogPosition { term: 1, index: 3 }, None);
        seeded.record(LogPosition { term: 1, index: 4 }, Some(b"c"));
        assert!(!conflicts(
            &seeded,
            &AppliedHistory::from_entries(&[(1, ""), (1, "a"), (1, "b"), (1, "c")])
        ));
        assert!(conflicts(&seeded, &AppliedHistory::from_entries(&[(1, ""), (2, "")])));
    }

    #[test]
    fn shortened_history_equals_history_of_shorter_log() {
        let log = [(1, ""), (1, "a"), (3, ""), (3, "b"), (4, "")];
        for (index, (term, _)) in (1..).zip(log) {
            let shortened = AppliedHistory::from_entries(&log).up_to(LogPosition { term, index });
            assert_eq!(shortened, AppliedHistory::from_entries(&log[..index as usize]));
        }
    }

    #[test]
    fn replayed_entries_are_ignored() {
        let mut history = AppliedHistory::from_entries(&[(1, ""), (2, ""), (2, "a")]);
        let before = history.clone();
        assert!(!history.record(LogPosition { term: 1, index: 1 }, None));
        assert_eq!(history, before);
    }

    #[test]
    fn longest_history_fits_in_vote_record() {
        let mut history = AppliedHistory::default();
        for number in u64::MAX - 100..u64::MAX {
            history.record(LogPosition { term: number, index: number }, Some(b"a"));
        }
        let bytes = rmp_serde::to_vec(&history).unwrap().len();
        assert!(bytes < heliograph_storage::MAX_VOTE_BYTES / 2, "{bytes}");
    }
}
