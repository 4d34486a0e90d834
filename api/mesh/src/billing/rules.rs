//! What becomes of orders.

use std::time::Duration;

use heliograph_contracts::entities::{Domain, EntityKind, Failure, Message, Rows, Stop};

use super::{
    btcpay::{Invoice, Status},
    rows::{IsOpen, OPEN, Order, Stage, open},
};
use crate::{accounts::rows::account, messages};

/// How long an order is looked after: BTCPay watches an invoice for a day, and whoever marks one by hand does it soon.
const TIME: Duration = Duration::from_secs(3 * 24 * 60 * 60);
/// Orders that are open at once: beyond them people have to wait until some are paid or over.
const OPEN_MAX: usize = 10_000;

/// What an invoice says of its order. It is believed only where all that was asked for is as it was asked.
pub(super) fn judge(order: &Order, id: &str, invoice: &Invoice) -> Stage {
    let is_ours = invoice.order() == Some(id)
        && invoice.amount() == Some(order.amount)
        && invoice.currency == order.currency;
    match invoice.status {
        Status::Settled if is_ours => Stage::Paid,
        Status::Settled => Stage::Odd,
        // Money came, and not as it should.
        Status::Expired | Status::Invalid if invoice.has_some_money() => Stage::Odd,
        Status::Expired | Status::Invalid => Stage::Over,
        Status::New => Stage::Open,
    }
}

/// What all invoices of an order come to: one that is paid is enough, and one that can be paid is better than one that
/// could.
pub(super) fn sum(stages: impl Iterator<Item = Stage>) -> Stage {
    let rank = |stage: &Stage| match stage {
        Stage::Paid => 3,
        Stage::Odd => 2,
        Stage::Open => 1,
        Stage::Over => 0,
    };
    stages.max_by_key(rank).unwrap_or(Stage::Open)
}

/// Keeps an order; the one that is there where it was made before.
pub(super) fn create(rows: &mut Rows<'_>, wanted: &Order) -> Result<Order, Stop> {
    if let Some(known) = rows.get::<Order>("")? {
        return Ok(known);
    }
    let order = Order { at_ms: rows.latest_date()?, ..wanted.clone() };
    rows.put("", &order);
    rows.post(&open(), &IsOpen(true));
    Ok(order)
}

/// Keeps the order's invoice; the one that it has where another node was quicker.
pub(super) fn invoice(
    rows: &mut Rows<'_>,
    made: &(String, String),
) -> Result<Option<(String, String)>, Stop> {
    let Some(order) = rows.get::<Order>("")? else { return Ok(None) };
    if order.invoice.is_some() {
        return Ok(order.invoice);
    }
    rows.put("", &Order { invoice: Some(made.clone()), ..order });
    Ok(Some(made.clone()))
}

/// The order's invoices were looked at. What is paid gives its account the plan, once; money that does not come after
/// all takes it back.
pub(super) fn settle(
    rows: &mut Rows<'_>,
    (seen, is_overpaid): (Stage, bool),
) -> Result<Stage, Stop> {
    let Some(order) = rows.get::<Order>("")? else { return Ok(Stage::Over) };
    let is_old = rows.now()?.saturating_sub(order.at_ms) > TIME.as_millis() as u64;
    let stage = match seen {
        // Whatever the server has forgotten since.
        Stage::Open if order.stage == Stage::Paid => Stage::Paid,
        Stage::Open if is_old => Stage::Over,
        seen => seen,
    };
    let told = match (order.stage == Stage::Paid, stage == Stage::Paid) {
        (false, true) => Some(messages::Told::Paid(order.plan.clone(), order.months)),
        (true, false) => Some(messages::Told::Unpaid),
        _ => None,
    };
    if let Some(told) = told {
        rows.post(&account(&order.account), &told);
    }
    // Somebody may pay late, or wants back what was too much.
    let is_listed = match stage {
        Stage::Open | Stage::Odd => true,
        Stage::Over => !is_old,
        Stage::Paid => is_overpaid && !is_old,
    };
    if is_listed != order.is_listed {
        rows.post(&open(), &IsOpen(is_listed));
    }
    let new = Order { stage, is_overpaid, is_listed, ..order.clone() };
    if new != order {
        rows.put("", &new);
    }
    Ok(stage)
}

/// The ids of orders that are looked after.
pub(super) fn all(rows: &mut Rows<'_>) -> Result<Vec<String>, Stop> {
    let found = rows.scan::<IsOpen>("", "g", OPEN_MAX)?;
    Ok(found.iter().map(|(id, _)| String::from_utf8_lossy(id).into_owned()).collect())
}

/// The list of orders that are looked after, which each tells about itself.
pub(crate) struct OpenOrders;

impl Domain for OpenOrders {
    fn kind(&self) -> EntityKind {
        OPEN
    }

    fn receive(&self, rows: &mut Rows<'_>, message: &Message) -> Result<(), Failure> {
        let IsOpen(is_open) = message.read()?;
        let id = message.from.key.as_str();
        match is_open {
            true => rows.put(id, &IsOpen(true)),
            false => rows.delete(id),
        }
        Ok(())
    }
}
