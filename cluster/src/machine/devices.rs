//! Devices and their API keys.

use heliograph_contracts::RecoveryCodes;
use heliograph_storage::{self as storage, RowsRead, RowsWrite};

use super::{
    Ban, Effect, Limits, Outcome, Register, Release, Rotate, Rules, layout,
    rows::{self, DeviceRow, KeyRow, Standing},
    senders,
    target::Target,
};
use crate::model::{DeviceId, MailboxKey};

/// Bytes of a device or key row besides the device id, about.
const ROW_BYTES: usize = 128;
/// How long an id is kept for whoever registered it and never used an API key: a week.
const UNUSED_MS: u64 = 7 * 24 * 60 * 60 * 1000;

/// See `Command::Register`. Repeating it changes nothing.
pub(super) fn register<R: RowsWrite + ?Sized>(
    target: &mut Target<'_, R>,
    register: &Register,
    limits: &Limits,
    now_ms: u64,
) -> Result<Outcome, storage::Error> {
    let known = read(target.rows, &register.mailbox)?;
    let key_place = layout::key(register.mailbox.slot(), register.key_id);
    if let Some(value) = target.rows.get(&key_place)? {
        let before: KeyRow = rows::decode(&value)?;
        let repeated = before == key_row(register)
            && known.is_some_and(|device| device.public_key == register.public_key);
        return Ok(if repeated { Outcome::Registered } else { Outcome::KeyIdTaken });
    }
    if known.as_ref().is_some_and(|device| device.standing == Standing::Banned) {
        return Ok(Outcome::Banned);
    }
    let by_first_use = register.rules != Rules::Former;
    let mut device = match known {
        None => first(register, now_ms),
        Some(device) if by_first_use && is_lapsed(&device, now_ms) => {
            forget_keys(target, &register.mailbox, &device.key_ids);
            first(register, now_ms)
        }
        Some(device)
            if device.device != register.device || device.public_key != register.public_key =>
        {
            return Ok(Outcome::DeviceTaken);
        }
        Some(mut device) if register.signed => {
            let proven = match device.standing {
                Standing::Claimed => Standing::Proven,
                Standing::Used => Standing::Settled,
                standing => standing,
            };
            if proven != device.standing {
                // Others know its public key, and one of them may have got these.
                forget_keys(target, &register.mailbox, &std::mem::take(&mut device.key_ids));
            }
            if register.clears && device.standing == Standing::Used {
                senders::clear(target.rows, &mut target.mailboxes, &register.mailbox)?;
            }
            DeviceRow { standing: proven, ..device }
        }
        Some(device)
            if by_first_use && device.standing == Standing::Claimed
                || register.rules == Rules::WithKey =>
        {
            device
        }
        Some(_) => return Ok(Outcome::DeviceTaken),
    };
    if device.standing.is_unused() {
        // A week from the last time on.
        device.registered_ms = now_ms;
    }
    let excess = (device.key_ids.len() + 1).saturating_sub(limits.device_keys_max.max(1));
    let dropped: Vec<u64> = device.key_ids.drain(..excess).collect();
    forget_keys(target, &register.mailbox, &dropped);
    give_key(target, register, &mut device);
    Ok(Outcome::Registered)
}

fn key_row(register: &Register) -> KeyRow {
    let Register { mailbox, device, key_hash, .. } = register;
    KeyRow { mailbox: *mailbox, device: device.clone(), hash: *key_hash, ends: None }
}

/// Gives a device the API key of a registration, and writes both.
pub(super) fn give_key<R: RowsWrite + ?Sized>(
    target: &mut Target<'_, R>,
    register: &Register,
    device: &mut DeviceRow,
) {
    device.key_ids.push(register.key_id);
    let place = layout::key(register.mailbox.slot(), register.key_id);
    target.rows.put(&place, rows::encode(&key_row(register), ROW_BYTES));
    write(target.rows, &register.mailbox, device);
}

/// A device that nobody had before.
pub(super) fn first(register: &Register, now_ms: u64) -> DeviceRow {
    let standing = match (register.rules, register.signed) {
        (Rules::Former, _) => Standing::Settled,
        (_, true) => Standing::Proven,
        (_, false) => Standing::Claimed,
    };
    DeviceRow {
        device: register.device.clone(),
        public_key: register.public_key,
        registered_ms: now_ms,
        key_ids: Vec::new(),
        standing,
        recovery: RecoveryCodes::default(),
        links: Vec::new(),
    }
}

/// Whether somebody took an id long ago and never used it. One that an operator released waits for its phone, and one
/// that somebody has a recovery code of for them.
fn is_lapsed(device: &DeviceRow, now_ms: u64) -> bool {
    let is_unused = device.standing.is_unused() && !device.key_ids.is_empty();
    is_unused
        && !device.recovery.has_any(now_ms)
        && now_ms.saturating_sub(device.registered_ms) >= UNUSED_MS
}

/// See `Command::UseKey`.
pub(super) fn use_key<R: RowsWrite + ?Sized>(
    target: &mut Target<'_, R>,
    mailbox: &MailboxKey,
    key_id: u64,
) -> Result<Outcome, storage::Error> {
    let nothing = Outcome::KeysRevoked { key_ids: Vec::new() };
    let Some(mut device) = read(target.rows, mailbox)? else { return Ok(nothing) };
    let place = layout::key(mailbox.slot(), key_id);
    let key = target.rows.get(&place)?.map(|value| rows::decode::<KeyRow>(&value)).transpose()?;
    if let Some(key) = key.filter(|key| key.mailbox == *mailbox)
        && let Some(before) = key.ends
    {
        target.rows.put(&place, rows::encode(&KeyRow { ends: None, ..key }, ROW_BYTES));
        return revoke(target, mailbox, Some(before));
    }
    if !device.standing.is_unused() || !device.key_ids.contains(&key_id) {
        return Ok(nothing);
    }
    let mut others = Vec::new();
    device.standing = match device.standing {
        Standing::Claimed => {
            (others, device.key_ids) = device.key_ids.iter().partition(|id| **id != key_id);
            Standing::Used
        }
        _ => Standing::Settled,
    };
    forget_keys(target, mailbox, &others);
    write(target.rows, mailbox, &device);
    Ok(Outcome::KeysRevoked { key_ids: others })
}

/// See `Command::Rotate`. Repeating it changes nothing.
pub(super) fn rotate<R: RowsWrite + ?Sized>(
    target: &mut Target<'_, R>,
    &Rotate { mailbox, before, key_id, key_hash }: &Rotate,
    limits: &Limits,
) -> Result<Outcome, storage::Error> {
    let device = read(target.rows, &mailbox)?.filter(|device| device.key_ids.contains(&before));
    let Some(mut device) = device else { return Ok(Outcome::DeviceTaken) };
    let (place, ends) = (layout::key(mailbox.slot(), key_id), Some(before));
    let key = KeyRow { mailbox, device: device.device.clone(), hash: key_hash, ends };
    if let Some(value) = target.rows.get(&place)? {
        let is_repeated = rows::decode::<KeyRow>(&value)? == key;
        return Ok(if is_repeated { Outcome::Registered } else { Outcome::KeyIdTaken });
    }
    device.key_ids.push(key_id);
    let excess = device.key_ids.len().saturating_sub(limits.device_keys_max.max(2));
    // The one that it has counts until the new one does.
    let mut dropped = device.key_ids.clone();
    dropped.retain(|id| *id != before);
    dropped.truncate(excess);
    device.key_ids.retain(|id| !dropped.contains(id));
    forget_keys(target, &mailbox, &dropped);
    target.rows.put(&place, rows::encode(&key, ROW_BYTES));
    write(target.rows, &mailbox, &device);
    Ok(Outcome::Registered)
}

/// See `Command::Release`.
pub(super) fn release<R: RowsWrite + ?Sized>(
    target: &mut Target<'_, R>,
    Release { mailbox, device, public_key, since_ms, clears }: &Release,
    now_ms: u64,
) -> Result<Outcome, storage::Error> {
    let known = read(target.rows, mailbox)?;
    if known.as_ref().is_some_and(|known| known.standing == Standing::Banned) {
        return Ok(Outcome::Banned);
    }
    if *since_ms == 0 {
        return Ok(reserve(target, known, (mailbox, device, public_key), now_ms));
    }
    if let Some(known) = &known
        && (known.device != *device
            || known.public_key == *public_key && known.registered_ms >= *since_ms)
    {
        return Ok(Outcome::KeysRevoked { key_ids: Vec::new() });
    }
    let key_ids = known.map(|known| known.key_ids).unwrap_or_default();
    forget_keys(target, mailbox, &key_ids);
    if *clears {
        senders::clear(target.rows, &mut target.mailboxes, mailbox)?;
    }
    write(target.rows, mailbox, &awaited(device, *public_key, now_ms));
    Ok(Outcome::KeysRevoked { key_ids })
}

/// Keeps an id for whoever has this public key; nobody is put out for them.
fn reserve<R: RowsWrite + ?Sized>(
    target: &mut Target<'_, R>,
    known: Option<DeviceRow>,
    (mailbox, device, public_key): (&MailboxKey, &DeviceId, &[u8; 32]),
    now_ms: u64,
) -> Outcome {
    match known {
        Some(known) if !is_lapsed(&known, now_ms) => {
            match known.device == *device && known.public_key == *public_key {
                true => Outcome::KeysRevoked { key_ids: Vec::new() },
                false => Outcome::DeviceTaken,
            }
        }
        known => {
            forget_keys(target, mailbox, &known.map(|known| known.key_ids).unwrap_or_default());
            write(target.rows, mailbox, &awaited(device, *public_key, now_ms));
            Outcome::Registered
        }
    }
}

/// A device whose owner has yet to come: its id does not lapse.
fn awaited(device: &DeviceId, public_key: [u8; 32], now_ms: u64) -> DeviceRow {
    DeviceRow {
        device: device.clone(),
        public_key,
        registered_ms: now_ms,
        key_ids: Vec::new(),
        standing: Standing::Claimed,
        recovery: RecoveryCodes::default(),
        links: Vec::new(),
    }
}

/// See `Command::Ban`.
pub(super) fn ban<R: RowsWrite + ?Sized>(
    target: &mut Target<'_, R>,
    Ban { mailbox, device, is_banned }: &Ban,
    now_ms: u64,
) -> Result<Outcome, storage::Error> {
    let known = read(target.rows, mailbox)?;
    let was_banned = known.as_ref().is_some_and(|known| known.standing == Standing::Banned);
    let nothing = Outcome::KeysRevoked { key_ids: Vec::new() };
    if was_banned == *is_banned {
        return Ok(nothing);
    }
    if !is_banned {
        // Whoever proves its public key may come back: to know it is not enough. One that never registered is anybody's.
        match known.filter(|known| known.public_key != [0; 32]) {
            Some(known) => {
                write(target.rows, mailbox, &DeviceRow { standing: Standing::Used, ..known });
            }
            None => target.rows.delete(&layout::device(mailbox)),
        }
        return Ok(nothing);
    }
    let known = known.unwrap_or_else(|| DeviceRow {
        device: device.clone(),
        public_key: [0; 32],
        registered_ms: now_ms,
        key_ids: Vec::new(),
        standing: Standing::Banned,
        recovery: RecoveryCodes::default(),
        links: Vec::new(),
    });
    let DeviceRow { key_ids, .. } = &known;
    forget_keys(target, mailbox, key_ids);
    let key_ids = key_ids.clone();
    let banned = DeviceRow {
        key_ids: Vec::new(),
        standing: Standing::Banned,
        recovery: RecoveryCodes::default(),
        links: Vec::new(),
        ..known
    };
    write(target.rows, mailbox, &banned);
    Ok(Outcome::KeysRevoked { key_ids })
}

/// See `Command::RevokeKey`.
pub(super) fn revoke<R: RowsWrite + ?Sized>(
    target: &mut Target<'_, R>,
    mailbox: &MailboxKey,
    key_id: Option<u64>,
) -> Result<Outcome, storage::Error> {
    let Some(mut device) = read(target.rows, mailbox)? else {
        return Ok(Outcome::KeysRevoked { key_ids: Vec::new() });
    };
    let (revoked, left): (Vec<u64>, Vec<u64>) =
        device.key_ids.iter().partition(|id| key_id.is_none_or(|one| one == **id));
    let ends_links = key_id.is_none() && !device.links.is_empty();
    if !revoked.is_empty() || ends_links {
        forget_keys(target, mailbox, &revoked);
        device.key_ids = left;
        if ends_links {
            // Somebody else may have made them.
            device.links = Vec::new();
        }
        write(target.rows, mailbox, &device);
    }
    Ok(Outcome::KeysRevoked { key_ids: revoked })
}

/// The device of a mailbox.
pub(super) fn read(
    source: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<Option<DeviceRow>, storage::Error> {
    source.get(&layout::device(mailbox))?.map(|value| rows::decode(&value)).transpose()
}

pub(super) fn write(
    target: &mut (impl RowsWrite + ?Sized),
    mailbox: &MailboxKey,
    device: &DeviceRow,
) {
    target.put(&layout::device(mailbox), rows::encode(device, ROW_BYTES));
}

pub(super) fn forget_keys<R: RowsWrite + ?Sized>(
    target: &mut Target<'_, R>,
    mailbox: &MailboxKey,
    key_ids: &[u64],
) {
    for key_id in key_ids {
        target.rows.delete(&layout::key(mailbox.slot(), *key_id));
    }
    if !key_ids.is_empty() {
        target.tell(|| Effect::KeysRevoked { mailbox: *mailbox, key_ids: key_ids.to_vec() });
    }
}
