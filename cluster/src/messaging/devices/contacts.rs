//! The requests that read or change a device's contacts.

use heliograph_cluster_api::{AcceptPolicy, ContactState, RelayError};
use serde::{Deserialize, Serialize};

use crate::{
    machine::{Command, CommandOutcome, ContactsChange, UpdateContacts, queries},
    messaging::{
        leader::{
            Leader,
            lease_grantor::wait_for_previous_leases,
            led_shards::{LeaderResult, propose, rejection},
            notifier::KeyEvent,
        },
        routing::{ShardRequest, Target},
    },
    model::MailboxKey,
    rpc::Call,
};

/// Changes which senders a device accepts. The leader responds once all nodes that cache the
/// device's API keys are up to date.
impl ShardRequest for UpdateContacts {
    const NAME: &str = "UpdateContacts";
    const IS_COMMAND: bool = true;
    type Response = Result<(), RelayError>;

    fn target(&self) -> Target {
        Target::Slot(self.mailbox.slot())
    }

    async fn handle(self, leader: &Leader, call: Call) -> LeaderResult<Self::Response> {
        let Some(_admitted) = leader.quotas.admit_contact(&self)? else {
            return Ok(Err(RelayError::NetworkQuotaExceeded));
        };
        let Self { mailbox, change, .. } = self;
        let (shard, fence) = leader.shards.require_slot_leader(mailbox.slot())?;
        let leader_since = leader.grantor.enter_term(fence);
        match propose(&shard, Command::UpdateContacts(self.into()), call.deadline).await? {
            CommandOutcome::ContactsChanged => {}
            // The request's API key no longer belongs to the device.
            CommandOutcome::DeviceTaken => return Ok(Err(RelayError::Unauthenticated)),
            outcome => return Ok(Err(rejection(&outcome)?)),
        }
        let is_policy_change = matches!(change, ContactsChange::SetPolicy(..));
        if is_policy_change && let Some(handle) = leader.mailboxes.registry.get(&mailbox) {
            // The device's accept policy has changed, so make the device's connections resubscribe.
            // The subscribe response tells each connection whether to record message recipients as
            // contacts.
            leader.mailboxes.stop_mailbox(&handle);
        }
        if is_policy_change || matches!(change, ContactsChange::Set(_, None)) {
            leader
                .key_holders
                .notify_key_holders(mailbox, KeyEvent::Changed, call.deadline)
                .await?;
            wait_for_previous_leases(leader_since, call.deadline).await?;
        }
        Ok(Ok(()))
    }
}

/// Reads a device's accept policy and the state of one contact.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct GetContact {
    pub(crate) mailbox: MailboxKey,
    /// Keyed hash of the contact's device id.
    pub(crate) contact: u64,
}

impl ShardRequest for GetContact {
    const NAME: &str = "GetContact";
    type Response = (AcceptPolicy, Option<ContactState>);

    fn target(&self) -> Target {
        Target::Slot(self.mailbox.slot())
    }

    async fn handle(self, leader: &Leader, _: Call) -> LeaderResult<Self::Response> {
        let Self { mailbox, contact } = self;
        leader.shards.read(mailbox.slot(), |rows| queries::contact(rows, &mailbox, contact))
    }
}
