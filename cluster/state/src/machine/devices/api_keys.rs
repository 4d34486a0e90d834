//! Issues, rotates and revokes the API keys and delegation tokens of a device.
//!
//! A delegation token is stored like an API key, so revoking all keys also revokes all tokens.

use heliograph_cluster_api::DelegationToken;
use heliograph_storage::{self as storage, RowsWrite};

use crate::{
    machine::{
        CommandOutcome, Delegate, Effect, Register, RotateKey, ShardConfig,
        apply_context::ApplyContext,
        rows::{self, ApiKeyRow, DEVICE_ROW_BYTES, DeviceOwnership, DeviceRow, layout},
    },
    model::MailboxKey,
};

pub(super) fn key_row(register: &Register) -> ApiKeyRow {
    let Register { mailbox, device, key_hash, .. } = register;
    ApiKeyRow {
        mailbox: *mailbox,
        device: device.clone(),
        hash: *key_hash,
        replaces: None,
        issuer: None,
    }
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
) -> Result<CommandOutcome, storage::Error> {
    let none_revoked = CommandOutcome::KeysRevoked { key_ids: Vec::new() };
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
        DeviceOwnership::Claimed => {
            (others, device.key_ids) = device.key_ids.iter().partition(|id| **id != key_id);
            DeviceOwnership::UsedUnproven
        }
        _ => DeviceOwnership::Established,
    };
    delete_keys(ctx, mailbox, &others);
    rows::write_device(ctx.rows, mailbox, &device);
    Ok(CommandOutcome::KeysRevoked { key_ids: others })
}

/// Issues an API key that replaces an existing key. Applying the same command twice has no further
/// effect.
pub(crate) fn rotate<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    &RotateKey { mailbox, old_key_id, key_id, key_hash }: &RotateKey,
    config: &ShardConfig,
) -> Result<CommandOutcome, storage::Error> {
    let Some(device) = rows::read_device(ctx.rows, &mailbox)? else {
        return Ok(CommandOutcome::DeviceTaken);
    };
    let (id, replaces) = (device.device.clone(), Some(old_key_id));
    let key = ApiKeyRow { mailbox, device: id, hash: key_hash, replaces, issuer: None };
    issue_with_key(ctx, device, old_key_id, (key_id, &key), config.max_keys_per_device.max(2))
}

/// Issues a delegation token. Applying the same command twice has no further effect.
pub(crate) fn delegate<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    &Delegate { mailbox, issuer, key_id, key_hash: hash }: &Delegate,
) -> Result<CommandOutcome, storage::Error> {
    let Some(device) = rows::read_device(ctx.rows, &mailbox)? else {
        return Ok(CommandOutcome::DeviceTaken);
    };
    let id = device.device.clone();
    let token = ApiKeyRow { mailbox, device: id, hash, replaces: None, issuer: Some(issuer) };
    issue_with_key(ctx, device, issuer, (key_id, &token), DelegationToken::MAX_PER_DEVICE)
}

/// Stores a credential that the API key `caller` requested. If the device then has more than
/// `max_of_kind` credentials of the same kind, revokes the oldest, but never `caller`.
fn issue_with_key<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    mut device: DeviceRow,
    caller: u64,
    (key_id, key): (u64, &ApiKeyRow),
    max_of_kind: usize,
) -> Result<CommandOutcome, storage::Error> {
    let credentials = Credentials::read(ctx, &key.mailbox, &device)?;
    if !credentials.api_keys.contains(&caller) {
        return Ok(CommandOutcome::DeviceTaken);
    }
    let row_key = layout::api_key(key.mailbox.slot(), key_id);
    if let Some(value) = ctx.rows.get(&row_key)? {
        let is_retry = rows::decode::<ApiKeyRow>(&value)? == *key;
        return Ok(if is_retry { CommandOutcome::Registered } else { CommandOutcome::KeyIdTaken });
    }
    let mut oldest = match key.issuer {
        Some(_) => credentials.tokens.iter().map(|(id, _)| *id).collect(),
        None => credentials.api_keys.clone(),
    };
    let excess = (oldest.len() + 1).saturating_sub(max_of_kind);
    oldest.retain(|id| *id != caller);
    credentials.revoke(ctx, &mut device, &oldest[..excess]);
    device.key_ids.push(key_id);
    ctx.rows.put(&row_key, rows::encode(key, DEVICE_ROW_BYTES));
    rows::write_device(ctx.rows, &key.mailbox, &device);
    Ok(CommandOutcome::Registered)
}

/// The credentials of a device by kind, oldest first.
pub(super) struct Credentials {
    mailbox: MailboxKey,
    pub(super) api_keys: Vec<u64>,
    /// The id of each delegation token, and the id of the API key that issued it.
    tokens: Vec<(u64, u64)>,
}

impl Credentials {
    pub(super) fn read<R: RowsWrite + ?Sized>(
        ctx: &ApplyContext<'_, R>,
        mailbox: &MailboxKey,
        device: &DeviceRow,
    ) -> Result<Self, storage::Error> {
        let (mut api_keys, mut tokens) = (Vec::new(), Vec::new());
        for &id in &device.key_ids {
            let value = ctx.rows.get(&layout::api_key(mailbox.slot(), id))?;
            let key = value.map(|value| rows::decode::<ApiKeyRow>(&value)).transpose()?;
            match key.and_then(|key| key.issuer) {
                Some(issuer) => tokens.push((id, issuer)),
                None => api_keys.push(id),
            }
        }
        Ok(Self { mailbox: *mailbox, api_keys, tokens })
    }

    /// Revokes the device's credentials in `ids` and the tokens that they issued, and returns the
    /// ids of both. The caller writes `device`.
    pub(super) fn revoke<R: RowsWrite + ?Sized>(
        &self,
        ctx: &mut ApplyContext<'_, R>,
        device: &mut DeviceRow,
        ids: &[u64],
    ) -> Vec<u64> {
        let is_revoked = |id: &mut u64| {
            ids.iter().any(|revoked| revoked == id || self.tokens.contains(&(*id, *revoked)))
        };
        let revoked: Vec<u64> = device.key_ids.extract_if(.., is_revoked).collect();
        delete_keys(ctx, &self.mailbox, &revoked);
        revoked
    }
}

/// Revokes one API key or delegation token. If `key_id` is `None`, revokes all of them.
pub(crate) fn revoke<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    mailbox: &MailboxKey,
    key_id: Option<u64>,
) -> Result<CommandOutcome, storage::Error> {
    let Some(mut device) = rows::read_device(ctx.rows, mailbox)? else {
        return Ok(CommandOutcome::KeysRevoked { key_ids: Vec::new() });
    };
    let ids = key_id.map_or_else(|| device.key_ids.clone(), |key_id| vec![key_id]);
    let revoked = Credentials::read(ctx, mailbox, &device)?.revoke(ctx, &mut device, &ids);
    if !revoked.is_empty() {
        rows::write_device(ctx.rows, mailbox, &device);
    }
    Ok(CommandOutcome::KeysRevoked { key_ids: revoked })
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
