//! HTTP handlers with which a customer places, lists, reads and cancels orders.

use std::{cmp::Reverse, collections::BTreeSet, sync::Arc};

use axum::{Extension, extract::State};
use heliograph_cluster_api::{
    Feature,
    entities::{EntityId, Transaction, TxnError},
};
use heliograph_mesh_wire::api::{AccountOrders, CreatedOrder, Order, OrderRequest, OrderStatus};
use heliograph_server::{IdempotencyHeader, Json, Path, Problem, RequestBody};
use http::StatusCode;

use super::{
    order_status,
    routes::{BillingService, order_summary},
    rows::{OrderRow, order_entity},
};
use crate::{
    auth::VerifiedToken,
    codes,
    model::{
        account::{AccountRow, account_entity},
        account_orders::{AccountOrdersRow, ORDERS_KEY},
    },
    plan_catalog::Plan,
    plans::quota::MAX_GRANT_MONTHS,
    request::{BodyProblems, invalid_field},
    txn_helpers::update_row,
};

/// Orders a plan.
///
/// A retry with the same `Idempotency-Key` returns the same order.
#[utoipa::path(
    post, path = "/api/v1/mesh/billing/invoices", tag = "Mesh", operation_id = "order_plan",
    params(IdempotencyHeader),
    request_body = OrderRequest,
    responses(
        (status = 201, description = "The new order", body = CreatedOrder),
        BodyProblems, codes::NOT_FOUND, codes::BILLING_UNAVAILABLE, codes::INVALID_HEADER,
        codes::TOO_MANY_ORDERS,
    ),
)]
pub(crate) async fn create_order(
    State(service): State<Arc<BillingService>>,
    Extension(token): Extension<VerifiedToken>,
    idempotency: IdempotencyHeader,
    body: RequestBody,
) -> Result<(StatusCode, Json<CreatedOrder>), Problem> {
    let btcpay = service.btcpay()?;
    let OrderRequest { plan, months } = body.json().await?;
    let price = service.plans.by_name(&plan).and_then(Plan::price).ok_or_else(|| {
        invalid_field("plan", "unknown_value", "must be the name of a plan that has a price")
    })?;
    let amount = price.checked_mul(months).filter(|_| (1..=MAX_GRANT_MONTHS).contains(&months));
    let amount = amount.ok_or_else(|| {
        invalid_field("months", "out_of_range", format!("must be 1 to {MAX_GRANT_MONTHS}"))
    })?;
    let idempotency_key = idempotency.key(&token.account, &service.cluster.entities)?;
    // The order id must be impossible to guess, because it gives access to the order's checkout
    // URL.
    let name = format!("order {}", hex::encode(idempotency_key.0));
    let id = hex::encode(service.cluster.entities.derive_idempotency_key(&token.account, &name)?.0);
    let entity = order_entity(&id).expect("the generated order id has 32 hex digits");
    service.check_order_limit(&entity).await?;
    let new_order = OrderRow {
        account: token.account.clone(),
        plan,
        months,
        amount,
        currency: btcpay.config.currency.clone(),
        invoice: None,
        status: OrderStatus::Open,
        is_overpaid: false,
        is_listed: true,
        created_at_ms: 0,
    };
    let create = |txn: &mut Transaction<'_>| order_status::create_order(txn, &new_order);
    let order = service.cluster.transact_once(&entity, idempotency_key, create).await?;
    let (_, checkout) = match order.invoice {
        Some(invoice) => invoice,
        None => service.ensure_invoice(btcpay, (&id, &entity), &order).await?,
    };
    // Only now can the order be paid, so the list has no orders that a failure has left behind.
    update_list(&service, &token.account, |list| _ = list.entry(&id)).await?;
    let (amount, currency) = (order.amount.to_string(), order.currency);
    Ok((StatusCode::CREATED, Json(CreatedOrder { order_id: id, checkout, amount, currency })))
}

/// Lists the account's orders, with the status that the relay has stored.
///
/// The list has at most 240 orders. An order that was not paid leaves the list after 3 days.
#[utoipa::path(
    get, path = "/api/v1/mesh/billing/invoices", tag = "Mesh", operation_id = "list_own_orders",
    responses((status = 200, description = "The orders", body = AccountOrders)),
)]
pub(crate) async fn list_own_orders(
    State(service): State<Arc<BillingService>>,
    Extension(token): Extension<VerifiedToken>,
) -> Result<Json<AccountOrders>, Problem> {
    let read = |txn: &mut Transaction<'_>| {
        let account: AccountRow = txn.get("")?.unwrap_or_default();
        Ok::<_, TxnError>((account.paid_periods, load_list(txn)?))
    };
    let (paid_periods, list) = service.cluster.read(&account_entity(&token.account), read).await?;
    // The list lacks the payments that were made in format 2, or that a restore has lost.
    let mut ids: BTreeSet<_> = paid_periods.into_iter().map(|paid| paid.order_id).collect();
    ids.extend(list.orders.iter().map(|order| order.id.clone()));
    let (entities, ids): (_, Vec<_>) =
        ids.into_iter().filter_map(|id| Some((order_entity(&id)?, id))).unzip();
    let rows = service.cluster.read_each(entities, |txn| txn.get::<OrderRow>("")).await?;
    let rows = rows.into_iter().map(|row| row.filter(|order| !order.is_abandoned()));
    let mut found: Vec<_> = ids.into_iter().zip(rows).collect();
    found.sort_by_key(|(_, order)| Reverse(order.as_ref().map(|order| order.created_at_ms)));
    let tidy = |list: &mut AccountOrdersRow| {
        for (id, order) in found.iter().rev() {
            match order {
                Some(_) => _ = list.entry(id),
                None => list.orders.retain(|listed| listed.id != *id),
            }
        }
    };
    // A full quota must not hide the orders, and the next request repeats the change.
    _ = update_list(&service, &token.account, tidy).await;
    let orders = found.into_iter().filter_map(|(id, order)| Some(view(id, order?, &list)));
    Ok(Json(AccountOrders { orders: orders.collect() }))
}

/// Returns the status of an order.
///
/// If the order is open, the server first asks the billing server for payments, unless it is busy.
#[utoipa::path(
    get, path = "/api/v1/mesh/billing/invoices/{order_id}", tag = "Mesh",
    operation_id = "ask_order",
    params(("order_id", description = "The id of the order")),
    responses((status = 200, description = "The order", body = Order), codes::NOT_FOUND),
)]
pub(crate) async fn get_order(
    State(service): State<Arc<BillingService>>,
    Extension(token): Extension<VerifiedToken>,
    Path(id): Path<String>,
) -> Result<Json<Order>, Problem> {
    let (entity, mut order) = find_own_order(&service, &token, &id).await?;
    let mut check_failed = order.status == OrderStatus::Open;
    if check_failed
        && let Ok(_permit) = service.poll_permits.try_acquire()
        && let Ok(status) = service.sync_order(&id, &entity).await
    {
        (order.status, check_failed) = (status, false);
    }
    // Only the browser that placed an order in format 2 knows its id, and so adds it to the list.
    if order.invoice.is_some() && !order.is_abandoned() {
        _ = update_list(&service, &token.account, |list| _ = list.entry(&id)).await;
    }
    let list = service.cluster.read(&account_entity(&token.account), load_list).await?;
    Ok(Json(Order { check_failed, ..view(id, order, &list) }))
}

/// Cancels an order that is not paid, and returns the order.
///
/// The invoice stays valid until it expires, so a payment that is on its way still grants the plan.
/// The request is safe to repeat, and changes only an open order.
#[utoipa::path(
    delete, path = "/api/v1/mesh/billing/invoices/{order_id}", tag = "Mesh",
    operation_id = "cancel_order",
    params(("order_id", description = "The id of the order")),
    responses(
        (status = 200, description = "The order", body = Order),
        codes::NOT_FOUND, codes::CONFLICT,
    ),
)]
pub(crate) async fn cancel_order(
    State(service): State<Arc<BillingService>>,
    Extension(token): Extension<VerifiedToken>,
    Path(id): Path<String>,
) -> Result<Json<Order>, Problem> {
    let (_, order) = find_own_order(&service, &token, &id).await?;
    if !service.cluster.has_feature(Feature::Format3) {
        let detail = "Orders can be canceled after the operator has run `cluster finish-upgrade`.";
        return Err(Problem::from(codes::CONFLICT).detail(detail));
    }
    // The invoice is not marked as invalid, because BTCPay would then not settle it if it is paid.
    let cancel = |list: &mut AccountOrdersRow| {
        if order.status == OrderStatus::Open {
            list.entry(&id).is_canceled = true;
        }
    };
    let list = update_list(&service, &token.account, cancel).await?;
    Ok(Json(view(id, order, &list)))
}

async fn find_own_order(
    service: &BillingService,
    token: &VerifiedToken,
    id: &str,
) -> Result<(EntityId, OrderRow), Problem> {
    let entity = order_entity(id).ok_or(codes::NOT_FOUND)?;
    let order = service.cluster.get::<OrderRow>(&entity).await?;
    Ok((entity, order.filter(|order| order.account == token.account).ok_or(codes::NOT_FOUND)?))
}

fn load_list(txn: &mut Transaction<'_>) -> Result<AccountOrdersRow, TxnError> {
    Ok(txn.get(ORDERS_KEY)?.unwrap_or_default())
}

/// Changes an account's list of orders, and returns the list. Costs only a read if the list stays
/// the same, and changes nothing before format 3.
async fn update_list(
    service: &BillingService,
    account: &str,
    change: impl Fn(&mut AccountOrdersRow),
) -> Result<AccountOrdersRow, Problem> {
    let (cluster, account) = (&service.cluster, account_entity(account));
    let stored = cluster.read(&account, load_list).await?;
    let mut list = stored.clone();
    change(&mut list);
    if list == stored || !cluster.has_feature(Feature::Format3) {
        return Ok(stored);
    }
    let update = |txn: &mut Transaction<'_>| update_row(txn, ORDERS_KEY, &change);
    cluster.transact(&account, update).await?;
    Ok(list)
}

/// Returns an order as its customer sees it. A payment overrides a cancellation.
fn view(id: String, order: OrderRow, list: &AccountOrdersRow) -> Order {
    let is_canceled = list.is_canceled(&id);
    let mut summary = order_summary(id, &order);
    if is_canceled && order.status == OrderStatus::Open {
        summary.state = OrderStatus::Closed;
    }
    Order {
        summary,
        checkout: order.invoice.map(|(_, checkout_url)| checkout_url),
        created: order.created_at_ms / 1000,
        is_canceled,
        check_failed: false,
    }
}
