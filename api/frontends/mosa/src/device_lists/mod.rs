//! Lists of the devices that belong to one user. A user is named by the id of its first device.
//!
//! `list` has the rows and transactions, and `notice_limit` protects a mailbox from a flood of
//! notices about changes. Clients do not trust a list, and verify each device's credential.

mod list;
mod notice_limit;
pub(crate) mod routes;

pub(crate) use self::{
    list::DEVICE_LIST_KIND, notice_limit::NoticeLimitHandler, routes::DeviceListService,
};
