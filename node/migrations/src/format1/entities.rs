//! Converts what all entities have: heads, timers, idempotency keys, charges and queues.

use bytes::Bytes;
use rmpv::Value;

use super::{
    Result, RowError,
    keys::{self, Entity, EntityKey, kind, part},
    ledger::{self, Payer},
    mailboxes, mesh, mosa, mosaic, operator,
    shard::{Change, Shard},
    values::{self, PLAIN_VERSION, Shape as _, array},
};

/// The first byte of a message that starts with the client that caused it.
const OWNER_MARKER: u8 = 0;

/// Converts one row of an entity.
pub(super) fn convert_row(
    shard: &mut Shard<'_>,
    EntityKey { entity, part, name }: EntityKey<'_>,
    row: &[u8],
) -> Result<()> {
    let key = entity.key(part, name);
    match part {
        _ if kind::is_left_out(entity.kind) => Ok(()),
        part::HEAD => {
            shard.head = Some((key, Bytes::copy_from_slice(row)));
            Ok(())
        }
        part::DATA => convert_data(shard, entity, name, row),
        part::TIMER => {
            // due_ms, body, and optionally set_ms, which format 2 would take for another field
            let timer = values::decode(row)?;
            let Some(message) = convert_message(shard, Some(entity), entity.kind, &timer[1])?
            else {
                return Ok(());
            };
            shard.output.put(&key, values::encode(&array![timer[0].unsigned()?, message.body]))
        }
        part::IDEMPOTENCY => {
            let mut request = values::decode(row)?;
            request.fields(1)?.push(0.into()); // due_ms, which `convert_due` sets
            shard.output.put(&key, values::encode(&request))
        }
        _ => shard.output.copy(&key, row),
    }
}

fn convert_data(shard: &mut Shard<'_>, entity: Entity<'_>, name: &[u8], row: &[u8]) -> Result<()> {
    let (name, change) = match entity.kind {
        kind::CERTIFICATES => operator::convert_acme_row(name, row)?,
        _ => (renamed(entity.kind, name), convert_value(shard, entity, name, row)?),
    };
    match change {
        Change::Keep => shard.output.copy(&entity.row(&name), row)?,
        Change::Replace(row) => shard.output.put(&entity.row(&name), row)?,
        Change::Remove => return Ok(()),
    }
    match shard.head.take().filter(|(key, _)| key.starts_with(entity.prefix)) {
        Some((key, head)) => shard.output.put(&key, head),
        None => Ok(()),
    }
}

fn convert_value(shard: &Shard<'_>, entity: Entity<'_>, name: &[u8], row: &[u8]) -> Result<Change> {
    match entity.kind {
        kind::FILE | kind::FILE_USAGE | kind::TAKEOVER_LIST | kind::KEY_PACKAGES => {
            mosa::convert_row(shard, entity, name, row)
        }
        kind::INDEX
        | kind::ACCOUNT
        | kind::NODE
        | kind::OPEN_ORDERS
        | kind::WEBHOOK_LIST
        | kind::TOTALS
        | kind::CHANNEL => mesh::convert_row(shard, entity, name, row),
        kind::AUTHOR
        | kind::TAG
        | kind::MOSAIC_BLOB
        | kind::DHT_PUBLICATIONS
        | kind::MOSAIC_INBOX => mosaic::convert_row(shard.clock, entity.kind, name, row),
        kind::LAST_BACKUP => operator::convert_last_backup(row),
        _ => Ok(Change::Keep),
    }
}

/// Returns the name of a data row in format 2, which differs if it contains a network id.
fn renamed(kind: u16, name: &[u8]) -> Vec<u8> {
    let renamed = match kind {
        kind::OPEN_ORDERS | kind::WEBHOOK_LIST => mesh::rename_network_count(name),
        kind::DHT_PUBLICATIONS | kind::LEASE_LEDGER => mosaic::rename_network_usage(name),
        _ => None,
    };
    renamed.unwrap_or_else(|| name.to_vec())
}

/// Converts the charge for an entity's row, unless that row was left out.
pub(super) fn convert_charge(shard: &mut Shard<'_>, key: &[u8], row: &[u8]) -> Result<()> {
    let charged = keys::charged_row(key);
    let EntityKey { entity, part, name } = EntityKey::parse(&charged)?;
    let name = if part == part::DATA { renamed(entity.kind, name) } else { name.to_vec() };
    let charged = entity.key(part, &name);
    // No client pays for the list of senders in format 2.
    if entity.kind == kind::SENDER_LIST || !shard.output.contains(&charged)? {
        return Ok(());
    }
    let mut charge = values::decode(row)?;
    // Format 2 frees a reserved device id with its device, which it finds by the charge.
    if (entity.kind, part) == (kind::SKELETON, part::DATA)
        && let Some(device) = shard.output.get(&entity.row(b""))?
    {
        let owner = charge.fields(4)?[0].fields(2)?[0].fields(3)?;
        (owner[1], owner[2]) = (ledger::device_hash(device.text()?).into(), true.into());
    }
    shard.ledger.convert_charge(&mut charge)?;
    shard.output.put(&keys::charge(&charged), values::encode(&array![charge]))
}

/// Converts an entry in the index of timers and idempotency keys, unless its row was left out.
pub(super) fn convert_due(shard: &mut Shard<'_>, key: &[u8], rest: &[u8]) -> Result<()> {
    let (due_ms, row) = rest.split_first_chunk().ok_or(RowError::Malformed)?;
    let exists = if EntityKey::parse(row)?.part == part::IDEMPOTENCY {
        let exists = shard.output.update(row, 2, |request| {
            request[1] = u64::from_be_bytes(*due_ms).into();
            Ok(())
        })?;
        shard.counts.idempotency_keys += u64::from(exists);
        exists
    } else {
        shard.output.contains(row)?
    };
    if exists { shard.output.copy(key, &[PLAIN_VERSION]) } else { Ok(()) }
}

/// Converts a message that waits for its entity.
pub(super) fn convert_inbox(
    shard: &mut Shard<'_>,
    key: &[u8],
    rest: &[u8],
    row: &[u8],
) -> Result<()> {
    // from, body, attempts
    let (mut entry, (entity, _)) = (values::decode(row)?, Entity::split(rest)?);
    let body = &mut entry.fields(3)?[1];
    let Some(message) = convert_message(shard, Some(entity), entity.kind, body)? else {
        return Ok(());
    };
    *body = message.charge(shard);
    shard.counts.inbox_messages += 1;
    shard.output.put(key, values::encode(&entry))
}

/// Converts a message that waits for an operator.
pub(super) fn convert_dead_letter(shard: &mut Shard<'_>, key: &[u8], row: &[u8]) -> Result<()> {
    // (slot, (kind, name)), (from, body, attempts), at_ms, reason, detail
    let mut letter = values::decode(row)?;
    let (kind, is_rejected) = (kind_of(&letter[0])?, letter[3].text()? == "message-refused");
    let body = &mut letter.fields(5)?[1].fields(3)?[1];
    let Some(message) = convert_message(shard, None, kind, body)? else { return Ok(()) };
    *body = message.body.into();
    shard.counts.dead_letters[usize::from(!is_rejected)] += 1;
    shard.output.put(key, values::encode(&letter))
}

/// Converts a message that waits for another shard.
pub(super) fn convert_outbox(shard: &mut Shard<'_>, key: &[u8], row: &[u8]) -> Result<()> {
    let (name, Some(mut data)) = values::decode(row)?.into_variant()? else {
        return Err(RowError::Malformed);
    };
    if name == "Mailbox" {
        if let Some((payer, cost)) = mailboxes::convert_enqueue(&mut data)? {
            shard.ledger.add_queued(payer, cost);
        }
    } else {
        // to, from, body
        let fields = data.fields(3)?;
        fields[2] = match convert_message(shard, None, kind_of(&fields[0])?, &fields[2])? {
            Some(message) => message.charge(shard),
            None => {
                // An outbox must have no gaps, so the message becomes one without an effect: the
                // expiry of a login challenge that does not exist.
                fields[0].fields(2)?[1].fields(2)?[0] = kind::USED_CHALLENGE.into();
                values::encode(&array![]).to_vec().into()
            }
        };
    }
    shard.output.put(key, values::encode(&Value::Map(vec![(name.into(), data)])))
}

/// Returns the kind in an `EntityAddress`.
pub(super) fn kind_of(address: &Value) -> Result<u16> {
    address[1][0].unsigned()?.try_into().map_err(|_| RowError::Malformed)
}

/// Returns the `StorageOwner` that a message starts with, if any, and the rest of the message.
pub(super) fn split_owner(body: &[u8]) -> Result<(Option<Value>, &[u8])> {
    let Some(mut rest) = body.strip_prefix(&[OWNER_MARKER]) else { return Ok((None, body)) };
    Ok((Some(values::read_prefix(&mut rest)?), rest))
}

/// A converted message to an entity.
struct Message {
    body: Vec<u8>,
    payer: Option<Payer>,
}

impl Message {
    /// Charges the message's payer for its place in a queue, and returns its body.
    fn charge(self, shard: &mut Shard<'_>) -> Value {
        if let Some(payer) = self.payer {
            shard.ledger.add_queued(payer, ledger::row_cost(self.body.len()));
        }
        self.body.into()
    }
}

/// Converts a message to an entity of `kind`, or returns `None` if format 2 has no such message.
/// `recipient` is that entity, if it has the message in a timer or in its inbox.
fn convert_message(
    shard: &Shard<'_>,
    recipient: Option<Entity<'_>>,
    kind: u16,
    body: &Value,
) -> Result<Option<Message>> {
    let (owner, message) = split_owner(body.binary()?)?;
    let change = match kind {
        _ if kind::is_left_out(kind) => Ok(Change::Remove),
        kind::SENDER_UPLOADS => mosa::idle_timer(),
        kind::ACCOUNT => mesh::convert_account_message(shard, recipient, message),
        kind::NODE => mesh::convert_node_message(message),
        kind::TOTALS => mesh::convert_totals(message),
        kind::LEASE_LEDGER => mosaic::convert_usage_change(message),
        _ => Ok(Change::Keep),
    };
    let message = match change {
        // A message that format 1 could not read stays for an operator, as a dead letter.
        Ok(Change::Keep) | Err(RowError::Malformed) => Bytes::copy_from_slice(message),
        Ok(Change::Replace(message)) => message,
        Ok(Change::Remove) => return Ok(None),
        Err(error) => return Err(error),
    };
    let Some(mut owner) = owner else {
        return Ok(Some(Message { body: message.into(), payer: None }));
    };
    let payer = Some(Payer::convert_owner(&mut owner)?);
    let body = [&values::write(&[OWNER_MARKER], &owner)[..], &message].concat();
    Ok(Some(Message { body, payer }))
}
