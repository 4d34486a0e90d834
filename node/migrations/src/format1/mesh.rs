//! Converts the entities of Meshtastic: accounts, radios, channels, orders and webhooks.

use bytes::Bytes;
use rmpv::Value::{self, Nil};

use super::{
    Result,
    RowError::Malformed,
    keys::{self, Entity, kind, part, shard},
    ledger,
    shard::{Change, Shard},
    values::{self, PLAIN_VERSION, Shape as _, array, edit_struct},
};

/// The variants of `AccountMessage` in format 2.
const ACCOUNT_MESSAGES: [&str; 18] = [
    "Queued",
    "StateChanged",
    "DelayChanged",
    "ExpireMessage",
    "ExpireRow",
    "OrderPaid",
    "OrderReversed",
    "ResumePlan",
    "UnlockTexts",
    "PlanShared",
    "MemberLeft",
    "SweepMessages",
    "DeleteConversation",
    "WaitingForRadio",
    "RefundPost",
    "PacketIdAdded",
    "DisableWebhook",
    "WithdrawTraffic",
];
/// The variants of `NodeMessage` in format 2.
const NODE_MESSAGES: [&str; 21] = [
    "Deliver",
    "Transmitted",
    "Timeout",
    "Expired",
    "AccountDeleted",
    "ReleaseNumber",
    "Linked",
    "Unlinked",
    "SenderSuspended",
    "ExpireFormerOwner",
    "ExpireRadio",
    "ResendHeld",
    "ExpireUsedKey",
    "ExpireWeather",
    "ExpireListing",
    "Reserve",
    "ExpireReservation",
    "HandOver",
    "TakeOver",
    "Adopt",
    "ReleaseKey",
];
/// The number of fields of an account row in format 2, and the positions of two of them.
const ACCOUNT_FIELDS: usize = 17;
const INBOUND_COUNT: usize = 5;
const DELETED_SEQ: usize = 16;
/// The positions of two fields of a message row.
const RX: usize = 6;
const CREATED_SEQ: usize = 10;
/// The `InboxClass` of all received texts, and its digit in the index. Format 1 charged the plan
/// on arrival, so the texts are neither locked nor charged again.
const INBOX_CLASS: (&str, u8) = ("Opened", 3);
/// The owner of the node numbers of deleted accounts.
const DELETED_ACCOUNT: &str = "gone";
/// The time for which format 2 keeps such a number reserved.
const RETIRED_NUMBER_TTL_MS: u64 = 365 * 24 * 60 * 60 * 1000;

/// Converts the data row `name` of `entity`.
pub(super) fn convert_row(
    shard: &Shard<'_>,
    entity: Entity<'_>,
    name: &[u8],
    row: &[u8],
) -> Result<Change> {
    let row = match (entity.kind, name) {
        // Format 2 finds the accounts of a network by their charges.
        (kind::INDEX, [b'e', key @ ..])
            if entity.name.starts_with(b"20/") && !key.starts_with(b"suspended/") =>
        {
            return Ok(Change::Remove);
        }
        (kind::ACCOUNT, b"") => edit_struct(row, 13, |it| convert_account(shard, entity, it))?,
        // The rate limit for each gateway is gone, and the inbox's index has taken its prefix.
        (kind::ACCOUNT, [b'i', b'/', ..]) => return Ok(Change::Remove),
        (kind::ACCOUNT, [b'm', b'/', ..]) => edit_struct(row, 17, |message| {
            let class = if message[RX].is_nil() { Nil } else { INBOX_CLASS.0.into() };
            message.extend([class, false.into(), array![]]); // and is_locked, copies
            Ok(())
        })?,
        (kind::ACCOUNT, b"origin") => edit_struct(row, 2, |origin| {
            origin[1] = shard.clock.creation_time(origin[1].unsigned()?);
            ledger::convert_network(&mut origin[0])
        })?,
        (kind::ACCOUNT, [b't', b'/', ..]) => {
            return add_to_inbox(shard, entity, row).map(|()| Change::Keep);
        }
        (kind::NODE, b"") => edit_struct(row, 9, |node| convert_node(shard, entity, node))?,
        (kind::NODE, b"keys") => edit_struct(row, 4, |keys| {
            keys.push(Nil); // signing_key
            Ok(())
        })?,
        (kind::NODE, [b'o', b'/', ..]) => edit_struct(row, 12, |it| convert_request(&mut it[0]))?,
        (kind::CHANNEL, b"") => edit_struct(row, 4, |channel| {
            channel.pop(); // inbound_due_ms
            Ok(())
        })?,
        (kind::TOTALS, b"") => return convert_totals(row),
        // A restore starts the search for lost payments again in any case.
        (kind::OPEN_ORDERS, b"scan") => return Ok(Change::Remove),
        (kind::OPEN_ORDERS, [_, ..]) if name.iter().all(u8::is_ascii_hexdigit) => {
            values::encode(&ledger::network(values::decode(row)?.unsigned()?).into())
        }
        (kind::WEBHOOK_LIST, [b'o', b'n', b'/', ..] | [b'o', b'f', b'f', b'/', ..]) => {
            edit_struct(row, 2, |owner| ledger::convert_network(&mut owner[1]))?
        }
        _ => return Ok(Change::Keep),
    };
    Ok(Change::Replace(row))
}

/// Returns the new name of a row that counts a network's orders or webhooks.
pub(super) fn rename_network_count(name: &[u8]) -> Option<Vec<u8>> {
    let id = u64::from_str_radix(str::from_utf8(name.strip_prefix(b"n/")?).ok()?, 16).ok()?;
    Some(format!("n/{:016x}", ledger::network(id)).into_bytes())
}

fn convert_account(shard: &Shard<'_>, entity: Entity<'_>, account: &mut Vec<Value>) -> Result<()> {
    // node, last_packet_id, send_due_ms, last_change_seq, message_count, node_attempts, grant,
    // suspended_grants, paid_periods, shared_grants, usage, last_push_ms, packet_id_epoch
    convert_usage(&mut account[10])?;
    for suspended in account[7].items()? {
        convert_usage(&mut suspended.fields(3)?[1])?;
    }
    // An account can share only one plan in format 2. It keeps the plan that it is using, or else
    // the plan that ended last.
    let mut shared = std::mem::take(account[9].items()?);
    let end_ms = |shared: &Value| shared[1][1][1].as_u64();
    let active = shared.iter().position(|it| end_ms(it) > Some(shard.clock.date_ms()));
    let new_owner = shard.new_members.get(entity.name).map(|owner| array![owner.as_str(), Nil]);
    let chosen = active.map(|index| shared.swap_remove(index)).or(new_owner);
    let chosen = chosen.or_else(|| shared.into_iter().max_by_key(end_ms)).unwrap_or(Nil);
    account.splice(9..=9, [chosen[0].clone(), chosen[1].clone()]); // plan_owner, shared_grant
    account.insert(6, array![]); // former_numbers
    account.insert(INBOUND_COUNT, 0.into());
    account.push(0.into()); // deleted_seq
    Ok(())
}

fn convert_usage(usage: &mut Value) -> Result<()> {
    usage.fields(6)?.insert(5, 0.into()); // discarded
    Ok(())
}

/// Counts and indexes the message that a conversation's entry refers to, if a radio sent it.
fn add_to_inbox(shard: &Shard<'_>, account: Entity<'_>, entry: &[u8]) -> Result<()> {
    let hash = blake3::hash(values::decode(entry)?.text()?.as_bytes());
    let message =
        shard.output.get(&account.row(format!("m/{:.32}", hash.to_hex().as_str()).as_bytes()))?;
    let Some(message) = message.filter(|message| !message[RX].is_nil()) else { return Ok(()) };
    let name = format!("i/{}{:016x}", INBOX_CLASS.1, message[CREATED_SEQ].unsigned()?);
    shard.output.copy(&account.row(name.as_bytes()), entry)?;
    let count = |fields: &mut Vec<Value>| {
        fields[INBOUND_COUNT] = (fields[INBOUND_COUNT].unsigned()? + 1).into();
        Ok(())
    };
    shard.output.update(&account.row(b""), ACCOUNT_FIELDS, count).map(drop)
}

/// Records that the account was deleted at the change `seq`. Format 1 kept that number in the
/// message that removes the deleted texts.
fn mark_deleted(shard: &Shard<'_>, account: Entity<'_>, seq: u64) -> Result<()> {
    let mark = |fields: &mut Vec<Value>| {
        let (seq, mut remaining) = (seq.max(fields[DELETED_SEQ].unsigned()?), 0_u64);
        shard.output.for_each(account.row(b"m/"), &account.row(b"m0"), |message| {
            remaining += u64::from(!message[RX].is_nil() && message[CREATED_SEQ].unsigned()? > seq);
            Ok(())
        })?;
        (fields[INBOUND_COUNT], fields[DELETED_SEQ]) = (remaining.into(), seq.into());
        Ok(())
    };
    shard.output.update(&account.row(b""), ACCOUNT_FIELDS, mark).map(drop)
}

fn convert_node(shard: &Shard<'_>, entity: Entity<'_>, node: &mut Vec<Value>) -> Result<()> {
    node.pop(); // reply_target, which is also the first entry in the row `authors`
    // Format 2 remembers authenticated and plaintext commands separately.
    node[6] = array![node[6].clone(), node[6].clone()];
    if node[0].as_str() != Some(DELETED_ACCOUNT) {
        return Ok(());
    }
    let release = Some(DELETED_ACCOUNT.into());
    let release = values::encode_variant(&NODE_MESSAGES, "ReleaseNumber", release)?;
    let due_ms = shard.clock.now_ms.saturating_add(RETIRED_NUMBER_TTL_MS);
    let timer = entity.key(part::TIMER, b"retired");
    shard.output.put(&timer, values::encode(&array![due_ms, &release[..]]))?;
    let due = keys::shard_row(shard::DUE, &[&due_ms.to_be_bytes(), &timer]);
    shard.output.put(&due, Bytes::from_static(&[PLAIN_VERSION]))
}

fn convert_request(request: &mut Value) -> Result<()> {
    request.fields(6)?.insert(4, array![]); // former_numbers
    Ok(())
}

/// Converts the number of refunded messages, or a message that adds to it.
pub(super) fn convert_totals(refunded: &[u8]) -> Result<Change> {
    let totals = array![values::decode(refunded)?.unsigned()?, 0, 0]; // and evicted, expired
    Ok(Change::Replace(values::encode_struct(&totals)))
}

/// Returns the owner of the plan that `message` adds its recipient to.
pub(super) fn sharing_owner(message: &[u8]) -> Option<String> {
    let (name, data) = values::decode(message).ok()?.into_variant().ok()?;
    let data = data.filter(|data| name == "PlanShared" && !data[1].is_nil())?;
    data[0].as_str().map(str::to_owned)
}

/// Converts a message to an account. `account` is that account, if the message is stored with it.
pub(super) fn convert_account_message(
    shard: &Shard<'_>,
    account: Option<Entity<'_>>,
    message: &[u8],
) -> Result<Change> {
    let (name, mut data) = values::decode(message)?.into_variant()?;
    match name.as_str() {
        "ExpireInboundRate" => return Ok(Change::Remove),
        // The owner is the message's sender.
        "PlanShared" => data = Some(data.ok_or(Malformed)?.fields(2)?.swap_remove(1)),
        "SweepMessages" => {
            let seq = data.take().ok_or(Malformed)?.unsigned()?;
            account.map_or(Ok(()), |account| mark_deleted(shard, account, seq))?;
        }
        _ => {}
    }
    values::encode_variant(&ACCOUNT_MESSAGES, &name, data).map(Change::Replace)
}

/// Converts a message to a radio.
pub(super) fn convert_node_message(message: &[u8]) -> Result<Change> {
    let (name, mut data) = values::decode(message)?.into_variant()?;
    match (name.as_str(), &mut data) {
        // Accepting a new key no longer fails the messages that wait for the radio.
        ("KeyAccepted", _) => return Ok(Change::Remove),
        ("Deliver", Some(data)) => convert_request(&mut data.fields(2)?[0])?,
        ("Adopt", Some(delivery)) => convert_request(&mut delivery.fields(12)?[0])?,
        ("TakeOver", Some(handover)) => drop(handover.fields(6)?.remove(2)), // reply_target
        _ => {}
    }
    values::encode_variant(&NODE_MESSAGES, &name, data).map(Change::Replace)
}
