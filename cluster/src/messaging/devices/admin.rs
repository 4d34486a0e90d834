//! An operator's requests about the devices of one shard: listing them, reading their usage, and
//! purging messages.

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use heliograph_cluster_api::{DeviceInfo, RegistrationId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    ShardHandle,
    machine::{
        ContactsChange, DeviceRow, LedgerAccount, UpdateContacts, UsageTotals, queries,
        typed::{self, TypedCommand},
    },
    messaging::{
        leader::{
            Leader,
            led_shards::{LeaderError, LeaderResult, propose, storage_error},
        },
        routing::{ShardRequest, Target},
    },
    model::{DeviceId, MailboxKey, SLOT_COUNT, ShardId, Slot},
    rpc::Call,
};

/// Maximum number of devices in one response. A client that lists all devices then stays near the
/// admin API's rate limit, and each page takes well under the request timeout.
const MAX_DEVICES_PER_PAGE: usize = 1_000;

/// Maximum number of usage rows that are read at once. Each may need a disk read, during which the
/// shard applies no commands.
const USAGE_BATCH_SIZE: usize = 16;

/// Maximum number of networks in a usage report for operators. They fit on one screen.
pub(crate) const MAX_LISTED_NETWORKS: usize = 20;

/// Time limit for one purge request. The caller sends another request to continue.
const PURGE_TIME_BUDGET: Duration = Duration::from_secs(1);

/// Number of hash slots whose mailboxes are purged together. A spammer has few messages in each of
/// many mailboxes, so waiting for Raft once per mailbox would take minutes.
const PURGE_STEP_SLOTS: usize = 128;

/// Number of messages that are read at once, and whose deletions are proposed together.
const PURGE_BATCH_SIZE: usize = 500;

const PURGE_BATCH_BYTES: usize = 1024 * 1024;

/// Looks up one device.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct GetDevice {
    pub(crate) mailbox: MailboxKey,
}

impl ShardRequest for GetDevice {
    const NAME: &str = "GetDevice";
    type Response = Option<DeviceInfo>;

    fn target(&self) -> Target {
        Target::Slot(self.mailbox.slot())
    }

    async fn handle(self, leader: &Leader, _: Call) -> LeaderResult<Self::Response> {
        let (shard, _) = leader.shards.require_slot_leader(self.mailbox.slot())?;
        let row = shard.read(|rows| queries::device(rows, &self.mailbox)).map_err(storage_error)?;
        row.map(|row| device_info(leader, &shard, &self.mailbox, row)).transpose()
    }
}

/// Lists a page of a shard's devices. The response also has the mailbox key at which the next page
/// starts, or `None` after the shard's last page.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ListDevices {
    /// The mailbox key at which the page starts.
    pub(crate) from: MailboxKey,
}

impl ShardRequest for ListDevices {
    const NAME: &str = "ListDevices";
    type Response = (Vec<DeviceInfo>, Option<MailboxKey>);

    fn target(&self) -> Target {
        Target::Slot(self.from.slot())
    }

    async fn handle(self, leader: &Leader, _: Call) -> LeaderResult<Self::Response> {
        let Self { from } = self;
        let (shard, fence) = leader.shards.require_slot_leader(from.slot())?;
        let mut devices = Vec::new();
        for slot in slots(leader, fence.shard, from.slot())? {
            let first = if slot == from.slot() { from } else { slot.first_mailbox() };
            let limit = MAX_DEVICES_PER_PAGE - devices.len() + 1;
            let found = shard.read(|rows| queries::list_devices(rows, &first, limit));
            for (mailbox, row) in found.map_err(storage_error)? {
                if devices.len() == MAX_DEVICES_PER_PAGE {
                    return Ok((devices, Some(mailbox)));
                }
                devices.push(device_info(leader, &shard, &mailbox, row)?);
            }
            if !devices.is_empty() {
                tokio::task::yield_now().await;
            }
        }
        Ok((devices, None))
    }
}

/// Lists the networks that use the most storage in a shard.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ListHeavyNetworks {
    pub(crate) shard: ShardId,
}

impl ShardRequest for ListHeavyNetworks {
    const NAME: &str = "ListHeavyNetworks";
    type Response = Vec<LedgerAccount>;

    fn target(&self) -> Target {
        Target::Shard(self.shard)
    }

    async fn handle(self, leader: &Leader, _: Call) -> LeaderResult<Vec<LedgerAccount>> {
        let mut heavy = leader.shards.require_leader(self.shard)?.0.heavy_accounts();
        heavy.retain(|(account, _)| account.is_network);
        heavy.sort_by_key(|(_, usage)| Reverse(usage.disk_bytes));
        Ok(heavy.into_iter().take(MAX_LISTED_NETWORKS).map(|(account, _)| account).collect())
    }
}

/// Reads the usage of users and networks in a shard. The response has one total for each account.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct GetUsage {
    pub(crate) shard: ShardId,
    pub(crate) accounts: Vec<LedgerAccount>,
}

impl ShardRequest for GetUsage {
    const NAME: &str = "GetUsage";
    type Response = Vec<UsageTotals>;

    fn target(&self) -> Target {
        Target::Shard(self.shard)
    }

    async fn handle(self, leader: &Leader, _: Call) -> LeaderResult<Self::Response> {
        read_usage(&leader.shards.require_leader(self.shard)?.0, &self.accounts).await
    }
}

pub(crate) async fn read_usage(
    shard: &ShardHandle,
    accounts: &[LedgerAccount],
) -> LeaderResult<Vec<UsageTotals>> {
    let mut totals = Vec::with_capacity(accounts.len());
    for batch in accounts.chunks(USAGE_BATCH_SIZE) {
        totals.extend(shard.usage(batch).map_err(storage_error)?);
        tokio::task::yield_now().await;
    }
    Ok(totals)
}

/// Deletes a batch of the pending messages that are charged to some devices from a shard. The
/// response is the number of deleted messages, and the slot at which the next request must
/// continue, if there is one.
///
/// No index lists messages by sender, so the request searches the shard's mailboxes. It stops as
/// soon as the storage ledger shows that the senders have nothing left in the shard.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct PurgeSenders {
    pub(crate) shard: ShardId,
    pub(crate) senders: Vec<DeviceId>,
    /// The hash slot at which the search for messages starts.
    pub(crate) from: Slot,
    /// If set, the request also deletes all approvals of the sender with this fingerprint.
    pub(crate) approved: Option<u64>,
}

impl ShardRequest for PurgeSenders {
    const NAME: &str = "PurgeSenders";
    type Response = (u32, Option<Slot>);

    fn target(&self) -> Target {
        Target::Shard(self.shard)
    }

    async fn handle(self, leader: &Leader, call: Call) -> LeaderResult<Self::Response> {
        let (Self { shard, senders, from, approved }, deadline) = (&self, call.deadline);
        let (handle, _) = leader.shards.require_leader(*shard)?;
        let (budget_end, mut purged) = (Instant::now() + PURGE_TIME_BUDGET, 0);
        let mut accounts = queries::sender_accounts(senders);
        // A device pays for the receipts and notices in its own mailbox.
        let topology = leader.shards.topology().ok_or(LeaderError::NotReady)?;
        let own = senders.iter().map(|sender| topology.key_hasher().mailbox(sender));
        let own: Vec<_> =
            own.filter(|it| *from == Slot(0) && topology.shard_of(it.slot()) == *shard).collect();
        purged += purge(&handle, &own, Purge::ChargedTo(&accounts), deadline).await?;
        for step in slots(leader, *shard, *from)?.chunks(PURGE_STEP_SLOTS) {
            let listed = Vec::from_iter(accounts);
            let usage = listed.iter().zip(read_usage(&handle, &listed).await?);
            accounts = usage.filter(|(_, usage)| !usage.is_empty()).map(|it| *it.0).collect();
            if accounts.is_empty() && approved.is_none() {
                break;
            }
            if step[0] > *from && Instant::now() >= budget_end {
                return Ok((purged, Some(step[0])));
            }
            let mut mailboxes = Vec::new();
            for &slot in step {
                let found =
                    handle.read(|rows| queries::mailboxes_with_senders(rows, slot, &accounts));
                mailboxes.extend(found.map_err(storage_error)?);
                if let Some(sender) = *approved {
                    remove_approvals(leader, slot, sender, call).await?;
                }
                // Searching a slot can take milliseconds, so let other tasks run.
                tokio::task::yield_now().await;
            }
            purged += purge(&handle, &mailboxes, Purge::ChargedTo(&accounts), deadline).await?;
        }
        Ok((purged, None))
    }
}

/// Removes the sender with this fingerprint from the approved contacts of the mailboxes in `slot`.
async fn remove_approvals(
    leader: &Leader,
    slot: Slot,
    sender: u64,
    call: Call,
) -> LeaderResult<()> {
    let found =
        leader.shards.read(slot, |rows| queries::mailboxes_approving(rows, slot, sender))?;
    for mailbox in found {
        let update =
            UpdateContacts { mailbox, change: ContactsChange::Set(sender, None), key_id: None };
        update.handle(leader, call).await?.map_err(|_| LeaderError::Unknown)?;
    }
    Ok(())
}

/// Returns the hash slots that belong to the shard, starting at slot `from`.
fn slots(leader: &Leader, shard: ShardId, from: Slot) -> LeaderResult<Vec<Slot>> {
    let topology = leader.shards.topology().ok_or(LeaderError::NotReady)?;
    let slots = (from.0..SLOT_COUNT).map(Slot);
    Ok(slots.filter(|slot| topology.shard_of(*slot) == shard).collect())
}

fn device_info(
    leader: &Leader,
    shard: &ShardHandle,
    mailbox: &MailboxKey,
    row: DeviceRow,
) -> LeaderResult<DeviceInfo> {
    let counts = shard.read(|rows| queries::mailbox_counts(rows, mailbox));
    let counts = counts.map_err(storage_error)?;
    let is_push_enabled =
        shard.read(|rows| queries::is_push_enabled(rows, mailbox)).map_err(storage_error)?;
    let owner = shard.read(|rows| queries::device_owner(rows, mailbox)).map_err(storage_error)?;
    let (now_ms, calendar) = shard.now_with_calendar();
    Ok(DeviceInfo {
        proven_key: row.proven_key(),
        network: owner.map(|owner| owner.network),
        device: row.device,
        // Use 6 bytes of the mailbox key as the device's pseudonym. Skip the first 2 bytes,
        // which encode the hash slot.
        pseudonym: hex::encode(&mailbox.0[2..8]),
        registered_ms: calendar.to_date_ms(row.registered_ms),
        age_ms: calendar.max_age_ms(row.registered_ms, now_ms),
        registration_id: RegistrationId(row.registered_ms),
        api_keys: u32::try_from(row.key_ids.len()).unwrap_or(u32::MAX),
        is_unused: row.ownership.is_unused(),
        is_banned: row.ownership.is_banned(),
        is_connected: !leader.leases.lock().subscribed_nodes(mailbox).is_empty(),
        messages: counts.queues.iter().map(|queue| queue.count).sum(),
        bytes: counts.bytes,
        is_push_enabled,
    })
}

/// The messages that [`purge`] deletes from a mailbox.
#[derive(Clone, Copy)]
pub(super) enum Purge<'a> {
    /// The messages that these accounts pay for.
    ChargedTo(&'a BTreeSet<LedgerAccount>),
    /// All messages, but only while the mailbox's device is banned. A delayed request therefore
    /// cannot delete the messages of the id's next owner.
    AllWhileBanned,
}

/// Deletes pending messages from the mailboxes and returns their number.
pub(super) async fn purge(
    shard: &ShardHandle,
    mailboxes: &[MailboxKey],
    selection: Purge<'_>,
    deadline: Instant,
) -> LeaderResult<u32> {
    let (mut cancels, mut purged) = (Vec::new(), 0);
    for &mailbox in mailboxes {
        let mut after = None;
        loop {
            let page = shard.read(|rows| {
                let is_banned = |device: DeviceRow| device.ownership.is_banned();
                if matches!(selection, Purge::AllWhileBanned)
                    && !queries::device(rows, &mailbox)?.is_some_and(is_banned)
                {
                    return Ok(Vec::new());
                }
                queries::charged_messages(
                    rows,
                    &mailbox,
                    after,
                    (PURGE_BATCH_SIZE, PURGE_BATCH_BYTES),
                )
            });
            let page = page.map_err(storage_error)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(last.position());
            let selected = page.iter().filter(|(_, payer)| match selection {
                Purge::ChargedTo(accounts) => accounts.contains(payer),
                Purge::AllWhileBanned => true,
            });
            cancels.extend(selected.map(|(message, _)| {
                let (sender, message_id) = (message.sender.clone(), message.message_id.clone());
                typed::cancel(mailbox, message.position(), sender, message_id)
            }));
            if cancels.len() >= PURGE_BATCH_SIZE {
                purged += cancel_all(shard, std::mem::take(&mut cancels), deadline).await?;
            }
            // Many pages may contain none of the selected messages, so let other tasks run.
            tokio::task::yield_now().await;
        }
    }
    Ok(purged + cancel_all(shard, cancels, deadline).await?)
}

/// Proposes [`typed::cancel`] commands together, and returns the number of deleted messages.
async fn cancel_all(
    shard: &ShardHandle,
    cancels: Vec<TypedCommand<bool>>,
    deadline: Instant,
) -> LeaderResult<u32> {
    let results = join_all(cancels.into_iter().map(|cancel| propose(shard, cancel, deadline)));
    // After any error, the other commands may have been applied.
    let counts = results.await.into_iter().map(|is_removed| is_removed.map(u32::from));
    counts.sum::<LeaderResult<u32>>().map_err(|_| LeaderError::Unknown)
}
