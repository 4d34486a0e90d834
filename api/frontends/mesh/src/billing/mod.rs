//! Payment for plans through the operator's BTCPay server.
//!
//! An **order** is an entity that records a plan and its configured price. BTCPay creates an
//! invoice for it and sends a webhook when the invoice changes. The webhook only triggers a new
//! fetch of the invoice, and `order_status::classify_invoice` decides from that data. A paid order
//! grants its plan exactly once. The account lists its orders, and records which of them the
//! customer has canceled (`order_routes`).
//!
//! Each invoice holds an encrypted copy of its order (`order_copy`). After a restore, the cluster
//! reads all invoices (`invoice_scan`) and recreates the orders that it has lost.

mod btcpay;
mod invoice_scan;
mod order_copy;
pub(crate) mod order_routes;
mod order_status;
mod reconcile;
pub(crate) mod routes;
pub(crate) mod rows;

pub use btcpay::BillingConfig;
pub(crate) use btcpay::BtcPayClient;
pub(crate) use order_status::{OPEN_ORDERS_HANDLER, delete_unpaid};
pub(crate) use reconcile::OrderReconciler;
pub(crate) use routes::BillingService;
