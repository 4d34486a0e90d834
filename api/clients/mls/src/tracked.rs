//! Stored values that know whether they must be written.
//!
//! A write costs an `fsync`, and each request for events saves all groups. Comparing encodings
//! would therefore be too slow, and a flag that each method sets by hand is easy to forget.

use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Serialize};

/// Whether the store has the current version of a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SaveState {
    #[default]
    Saved,
    Changed,
}

/// A stored value. Each mutable access counts as a change, unless it uses one of the methods below.
#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Tracked<T> {
    value: T,
    #[serde(skip)]
    state: SaveState,
}

/// A result that shows whether an operation has changed its value.
pub(crate) trait Outcome {
    fn is_change(&self) -> bool;
}

impl Outcome for () {
    fn is_change(&self) -> bool {
        true
    }
}

impl Outcome for bool {
    fn is_change(&self) -> bool {
        *self
    }
}

impl<T> Outcome for Option<T> {
    fn is_change(&self) -> bool {
        self.is_some()
    }
}

impl<T: Outcome, E> Outcome for Result<T, E> {
    fn is_change(&self) -> bool {
        self.as_ref().is_ok_and(T::is_change)
    }
}

impl<T> Tracked<T> {
    /// Wraps a value that the store does not have yet.
    pub(crate) fn unsaved(value: T) -> Self {
        Self { value, state: SaveState::Changed }
    }

    /// Assigns a field. That is a change only if the field had another value.
    pub(crate) fn set<F: PartialEq>(&mut self, field: impl FnOnce(&mut T) -> &mut F, value: F) {
        self.update(|stored| {
            let field = field(stored);
            std::mem::replace(field, value) != *field
        });
    }

    /// Runs an operation that changes nothing if it returns `false`, `None` or an error.
    pub(crate) fn update<R: Outcome>(&mut self, operation: impl FnOnce(&mut T) -> R) -> R {
        let outcome = operation(&mut self.value);
        if outcome.is_change() {
            self.state = SaveState::Changed;
        }
        outcome
    }

    /// Gives access for a change that a crash may lose. The next write includes the change.
    pub(crate) fn without_write(&mut self) -> &mut T {
        &mut self.value
    }

    /// Returns the state, for the code that writes the value's record.
    pub(crate) fn save_state(&mut self) -> &mut SaveState {
        &mut self.state
    }
}

impl<T> Deref for Tracked<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for Tracked<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.state = SaveState::Changed;
        &mut self.value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_requires_a_write() {
        let requires_write = |operation: fn(&mut Tracked<(u8, Option<u8>)>)| {
            let mut tracked = Tracked::default();
            operation(&mut tracked);
            *tracked.save_state() == SaveState::Changed
        };
        assert!(requires_write(|it| it.0 += 1));
        assert!(requires_write(|it| it.set(|it| &mut it.0, 1)));
        assert!(requires_write(|it| it.update(|it| it.1 = Some(1))));
        assert!(!requires_write(|it| it.set(|it| &mut it.0, 0)));
        assert!(!requires_write(|it| assert_eq!(it.update(|it| it.1.take()), None)));
        assert!(!requires_write(|it| assert!(it.update(|_| Err::<(), _>("failed")).is_err())));
        assert!(!requires_write(|it| it.without_write().0 = 1));
    }
}
