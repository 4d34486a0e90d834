//! Mutable state shared by the commands of one batch.

use super::{Effect, mailbox::cache::MailboxCache};

/// The rows, mailbox cache and effect list that a command batch modifies.
pub(crate) struct ApplyContext<'a, R: ?Sized> {
    pub(super) rows: &'a mut R,
    pub(super) mailboxes: MailboxCache,
    /// Effects collected so far, or `None` if effects are not being collected.
    pub(super) effects: Option<Vec<Effect>>,
}

impl<R: ?Sized> ApplyContext<'_, R> {
    /// Records an effect for the leader's actors, if effects are being collected.
    pub(super) fn emit(&mut self, effect: impl FnOnce() -> Effect) {
        if let Some(effects) = &mut self.effects {
            effects.push(effect());
        }
    }
}
