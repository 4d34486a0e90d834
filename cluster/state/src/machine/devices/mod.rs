//! Device registration, bans and API key management.

pub(crate) mod links;
pub(crate) mod recovery_codes;

use heliograph_cluster_api::RecoveryCodes;
use heliograph_storage::{self as storage, RowsWrite};

use super::{
    Ban, Effect, Outcome, Register, RegistrationRules, ReleaseDevice, RotateKey, ShardConfig,
    apply_context::ApplyContext,
    mailbox::contacts,
    rows::{self, ApiKeyRow, DEVICE_ROW_BYTES, DeviceRow, OwnershipProof, layout},
};
use crate::model::{DeviceId, MailboxKey};

/// Time after which a registration expires if none of its API keys was used (1 week).
const UNUSED_REGISTRATION_TTL_MS: u64 = 7 * 24 * 60 * 60 * 1000;

/// Registers a device or issues another API key to it. Applying the same command twice has no
/// further effect.
pub(super) fn register<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    register: &Register,
    config: &ShardConfig,
    now_ms: u64,
) -> Result<Outcome, storage::Error> {
    let existing = rows::read_device(ctx.rows, &register.mailbox)?;
    let row_key = layout::api_key(register.mailbox.slot(), register.key_id);
    if let Some(value) = ctx.rows.get(&row_key)? {
        let stored_key: ApiKeyRow = rows::decode(&value)?;
        let is_retry = stored_key == key_row(register)
            && existing.is_some_and(|device| device.public_key == register.public_key);
        return Ok(if is_retry { Outcome::Registered } else { Outcome::KeyIdTaken });
    }
    if existing.as_ref().is_some_and(|device| device.ownership == OwnershipProof::Banned) {
        return Ok(Outcome::Banned);
    }
    let uses_first_use_policy = register.policy != RegistrationRules::Legacy;
    let mut device = match existing {
        None => new_device_row(register, now_ms),
        Some(device) if uses_first_use_policy && is_registration_expired(&device, now_ms) => {
            delete_keys(ctx, &register.mailbox, &device.key_ids);
            new_device_row(register, now_ms)
        }
        Some(device)
            if device.device != register.device || device.public_key != register.public_key =>
        {
            return Ok(Outcome::DeviceTaken);
        }
        Some(mut device) if register.signed => {
            let new_ownership = match device.ownership {
                OwnershipProof::Claimed => OwnershipProof::Proven,
                OwnershipProof::UsedUnproven => OwnershipProof::Established,
                ownership => ownership,
            };
            if new_ownership != device.ownership {
                // This is the device's first signed registration, so revoke its existing API keys.
                // They were issued without a signature, possibly to an attacker who only knew the
                // public key.
                delete_keys(ctx, &register.mailbox, &std::mem::take(&mut device.key_ids));
            }
            if register.clears_contacts && device.ownership == OwnershipProof::UsedUnproven {
                contacts::clear_contacts(ctx.rows, &mut ctx.mailboxes, &register.mailbox)?;
            }
            DeviceRow { ownership: new_ownership, ..device }
        }
        Some(device)
            if uses_first_use_policy && device.ownership == OwnershipProof::Claimed
                || register.policy == RegistrationRules::WithApiKey =>
        {
            device
        }
        Some(_) => return Ok(Outcome::DeviceTaken),
    };
    if device.ownership.is_unused() {
        // Each registration restarts the 1-week expiry period of an unused device.
        device.registered_ms = now_ms;
    }
    let excess = (device.key_ids.len() + 1).saturating_sub(config.max_keys_per_device.max(1));
    let dropped: Vec<u64> = device.key_ids.drain(..excess).collect();
    delete_keys(ctx, &register.mailbox, &dropped);
    issue_key(ctx, register, &mut device);
    Ok(Outcome::Registered)
}

fn key_row(register: &Register) -> ApiKeyRow {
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

/// Builds the row for a newly registered device.
pub(super) fn new_device_row(register: &Register, now_ms: u64) -> DeviceRow {
    let ownership = match (register.policy, register.signed) {
        (RegistrationRules::Legacy, _) => OwnershipProof::Established,
        (_, true) => OwnershipProof::Proven,
        (_, false) => OwnershipProof::Claimed,
    };
    DeviceRow {
        device: register.device.clone(),
        public_key: register.public_key,
        registered_ms: now_ms,
        key_ids: Vec::new(),
        ownership,
        recovery: RecoveryCodes::default(),
        links: Vec::new(),
    }
}

/// Returns `true` if a device's registration has expired, because it is at least a week old and
/// none of its API keys was ever used.
///
/// A registration does not expire if an operator reserved the device id, or if the device has a
/// valid recovery code.
fn is_registration_expired(device: &DeviceRow, now_ms: u64) -> bool {
    let is_unused = device.ownership.is_unused() && !device.key_ids.is_empty();
    is_unused
        && !device.recovery.has_valid_code(now_ms)
        && now_ms.saturating_sub(device.registered_ms) >= UNUSED_REGISTRATION_TTL_MS
}

/// Records the first use of an API key, and revokes the keys that it supersedes.
pub(super) fn use_key<R: RowsWrite + ?Sized>(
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
pub(super) fn rotate<R: RowsWrite + ?Sized>(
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

/// Reassigns a device id to a new public key and revokes the device's API keys.
pub(super) fn release<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    ReleaseDevice { mailbox, device, public_key, requested_ms, clears_contacts }: &ReleaseDevice,
    now_ms: u64,
) -> Result<Outcome, storage::Error> {
    let existing = rows::read_device(ctx.rows, mailbox)?;
    if existing.as_ref().is_some_and(|existing| existing.ownership == OwnershipProof::Banned) {
        return Ok(Outcome::Banned);
    }
    if *requested_ms == 0 {
        return Ok(reserve(ctx, existing, (mailbox, device, public_key), now_ms));
    }
    if let Some(existing) = &existing
        && (existing.device != *device
            || existing.public_key == *public_key && existing.registered_ms >= *requested_ms)
    {
        return Ok(Outcome::KeysRevoked { key_ids: Vec::new() });
    }
    let key_ids = existing.map(|existing| existing.key_ids).unwrap_or_default();
    delete_keys(ctx, mailbox, &key_ids);
    if *clears_contacts {
        contacts::clear_contacts(ctx.rows, &mut ctx.mailboxes, mailbox)?;
    }
    rows::write_device(ctx.rows, mailbox, &reserved_device_row(device, *public_key, now_ms));
    Ok(Outcome::KeysRevoked { key_ids })
}

/// Reserves a device id for a public key, unless the id already has an owner.
fn reserve<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    existing: Option<DeviceRow>,
    (mailbox, device, public_key): (&MailboxKey, &DeviceId, &[u8; 32]),
    now_ms: u64,
) -> Outcome {
    match existing {
        Some(existing) if !is_registration_expired(&existing, now_ms) => {
            match existing.device == *device && existing.public_key == *public_key {
                true => Outcome::KeysRevoked { key_ids: Vec::new() },
                false => Outcome::DeviceTaken,
            }
        }
        existing => {
            delete_keys(
                ctx,
                mailbox,
                &existing.map(|existing| existing.key_ids).unwrap_or_default(),
            );
            rows::write_device(
                ctx.rows,
                mailbox,
                &reserved_device_row(device, *public_key, now_ms),
            );
            Outcome::Registered
        }
    }
}

/// Builds the device row for an id that an operator has reserved for a public key. The reservation
/// does not expire.
fn reserved_device_row(device: &DeviceId, public_key: [u8; 32], now_ms: u64) -> DeviceRow {
    DeviceRow {
        device: device.clone(),
        public_key,
        registered_ms: now_ms,
        key_ids: Vec::new(),
        ownership: OwnershipProof::Claimed,
        recovery: RecoveryCodes::default(),
        links: Vec::new(),
    }
}

/// Bans a device and revokes its API keys, or lifts the ban.
pub(super) fn ban<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    Ban { mailbox, device, is_banned }: &Ban,
    now_ms: u64,
) -> Result<Outcome, storage::Error> {
    let existing = rows::read_device(ctx.rows, mailbox)?;
    let was_banned =
        existing.as_ref().is_some_and(|existing| existing.ownership == OwnershipProof::Banned);
    let none_revoked = Outcome::KeysRevoked { key_ids: Vec::new() };
    if was_banned == *is_banned {
        return Ok(none_revoked);
    }
    if !is_banned {
        // Lift the ban. If the device was registered before the ban, it must sign its next
        // registration. Otherwise, its id becomes free again.
        match existing.filter(|existing| existing.public_key != [0; 32]) {
            Some(existing) => {
                rows::write_device(
                    ctx.rows,
                    mailbox,
                    &DeviceRow { ownership: OwnershipProof::UsedUnproven, ..existing },
                );
            }
            None => ctx.rows.delete(&layout::device(mailbox)),
        }
        return Ok(none_revoked);
    }
    let existing = existing.unwrap_or_else(|| DeviceRow {
        device: device.clone(),
        public_key: [0; 32],
        registered_ms: now_ms,
        key_ids: Vec::new(),
        ownership: OwnershipProof::Banned,
        recovery: RecoveryCodes::default(),
        links: Vec::new(),
    });
    let DeviceRow { key_ids, .. } = &existing;
    delete_keys(ctx, mailbox, key_ids);
    let key_ids = key_ids.clone();
    let banned = DeviceRow {
        key_ids: Vec::new(),
        ownership: OwnershipProof::Banned,
        recovery: RecoveryCodes::default(),
        links: Vec::new(),
        ..existing
    };
    rows::write_device(ctx.rows, mailbox, &banned);
    Ok(Outcome::KeysRevoked { key_ids })
}

/// Revokes one API key. If `key_id` is `None`, revokes all of the device's keys and removes its
/// links.
pub(super) fn revoke<R: RowsWrite + ?Sized>(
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
