//! Charges each device, with its keys and contacts, to the network from which it last registered.

use heliograph_cluster_api::storage::StorageOwner;
use heliograph_storage::{self as storage};

use crate::machine::{
    CONTACT_COST, Charge, Command, CommandOutcome, MergedRows, RecoveryCommand,
    apply_context::ApplyContext,
    mailbox::cache,
    quota::ledger::Ledger,
    row_cost,
    rows::{self, DeviceRow, layout},
};

/// Approximate size of a device's mailbox row and of the maximum number of API keys, in bytes.
const KEYS_AND_MAILBOX_BYTES: usize = 1024;

/// Updates the charge of the device that `command` has changed, if any.
pub(crate) fn charge_device(
    ctx: &mut ApplyContext<'_>,
    ledger: &mut Ledger,
    command: &Command,
    outcome: &CommandOutcome,
) -> Result<(), storage::Error> {
    let (mailbox, network) = match command {
        _ if matches!(outcome, CommandOutcome::WrongShard) => return Ok(()),
        Command::Register(register) => (register.mailbox, register.network),
        Command::Recovery(command) => match &**command {
            RecoveryCommand::Redeem { register, .. } => (register.mailbox, register.network),
            RecoveryCommand::Set(set) => (set.mailbox, None),
        },
        Command::ReleaseDevice(release) => (release.mailbox, None),
        Command::UpdateContacts(update) => (update.mailbox, None),
        Command::Ban(ban) => (ban.mailbox, None),
        _ => return Ok(()),
    };
    let key = layout::device(&mailbox);
    let Some(value) = ctx.rows.get(&key)? else {
        return ledger.update_row_charges(ctx.rows, &key, |_| None);
    };
    let device: DeviceRow = rows::decode(&value)?;
    let row = cache::read_mailbox(&MergedRows::new(&*ctx.rows, &ctx.mailboxes), &mailbox)?;
    let contacts = row.senders.map_or(0, |senders| u64::from(senders.contact_count));
    let cost = row_cost(value.len() + KEYS_AND_MAILBOX_BYTES) + contacts * CONTACT_COST;
    let has_registered =
        matches!(outcome, CommandOutcome::Registered | CommandOutcome::Recovered { .. });
    let new_owner = network
        .filter(|_| has_registered)
        .map(|network| StorageOwner::device(network, &device.device));
    ledger.update_row_charges(ctx.rows, &key, |previous| {
        let payer = new_owner.map(Into::into).or(previous.first().map(|charge| charge.payer))?;
        Some(vec![match device.ownership.is_banned() {
            // A ban returns the device's share to the other users of its network.
            true => Charge::new(payer, 0),
            false => Charge { is_device: true, ..Charge::new(payer, cost) },
        }])
    })
}
