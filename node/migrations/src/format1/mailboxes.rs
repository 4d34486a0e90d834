//! Converts devices, API keys, mailboxes and their messages.

use std::collections::BTreeMap;

use rmpv::Value;

use super::{
    Result,
    RowError::Malformed,
    keys::{self, mailbox},
    ledger::{self, Payer},
    shard::{OpenMailbox, Shard},
    values::{self, Shape as _, array},
};

/// The time by which a delegation may be older than its device's registration.
const DELEGATION_SKEW_MS: u64 = 5 * 60 * 1000;
/// The start of a message's content if MOSA metadata follows.
const METADATA_MAGIC: &[u8] = b"\xffMOSA annex v1\r\n";
/// The number of senders for which a mailbox row has room.
const MAX_SENDERS: usize = 2100;
/// The `MessageOrigin` of a notice in format 1, and of a subscribed notice in format 2.
const NOTICE_ORIGINS: (u64, u64) = (3, 4);

impl OpenMailbox {
    fn new(key: &[u8], mut row: Value) -> Result<Self> {
        let mut senders = BTreeMap::new();
        if let Some(list) = sender_list(&mut row)? {
            for usage in list.items()? {
                senders.insert(usage[0].unsigned()?, (0, 0, usage[3].flag()?));
            }
        }
        Ok(Self { key: key.to_vec(), row, bytes: 0, retained_bytes: 0, senders })
    }

    /// Returns `true` if the row can count the messages of `sender`. Format 1 could forget a
    /// sender, because it took the sender's receipts for messages.
    fn can_count(&self, sender: u64) -> bool {
        self.senders.contains_key(&sender)
            || !self.row[3].is_nil() && self.senders.len() < MAX_SENDERS
    }

    fn into_row(mut self) -> Result<Value> {
        if let Some(list) = sender_list(&mut self.row)? {
            let senders = self.senders.into_iter().filter(|(_, (messages, ..))| *messages > 0);
            *list = senders
                .map(|(id, (count, bytes, is_new))| array![id, count, bytes, is_new])
                .collect();
        }
        let fields = self.row.items()?;
        *fields.get_mut(1).ok_or(Malformed)? = self.bytes.into();
        if let Some(retained) = fields.get_mut(4) {
            retained.fields(2)?[1] = self.retained_bytes.into();
        }
        Ok(self.row)
    }
}

fn sender_list(row: &mut Value) -> Result<Option<&mut Value>> {
    let senders = row.items()?.get_mut(3).filter(|senders| !senders.is_nil());
    senders.map(|senders| Ok(&mut senders.fields(7)?[3])).transpose()
}

/// Converts one row of a mailbox.
pub(super) fn convert_row(shard: &mut Shard<'_>, kind: u8, key: &[u8], row: &[u8]) -> Result<()> {
    let value = match kind {
        mailbox::DEVICE => {
            // device, public_key, registered_ms, key_ids, ownership, recovery
            let mut device = values::decode(row)?;
            let fields = device.fields(6)?;
            let registered_ms = fields[2].unsigned()?.min(shard.clock.date_ms());
            let not_before_ms = registered_ms.saturating_sub(DELEGATION_SKEW_MS);
            fields.splice(4..4, [not_before_ms.into(), 0.into()]); // and last_issued_ms
            device
        }
        mailbox::CHARGE => {
            let mut charge = values::decode(row)?;
            shard.ledger.convert_charge(&mut charge)?;
            array![charge]
        }
        mailbox::MAILBOX => {
            shard.mailbox = Some(OpenMailbox::new(key, values::decode(row)?)?);
            return Ok(());
        }
        mailbox::MESSAGE | mailbox::RETAINED => return convert_message(shard, kind, key, row),
        mailbox::RECEIPT => {
            // sender_fingerprint, (shard, message, expired_content)
            let mut receipt = values::decode(row)?;
            convert_enqueue(&mut receipt.fields(2)?[1].fields(3)?[1])?;
            receipt
        }
        _ => return shard.output.copy(key, row),
    };
    shard.output.put(key, values::encode(&value))
}

/// Stores the open mailbox row, unless the next row belongs to the same mailbox.
pub(super) fn close(shard: &mut Shard<'_>, next_prefix: Option<&[u8]>) -> Result<()> {
    let is_done = |open: &mut OpenMailbox| next_prefix.is_none_or(|it| !open.key.starts_with(it));
    let Some(mut open) = shard.mailbox.take_if(is_done) else { return Ok(()) };
    let key = std::mem::take(&mut open.key);
    shard.output.put(&key, values::encode(&open.into_row()?))
}

fn convert_message(shard: &mut Shard<'_>, kind: u8, key: &[u8], row: &[u8]) -> Result<()> {
    // fingerprint, ordinal, accepted_ms, expires_ms, has_suffix, sender, message_id, content,
    // charge, and optionally blob
    let mut message = values::decode(row)?;
    let blob_bytes = message[9][2].as_u64().unwrap_or(0);
    let fields = message.items()?;
    let [_, _, _, _, _, sender, _, content, charge, ..] = &mut fields[..] else {
        return Err(Malformed);
    };
    let is_from_device = convert_content(sender, content)?;
    let sender = ledger::device_hash(sender.text()?);
    if !charge.is_nil() {
        shard.ledger.convert_charge(charge)?;
    }
    let is_counted =
        is_from_device && shard.mailbox.as_ref().is_some_and(|it| it.can_count(sender));
    fields.insert(5, is_counted.into());
    let row = values::encode(&message);
    let bytes = row.len() as u64 + blob_bytes;
    match &mut shard.mailbox {
        Some(open) if kind == mailbox::RETAINED => open.retained_bytes += bytes,
        Some(open) => {
            open.bytes += bytes;
            if is_counted {
                let usage = open.senders.entry(sender).or_default();
                (usage.0, usage.1) = (usage.0 + 1, usage.1 + bytes);
                shard.ledger.add_pending(sender, bytes);
            }
        }
        None => {}
    }
    shard.output.put(key, row)
}

/// Converts a message's content. Returns `false` if the cluster sent it as a receipt or notice.
///
/// Format 1 stored a notice's recipient as its sender, and the real sender in the content.
fn convert_content(sender: &mut Value, content: &mut Value) -> Result<bool> {
    let Some((mut metadata, rest)) = split_metadata(content.binary()?) else { return Ok(true) };
    // extra_fields, file_id, is_receipt, and optionally (kind, sender)
    let is_receipt = metadata[2] == Value::Boolean(true);
    let Some(notice) = metadata.items()?.get_mut(3) else { return Ok(!is_receipt) };
    *sender = notice.fields(2)?.swap_remove(1);
    *notice = notice[0].clone();
    let metadata = values::write(&[], &metadata);
    let length = u32::try_from(metadata.len()).map_err(|_| Malformed)?.to_be_bytes();
    *content = [METADATA_MAGIC, &length, &metadata, rest].concat().into();
    Ok(false)
}

fn split_metadata(content: &[u8]) -> Option<(Value, &[u8])> {
    let (length, rest) = content.strip_prefix(METADATA_MAGIC)?.split_first_chunk()?;
    let (metadata, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    Some((values::read(metadata).ok().filter(Value::is_array)?, rest))
}

/// Converts a receipt or notice that is not yet in its mailbox. Returns its payer and its cost.
pub(super) fn convert_enqueue(enqueue: &mut Value) -> Result<Option<(Payer, u64)>> {
    let [_, sender, id, _, _, _, _, _, content, _, _, origin, _, payer] =
        &mut enqueue.fields(14)?[..]
    else {
        return Err(Malformed);
    };
    convert_content(sender, content)?;
    if origin.unsigned()? == NOTICE_ORIGINS.0 {
        *origin = NOTICE_ORIGINS.1.into();
    }
    let cost = ledger::row_cost(sender.text()?.len() + id.text()?.len() + content.binary()?.len());
    (!payer.is_nil()).then(|| Ok((Payer::convert(payer)?, cost))).transpose()
}

/// Converts an API key. Leaves out a delegation token, because in format 2 a device signs its
/// delegations, and the token would count as a full API key.
pub(super) fn convert_api_key(shard: &Shard<'_>, key: &[u8], row: &[u8]) -> Result<()> {
    // mailbox, device, hash, replaces, issuer
    let mut api_key = values::decode(row)?;
    if api_key.fields(5)?.remove(4).is_nil() {
        return shard.output.put(key, values::encode(&api_key));
    }
    let id = u64::from_be_bytes(*key.last_chunk().ok_or(Malformed)?);
    let forget = |device: &mut Vec<Value>| {
        device[3].items()?.retain(|other| other.as_u64() != Some(id));
        Ok(())
    };
    shard.output.update(&keys::device(api_key[0].binary()?)?, 8, forget).map(drop)
}
