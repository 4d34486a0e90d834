//! What a batch is applied to, and who hears of it.

use super::{Effect, mailbox::cache::MailboxCache};

/// What a batch is applied to.
pub(crate) struct ApplyContext<'a, R: ?Sized> {
    pub(super) rows: &'a mut R,
    pub(super) mailboxes: MailboxCache,
    /// `None` where nobody hears of them.
    pub(super) effects: Option<Vec<Effect>>,
}

impl<R: ?Sized> ApplyContext<'_, R> {
    /// Tells the leader's actors, where they listen.
    pub(super) fn emit(&mut self, effect: impl FnOnce() -> Effect) {
        if let Some(effects) = &mut self.effects {
            effects.push(effect());
        }
    }
}
