//! Whether something may be kept for a mailbox beside it, such as a file: asked before it is, by the rules for messages.

use heliograph_storage::{self as storage, RowsRead};
use serde::{Deserialize, Serialize};

use super::{
    Bounds, Limits, Origin, Outcome, Rooms, devices, mailboxes, room::Room, senders::welcome,
};
use crate::model::MailboxKey;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deposit {
    /// The recipient's mailbox.
    pub mailbox: MailboxKey,
    /// The hash of the sender's id: see [`super::sender_hash`].
    pub sender: u64,
    /// The sender's fingerprint.
    pub sender_fingerprint: u64,
    /// What counts for how much of a mailbox the sender may fill.
    pub origin: Origin,
    /// What it takes.
    pub bytes: u64,
}

impl Deposit {
    /// How long it may stay, in milliseconds, or as what a message would be refused.
    ///
    /// `unregistered_shares` says whether the feature `UnregisteredShares` is enabled.
    ///
    /// # Errors
    /// When rows cannot be read or are damaged.
    pub fn judge(
        &self,
        rows: &(impl RowsRead + ?Sized),
        limits: &Limits,
        unregistered_shares: bool,
    ) -> Result<Result<u64, Outcome>, storage::Error> {
        let mut row = mailboxes::read(rows, &self.mailbox)?;
        let senders = row.senders.as_deref();
        let welcome = welcome(rows, &self.mailbox, senders, self.sender_fingerprint)?;
        if !welcome.is_accepted {
            return Ok(Err(Outcome::NotAccepted));
        }
        let bounds = Bounds::read(rows, limits)?;
        // A device's mailbox has to take the message that tells of it; an id that is nobody's gets no more than it may in
        // messages.
        let room = match devices::read(rows, &self.mailbox)? {
            Some(_) => {
                let own = Rooms::read(rows)?.0.get(&self.mailbox).copied();
                Room::of_device(&bounds, limits).or_own(own)
            }
            None => Room::of_nobody(&bounds, unregistered_shares),
        };
        if !room.has_owner && row.bytes.saturating_add(self.bytes) > room.bytes {
            return Ok(Err(Outcome::MailboxFull));
        }
        let taken = room.takes(&mut row, (self.sender, self.origin, 0), welcome);
        Ok(taken.map(|_| room.ttl_ms).ok_or(Outcome::MailboxFull))
    }
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::ContactState;

    use super::*;
    use crate::machine::{
        Command, Contacts, ContactsChange, Register, Rules,
        test_support::{Bench, mailbox, message},
    };

    #[test]
    fn what_a_mailbox_would_refuse_is_not_kept_for_it() {
        const DAY_MS: u64 = 24 * 60 * 60 * 1000;
        let (mut bench, limits) = (Bench::new(Limits::default()), Limits::default());
        let judge = |bench: &Bench, bytes| {
            let deposit = Deposit {
                mailbox: mailbox(1),
                sender: 1,
                sender_fingerprint: 2,
                origin: Origin::Settled,
                bytes,
            };
            deposit.judge(&bench.current(), &limits, true).unwrap()
        };
        assert_eq!(judge(&bench, 1 << 20), Ok(DAY_MS), "nobody has this id");
        assert_eq!(judge(&bench, (1 << 20) + 1), Err(Outcome::MailboxFull));
        for number in 0..32 {
            let message = message(1, "a", &number.to_string(), "x");
            bench.one(Command::EnqueueForNobody(message.into()));
        }
        assert_eq!(judge(&bench, 1), Err(Outcome::MailboxFull));

        let register = crate::delivery::wire::tests::register();
        let register = Register { mailbox: mailbox(1), rules: Rules::WithKey, ..register };
        bench.one(Command::Register(register));
        assert_eq!(judge(&bench, 1 << 30), Ok(limits.ttl_max_ms));
        let change = ContactsChange::Set(2, Some(ContactState::Blocked));
        bench.one(Command::Contacts(Contacts { mailbox: mailbox(1), change, key_id: None }.into()));
        assert_eq!(judge(&bench, 1), Err(Outcome::NotAccepted));
    }
}
