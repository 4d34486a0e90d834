//! Issues, rotates and revokes the API keys of a device.

use heliograph_storage::{self as storage, RowsWrite};

use crate::{
    machine::{
        Effect, Outcome, Register, RotateKey, ShardConfig,
        apply_context::ApplyContext,
        rows::{self, ApiKeyRow, DEVICE_ROW_BYTES, DeviceRow, OwnershipProof, layout},
    },
    model::MailboxKey,
};

pub(super) fn key_row(register: &Register) -> ApiKeyRow {
    let Register { mailbox, device, key_hash, .. } = register;
    ApiKeyRow { mailbox: *mailbox, device: device.clone(), hash: *key_hash, replaces: None }
}

/// Adds the registration's API key to the device, and writes the key row and the device row.
pub(super) fn issue_key<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    register: &Register,
    device: &mut DeviceRow,
) {
    device.key_ids.push(register.key_id);
    let row_key = layout::api_key(register.mailbox.slot(), register.key_id);
    ctx.rows.put(&row_key, rows::encode(&key_row(register), DEVICE_ROW_BYTES));
    rows::write_device(ctx.rows, &register.mailbox, device);
}

/// Records the first use of an API key, and revokes the keys that it supersedes.
pub(crate) fn use_key<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    mailbox: &MailboxKey,
    key_id: u64,
) -> Result<Outcome, storage::Error> {
    let none_revoked = Outcome::KeysRevoked { key_ids: Vec::new() };
    let Some(mut device) = rows::read_device(ctx.rows, mailbox)? else { return Ok(none_revoked) };
    let row_key = layout::api_key(mailbox.slot(), key_id);
    let key = ctx.rows.get(&row_key)?.map(|value| rows::decode::<ApiKeyRow>(&value)).transpose()?;
    if let Some(key) = key.filter(|key| key.mailbox == *mailbox)
        && let Some(old_key_id) = key.replaces
    {
        ctx.rows
            .put(&row_key, rows::encode(&ApiKeyRow { replaces: None, ..key }, DEVICE_ROW_BYTES));
        return revoke(ctx, mailbox, Some(old_key_id));
    }
    if !device.ownership.is_unused() || !device.key_ids.contains(&key_id) {
        return Ok(none_revoked);
    }
    let mut others = Vec::new();
    device.ownership = match device.ownership {
        OwnershipProof::Claimed => {
            (others, device.key_ids) = device.key_ids.iter().partition(|id| **id != key_id);
            OwnershipProof::UsedUnproven
        }
        _ => OwnershipProof::Established,
    };
    delete_keys(ctx, mailbox, &others);
    rows::write_device(ctx.rows, mailbox, &device);
    Ok(Outcome::KeysRevoked { key_ids: others })
}

/// Issues an API key that replaces an existing key. Applying the same command twice has no further
/// effect.
pub(crate) fn rotate<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    &RotateKey { mailbox, old_key_id, key_id, key_hash }: &RotateKey,
    config: &ShardConfig,
) -> Result<Outcome, storage::Error> {
    let device = rows::read_device(ctx.rows, &mailbox)?
        .filter(|device| device.key_ids.contains(&old_key_id));
    let Some(mut device) = device else { return Ok(Outcome::DeviceTaken) };
    let (row_key, replaces) = (layout::api_key(mailbox.slot(), key_id), Some(old_key_id));
    let key = ApiKeyRow { mailbox, device: device.device.clone(), hash: key_hash, replaces };
    if let Some(value) = ctx.rows.get(&row_key)? {
        let is_retry = rows::decode::<ApiKeyRow>(&value)? == key;
        return Ok(if is_retry { Outcome::Registered } else { Outcome::KeyIdTaken });
    }
    device.key_ids.push(key_id);
    let excess = device.key_ids.len().saturating_sub(config.max_keys_per_device.max(2));
    // If the device has too many API keys, revoke the oldest ones. Exclude the key that is being
    // replaced, because it must stay valid until the new key is used.
    let mut dropped = device.key_ids.clone();
    dropped.retain(|id| *id != old_key_id);
    dropped.truncate(excess);
    device.key_ids.retain(|id| !dropped.contains(id));
    delete_keys(ctx, &mailbox, &dropped);
    ctx.rows.put(&row_key, rows::encode(&key, DEVICE_ROW_BYTES));
    rows::write_device(ctx.rows, &mailbox, &device);
    Ok(Outcome::Registered)
}

/// Revokes one API key. If `key_id` is `None`, revokes all of the device's keys and removes its
/// links.
pub(crate) fn revoke<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    mailbox: &MailboxKey,
    key_id: Option<u64>,
) -> Result<Outcome, storage::Error> {
    let Some(mut device) = rows::read_device(ctx.rows, mailbox)? else {
        return Ok(Outcome::KeysRevoked { key_ids: Vec::new() });
    };
    let (revoked, remaining): (Vec<u64>, Vec<u64>) =
        device.key_ids.iter().partition(|id| key_id.is_none_or(|wanted| wanted == **id));
    let removes_links = key_id.is_none() && !device.links.is_empty();
    if !revoked.is_empty() || removes_links {
        delete_keys(ctx, mailbox, &revoked);
        device.key_ids = remaining;
        if removes_links {
            // Remove the links to other devices too. An attacker with a stolen API key may have
            // created them to receive copies of messages.
            device.links = Vec::new();
        }
        rows::write_device(ctx.rows, mailbox, &device);
    }
    Ok(Outcome::KeysRevoked { key_ids: revoked })
}

pub(super) fn delete_keys<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    mailbox: &MailboxKey,
    key_ids: &[u64],
) {
    for key_id in key_ids {
        ctx.rows.delete(&layout::api_key(mailbox.slot(), *key_id));
    }
    if !key_ids.is_empty() {
        ctx.emit(|| Effect::KeysRevoked { mailbox: *mailbox, key_ids: key_ids.to_vec() });
    }
}
