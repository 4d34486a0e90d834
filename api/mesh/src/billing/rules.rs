//! What becomes of orders.

use std::time::Duration;

use heliograph_cluster_api::entities::{
    EntityHandler, EntityKind, EntityMessage, HandlerError, Transaction, TxnError,
};

use super::{
    btcpay::{Invoice, InvoiceStatus},
    rows::{IsOpen, OPEN_ORDERS_KIND, OrderRow, OrderStatus, open_orders_entity},
};
use crate::{accounts::rows::account_entity, messages};

/// How long an order is looked after: BTCPay watches an invoice for a day, and whoever marks one by hand does it soon.
const ORDER_TRACKING_PERIOD: Duration = Duration::from_secs(3 * 24 * 60 * 60);
/// Orders that are open at once: beyond them people have to wait until some are paid or over.
const MAX_OPEN_ORDERS: usize = 10_000;

/// What an invoice says of its order. It is believed only where all that was asked for is as it was asked.
pub(super) fn classify_invoice(order: &OrderRow, id: &str, invoice: &Invoice) -> OrderStatus {
    let matches_order = invoice.order_id() == Some(id)
        && invoice.amount() == Some(order.amount)
        && invoice.currency == order.currency;
    match invoice.status {
        InvoiceStatus::Settled if matches_order => OrderStatus::Paid,
        InvoiceStatus::Settled => OrderStatus::NeedsReview,
        // Money came, and not as it should.
        InvoiceStatus::Expired | InvoiceStatus::Invalid if invoice.has_irregular_payment() => {
            OrderStatus::NeedsReview
        }
        InvoiceStatus::Expired | InvoiceStatus::Invalid => OrderStatus::Closed,
        InvoiceStatus::New => OrderStatus::Open,
    }
}

/// What all invoices of an order come to: one that is paid is enough, and one that can be paid is better than one that
/// could.
pub(super) fn combine_statuses(statuses: impl Iterator<Item = OrderStatus>) -> OrderStatus {
    let rank = |status: &OrderStatus| match status {
        OrderStatus::Paid => 3,
        OrderStatus::NeedsReview => 2,
        OrderStatus::Open => 1,
        OrderStatus::Closed => 0,
    };
    statuses.max_by_key(rank).unwrap_or(OrderStatus::Open)
}

/// Keeps an order; the one that is there where it was made before.
pub(super) fn create_order(
    txn: &mut Transaction<'_>,
    new_order: &OrderRow,
) -> Result<OrderRow, TxnError> {
    if let Some(existing) = txn.get::<OrderRow>("")? {
        return Ok(existing);
    }
    let order = OrderRow { created_at_ms: txn.latest_date()?, ..new_order.clone() };
    txn.put("", &order);
    txn.send_to_entity(&open_orders_entity(), &IsOpen(true));
    Ok(order)
}

/// Keeps the order's invoice; the one that it has where another node was quicker.
pub(super) fn attach_invoice(
    txn: &mut Transaction<'_>,
    invoice: &(String, String),
) -> Result<Option<(String, String)>, TxnError> {
    let Some(order) = txn.get::<OrderRow>("")? else { return Ok(None) };
    if order.invoice.is_some() {
        return Ok(order.invoice);
    }
    txn.put("", &OrderRow { invoice: Some(invoice.clone()), ..order });
    Ok(Some(invoice.clone()))
}

/// The order's invoices were looked at. What is paid gives its account the plan, once; money that does not come after
/// all takes it back.
pub(super) fn update_status(
    txn: &mut Transaction<'_>,
    (observed, is_overpaid): (OrderStatus, bool),
) -> Result<OrderStatus, TxnError> {
    let Some(order) = txn.get::<OrderRow>("")? else { return Ok(OrderStatus::Closed) };
    let is_old =
        txn.now()?.saturating_sub(order.created_at_ms) > ORDER_TRACKING_PERIOD.as_millis() as u64;
    let status = match observed {
        // Whatever the server has forgotten since.
        OrderStatus::Open if order.status == OrderStatus::Paid => OrderStatus::Paid,
        OrderStatus::Open if is_old => OrderStatus::Closed,
        observed => observed,
    };
    let notification = match (order.status == OrderStatus::Paid, status == OrderStatus::Paid) {
        (false, true) => {
            Some(messages::AccountMessage::OrderPaid(order.plan.clone(), order.months))
        }
        (true, false) => Some(messages::AccountMessage::OrderReversed),
        _ => None,
    };
    if let Some(notification) = notification {
        txn.send_to_entity(&account_entity(&order.account), &notification);
    }
    // Somebody may pay late, or wants back what was too much.
    let is_listed = match status {
        OrderStatus::Open | OrderStatus::NeedsReview => true,
        OrderStatus::Closed => !is_old,
        OrderStatus::Paid => is_overpaid && !is_old,
    };
    if is_listed != order.is_listed {
        txn.send_to_entity(&open_orders_entity(), &IsOpen(is_listed));
    }
    let updated = OrderRow { status, is_overpaid, is_listed, ..order.clone() };
    if updated != order {
        txn.put("", &updated);
    }
    Ok(status)
}

/// The ids of orders that are looked after.
pub(super) fn list_open_orders(txn: &mut Transaction<'_>) -> Result<Vec<String>, TxnError> {
    let entries = txn.scan::<IsOpen>("", "g", MAX_OPEN_ORDERS)?;
    Ok(entries.iter().map(|(id, _)| String::from_utf8_lossy(id).into_owned()).collect())
}

/// The list of orders that are looked after, which each tells about itself.
pub(crate) struct OpenOrdersHandler;

impl EntityHandler for OpenOrdersHandler {
    fn kind(&self) -> EntityKind {
        OPEN_ORDERS_KIND
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        let IsOpen(is_open) = message.decode()?;
        let id = message.from.key.as_str();
        match is_open {
            true => txn.put(id, &IsOpen(true)),
            false => txn.delete(id),
        }
        Ok(())
    }
}
