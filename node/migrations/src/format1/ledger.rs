//! Converts the owners of stored data, and recomputes how much each owner stores.
//!
//! The totals of format 1 cannot be kept. They include the groups, they lack the queued entity
//! messages that format 2 refunds on delivery, and they use other network ids.

use std::collections::BTreeMap;

use rmpv::Value;

use super::{
    Result,
    keys::{self, shard},
    output::Output,
    values::{self, Shape as _},
};

/// The bit with which format 2 marks the id of an IPv6 network.
const IPV6: u64 = 1 << 63;
/// The network of data that no client caused.
pub(super) const UNATTRIBUTED_NETWORK: u64 = !IPV6;
/// The user of data that no client caused.
const UNATTRIBUTED_USER: u64 = u64::MAX;
/// The number of accounts whose totals are kept in memory, which is about 1 MiB.
const MAX_BUFFERED_ACCOUNTS: usize = 8192;

/// Converts a network id. The result is the id that format 2 computes for an IPv4 network. The id
/// of an IPv6 network cannot be computed from its hash, so it becomes an id that no client has.
pub(super) fn network(id: u64) -> u64 {
    id & !IPV6
}

/// Converts the network id in `value`.
pub(super) fn convert_network(value: &mut Value) -> Result<()> {
    *value = network(value.unsigned()?).into();
    Ok(())
}

/// Returns the ledger's id of a device.
pub(super) fn device_hash(device: &str) -> u64 {
    let hash = blake3::hash(device.as_bytes());
    u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a BLAKE3 hash has 32 bytes"))
}

/// Returns the disk space that format 2 charges for a row with `bytes` of content.
pub(super) fn row_cost(bytes: usize) -> u64 {
    (bytes as u64 + 192) * 3
}

/// The client that pays for a row, in format 2.
#[derive(Clone, Copy)]
pub(super) struct Payer {
    network: u64,
    user: u64,
    uses_reserve: bool,
}

impl Payer {
    /// Converts a `StorageOwner`.
    pub(super) fn convert_owner(owner: &mut Value) -> Result<Self> {
        // network, user, is_device
        let fields = owner.fields(3)?;
        let (old, mut user) = (fields[0].unsigned()?, fields[1].unsigned()?);
        // An anonymous client is the user that has the id of its network.
        if user == old && user != UNATTRIBUTED_USER {
            user = network(old);
        }
        (fields[0], fields[1]) = (network(old).into(), user.into());
        Ok(Self { network: network(old), user, uses_reserve: false })
    }

    /// Converts a `Payer`.
    pub(super) fn convert(payer: &mut Value) -> Result<Self> {
        let fields = payer.fields(2)?;
        Ok(Self { uses_reserve: fields[1].flag()?, ..Self::convert_owner(&mut fields[0])? })
    }
}

/// The fields of a usage row.
#[derive(Clone, Copy, Default, PartialEq, Eq, derive_more::AddAssign)]
struct Usage {
    messages: u64,
    bytes: u64,
    file_bytes: u64,
    disk_bytes: u64,
    reserve_bytes: u64,
    devices: u64,
    queued: u64,
}

impl Usage {
    fn of_disk(payer: Payer, disk_bytes: u64) -> Self {
        let reserve_bytes = if payer.uses_reserve { disk_bytes } else { 0 };
        Self { disk_bytes, reserve_bytes, ..Self::default() }
    }

    fn fields(&mut self) -> [&mut u64; 7] {
        let Self { messages, bytes, file_bytes, disk_bytes, reserve_bytes, devices, queued } = self;
        [messages, bytes, file_bytes, disk_bytes, reserve_bytes, devices, queued]
    }

    /// Returns `true` if format 2 looks for this row among the heavy accounts.
    fn is_heavy(self) -> bool {
        self.messages.max(self.queued) >= 32 || self.disk_bytes >= 128 * 1024 || self.devices >= 8
    }
}

/// The totals that are not yet added to the usage rows, by whether the account is a network and by
/// its id.
#[derive(Default)]
pub(super) struct Ledger(BTreeMap<(bool, u64), Usage>);

impl Ledger {
    /// Converts the `Charge` for a row that is kept, and adds it to its payer's totals.
    pub(super) fn convert_charge(&mut self, charge: &mut Value) -> Result<()> {
        // payer, disk_bytes, file_bytes, is_device
        let fields = charge.fields(4)?;
        let payer = Payer::convert(&mut fields[0])?;
        let (file_bytes, devices) = (fields[2].unsigned()?, fields[3].flag()?.into());
        let disk = Usage::of_disk(payer, fields[1].unsigned()?);
        self.add(payer, Usage { file_bytes, devices, ..disk });
        Ok(())
    }

    /// Charges for a message in an inbox or outbox.
    pub(super) fn add_queued(&mut self, payer: Payer, cost: u64) {
        let is_client = (payer.network, payer.user) != (UNATTRIBUTED_NETWORK, UNATTRIBUTED_USER);
        self.add(payer, Usage { queued: is_client.into(), ..Usage::of_disk(payer, cost) });
    }

    /// Counts a message that waits in a mailbox toward its sender's quota.
    pub(super) fn add_pending(&mut self, sender: u64, bytes: u64) {
        let usage = Usage { messages: 1, bytes, ..Usage::default() };
        *self.0.entry((false, sender)).or_default() += usage;
    }

    fn add(&mut self, payer: Payer, usage: Usage) {
        for account in [(true, payer.network), (false, payer.user)] {
            *self.0.entry(account).or_default() += usage;
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= MAX_BUFFERED_ACCOUNTS
    }

    /// Adds the buffered totals to the usage rows.
    pub(super) fn flush(&mut self, output: &Output) -> Result<()> {
        for ((is_network, id), mut usage) in std::mem::take(&mut self.0) {
            let key = |kind| keys::shard_row(kind, &[&[is_network.into()], &id.to_be_bytes()]);
            let [light, heavy] = [shard::USAGE, shard::HEAVY_USAGE].map(key);
            for key in [&light, &heavy] {
                let Some(stored) = output.get(key)? else { continue };
                for (index, field) in usage.fields().into_iter().enumerate() {
                    *field += stored[index].unsigned()?;
                }
                output.delete(key);
            }
            if usage != Usage::default() {
                let row: Value = usage.fields().into_iter().map(|field| *field).collect();
                output.put(if usage.is_heavy() { &heavy } else { &light }, values::encode(&row))?;
            }
        }
        Ok(())
    }
}
