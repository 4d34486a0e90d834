//! The requests that look up API keys for a node to cache, and that revoke API keys.

use futures_util::future::try_join_all;
use heliograph_cluster_api::{AcceptPolicy, storage::NetworkId};
use heliograph_storage::{self as storage, RowsRead};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::admin::{Purge, purge};
use crate::{
    machine::{
        ApiKeyRow, Ban, Calendar, Command, queries,
        typed::{self, TypedCommand},
    },
    messaging::{
        leader::{
            Leader,
            lease_grantor::wait_for_previous_leases,
            led_shards::{LeaderError, LeaderResult, propose, storage_error},
            notifier::KeyEvent,
        },
        routing::{ShardRequest, Target},
    },
    model::{DeviceId, MailboxKey, Slot},
    rpc::Call,
};

/// Looks up an API key. The requesting node may cache the key for as long as the node's lease from
/// the leader is valid.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Authenticate {
    /// Boot id of the requesting process.
    pub(crate) boot_id: u64,
    /// The device's hash slot, which is encoded in the API key.
    pub(crate) slot: Slot,
    /// The key id that is encoded in the API key.
    pub(crate) key_id: u64,
}

/// An API key that the leader has found.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct LeasedKey {
    pub(crate) record: KeyRecord,
    /// Id of the lease during which the requesting node may cache the key.
    pub(crate) lease: u64,
    /// The leader's term.
    pub(crate) term: u64,
}

/// The stored record of an API key, as a leader returns it to other nodes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyRecord {
    /// The device that owns the key.
    pub(crate) device: DeviceId,
    /// Key of the device's mailbox.
    pub(crate) mailbox: MailboxKey,
    /// Keyed BLAKE3 hash of the API key.
    #[serde(with = "serde_bytes")]
    pub(crate) hash: [u8; 32],
    /// The device's attributes that affect the messages it sends.
    pub(crate) sender: SenderRecord,
}

/// A device's attributes that affect how its outgoing messages are handled. Part of a
/// [`KeyRecord`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SenderRecord {
    /// The device's registration time, in milliseconds since the Unix epoch.
    pub(crate) registered_ms: u64,
    /// Whether the recipients of the device's messages are recorded as its contacts. See
    /// [`heliograph_cluster_api::Principal`].
    pub(crate) auto_approves_contacts: bool,
    /// The network from which the device last registered.
    pub(crate) network: NetworkId,
    /// The device's public key, if the device has signed a registration with it.
    #[serde(with = "serde_bytes")]
    pub(crate) proven_key: Option<[u8; 32]>,
}

impl KeyRecord {
    pub(crate) fn into_principal(
        self,
        key_id: u64,
        secret_version: u32,
    ) -> heliograph_cluster_api::Principal {
        let SenderRecord { registered_ms, auto_approves_contacts, network, proven_key } =
            self.sender;
        let device = self.device;
        heliograph_cluster_api::Principal {
            device,
            key_id,
            secret_version,
            registered_ms,
            auto_approves_contacts,
            network,
            proven_key,
        }
    }
}

impl std::fmt::Debug for KeyRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyRecord")
    }
}

impl ShardRequest for Authenticate {
    const NAME: &str = "Authenticate";
    type Response = Option<LeasedKey>;

    fn target(&self) -> Target {
        Target::Slot(self.slot)
    }

    async fn handle(self, leader: &Leader, call: Call) -> LeaderResult<Self::Response> {
        let Self { boot_id, slot, key_id } = self;
        let (shard, fence) = leader.shards.require_slot_leader(slot)?;
        leader.grantor.enter_term(fence);
        let look_up = || {
            // Grant the lease before the read, so that any later revocation notifies the node.
            let lease = leader.grantor.grant_lease(call.from, boot_id);
            let (shard, calendar) = (&shard, shard.calendar());
            async move {
                let found = shard.read_async(|rows| read_key(rows, slot, key_id, &calendar)).await;
                found.map(|found| (lease, found)).map_err(storage_error)
            }
        };
        let (mut lease, mut found) = look_up().await?;
        if let Some(FoundKey { record, is_first_use: true }) = &found {
            let command = Command::UseKey { mailbox: record.mailbox, key_id };
            propose(&shard, typed::ignore_outcome(command), call.deadline).await?;
            // The first use of another key may have revoked this key in the meantime.
            (lease, found) = look_up().await?;
        }
        // A split may have moved the key while it was being read from disk.
        if !shard.owns(slot) {
            return Err(LeaderError::WrongShard);
        }
        Ok(found.map(|FoundKey { record, .. }| LeasedKey { record, lease, term: fence.term }))
    }
}

struct FoundKey {
    record: KeyRecord,
    /// Whether this use of the key must be recorded, because it may revoke other keys. This applies
    /// to the first key that a device uses and to a key that replaces another.
    is_first_use: bool,
}

/// Reads an API key and the attributes of its device.
fn read_key(
    rows: &dyn RowsRead,
    slot: Slot,
    key_id: u64,
    calendar: &Calendar,
) -> Result<Option<FoundKey>, storage::Error> {
    let Some(key) = queries::api_key(rows, slot, key_id)? else { return Ok(None) };
    let ApiKeyRow { device, mailbox, hash, replaces, .. } = key;
    let row = queries::device(rows, &mailbox)?;
    let sender = SenderRecord {
        proven_key: row.as_ref().and_then(|row| row.proven_key()),
        registered_ms: row.as_ref().map_or(0, |row| calendar.to_date_ms(row.registered_ms)),
        auto_approves_contacts: queries::accept_policy(rows, &mailbox)? == AcceptPolicy::Contacted,
        network: queries::device_owner(rows, &mailbox)?
            .map(|owner| owner.network)
            .unwrap_or_default(),
    };
    let is_first_use = replaces.is_some() || row.is_some_and(|row| row.ownership.is_unused());
    Ok(Some(FoundKey { record: KeyRecord { device, mailbox, hash, sender }, is_first_use }))
}

/// Revokes one or all of a device's API keys. The leader responds once no node accepts those keys.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct RevokeKeys {
    pub(crate) mailbox: MailboxKey,
    /// Id of the revoked API key, or `None` for all of the device's keys.
    pub(crate) key_id: Option<u64>,
}

impl ShardRequest for RevokeKeys {
    const NAME: &str = "RevokeKeys";
    type Response = ();

    fn target(&self) -> Target {
        Target::Slot(self.mailbox.slot())
    }

    async fn handle(self, leader: &Leader, call: Call) -> LeaderResult<()> {
        let Self { mailbox, key_id } = self;
        revoke(leader, self, typed::revoke_key(mailbox, key_id), call.deadline).await
    }
}

/// Bans or unbans a device. The leader responds once no node accepts a banned device's API keys.
impl ShardRequest for Ban {
    const NAME: &str = "Ban";
    type Response = ();

    fn target(&self) -> Target {
        Target::Slot(self.mailbox.slot())
    }

    async fn handle(self, leader: &Leader, call: Call) -> LeaderResult<()> {
        if self.deletes_device {
            // The id's next owner must not learn who wrote to the deleted device.
            let (shard, _) = leader.shards.require_slot_leader(self.mailbox.slot())?;
            purge(&shard, &[self.mailbox], Purge::AllWhileBanned, call.deadline).await?;
        }
        let keys = RevokeKeys { mailbox: self.mailbox, key_id: None };
        revoke(leader, keys, typed::ban(self), call.deadline).await
    }
}

/// Proposes a command that revokes API keys, and waits until no node accepts them.
async fn revoke(
    leader: &Leader,
    RevokeKeys { mailbox, key_id }: RevokeKeys,
    command: TypedCommand<Vec<u64>>,
    deadline: Instant,
) -> LeaderResult<()> {
    let (shard, fence) = leader.shards.require_slot_leader(mailbox.slot())?;
    let leader_since = leader.grantor.enter_term(fence);
    let key_ids = propose(&shard, command, deadline).await?;
    // Revoking one API key also revokes the delegation tokens that the key issued.
    let tokens = key_ids.into_iter().filter(|id| key_id.is_some_and(|key_id| key_id != *id));
    let notifications = tokens.map(Some).chain([key_id]).map(|key_id| {
        leader.key_holders.notify_key_holders(mailbox, KeyEvent::Revoked(key_id), deadline)
    });
    try_join_all(notifications).await?;
    wait_for_previous_leases(leader_since, deadline).await
}
