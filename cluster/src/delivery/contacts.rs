//! Whom devices write to, for those that take messages from these alone ([`Accepts::Known`]): their mailbox has to know
//! before the first answer can come.
//!
//! [`Accepts::Known`]: heliograph_contracts::Accepts::Known

use std::{collections::BTreeMap, time::Duration};

use heliograph_contracts::{Accepts, ContactChange, ContactState, Feature, Outgoing, RelayError};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    fingerprint,
    handle::ClusterHandle,
    router::{Kind, Router},
    wire::{RelayAnswer, RelayRequest},
};
use crate::{
    machine::{Contacts, ContactsChange, Outcome},
    model::{DeviceId, MailboxKey},
};

/// For how long a contact need not be noted again.
const BELIEVED: Duration = Duration::from_secs(60);
/// Contacts remembered; past it all are noted again.
const NOTED_MAX: usize = 65_536;

/// Has a mailbox change what it knows of its contacts.
pub(super) async fn change(
    router: &Router,
    contacts: Contacts,
    deadline: Instant,
) -> Result<(), RelayError> {
    let mailbox = contacts.mailbox;
    let request = RelayRequest::Contacts(contacts);
    match router.ask(&mailbox, Kind::Prompt, &request, deadline).await?.answer {
        RelayAnswer::Done(Outcome::ContactsChanged) => Ok(()),
        RelayAnswer::Done(Outcome::ContactsFull) => Err(RelayError::ContactsFull),
        RelayAnswer::Done(Outcome::DeviceTaken) => Err(RelayError::Unauthenticated),
        _ => Err(RelayError::Unavailable),
    }
}

impl ClusterHandle {
    pub(super) async fn change_contacts_of(
        &self,
        device: DeviceId,
        change: ContactChange,
        key_id: Option<u64>,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let topology = self.knowing_senders()?;
        let secret_key = &topology.settings.secret_key;
        let mailbox = topology.key_hasher().mailbox(&device);
        let of = |device: &DeviceId| fingerprint::of_sender(device, secret_key);
        let change = match change {
            ContactChange::Accept(accepts) => ContactsChange::Accept(accepts, of(&device)),
            ContactChange::Set(contact, state) => ContactsChange::Set(of(&contact), state),
            ContactChange::Note(contact) => ContactsChange::Note(of(&contact)),
            ContactChange::Wake(wakes) => ContactsChange::Wake(wakes),
        };
        let key_id = key_id.filter(|_| topology.has(Feature::NewOwners));
        self::change(&self.router, Contacts { mailbox, change, key_id }, deadline).await
    }

    pub(super) async fn ask_contact(
        &self,
        device: DeviceId,
        of: DeviceId,
        deadline: Instant,
    ) -> Result<(Accepts, Option<ContactState>), RelayError> {
        let topology = self.knowing_senders()?;
        let mailbox = topology.key_hasher().mailbox(&device);
        let of = fingerprint::of_sender(&of, &topology.settings.secret_key);
        let request = RelayRequest::Contact { mailbox, of };
        match self.router.ask(&mailbox, Kind::Prompt, &request, deadline).await?.answer {
            RelayAnswer::Contact(accepts, said) => Ok((accepts, said)),
            _ => Err(RelayError::Unavailable),
        }
    }
}

/// What this node had noted, by the mailbox of the sender and the recipient's fingerprint as a sender.
#[derive(Default)]
pub(super) struct Noted(Mutex<BTreeMap<(MailboxKey, u64), Instant>>);

impl Noted {
    /// What a device says of its contacts has changed.
    pub(super) fn forget(&self, mailbox: &MailboxKey) {
        let mut noted = self.0.lock();
        let known: Vec<_> =
            noted.range((*mailbox, 0)..=(*mailbox, u64::MAX)).map(|(key, _)| *key).collect();
        for key in known {
            noted.remove(&key);
        }
    }

    /// Has the recipient of a message noted where its sender's answers come from.
    pub(super) async fn note(
        &self,
        router: &Router,
        message: &Outgoing,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let topology = router.topology()?;
        let mailbox = topology.key_hasher().mailbox(&message.sender);
        let contact = fingerprint::of_sender(&message.recipient, &topology.settings.secret_key);
        let now = Instant::now();
        let is_noted = |at: &Instant| now.duration_since(*at) < BELIEVED;
        if self.0.lock().get(&(mailbox, contact)).is_some_and(is_noted) {
            return Ok(());
        }
        let note = Contacts { mailbox, change: ContactsChange::Note(contact), key_id: None };
        change(router, note, deadline).await?;
        let mut noted = self.0.lock();
        if noted.len() >= NOTED_MAX {
            noted.clear();
        }
        noted.insert((mailbox, contact), now);
        Ok(())
    }
}
