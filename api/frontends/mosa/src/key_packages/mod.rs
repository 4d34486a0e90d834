//! MLS key packages, which a device publishes so that other devices can add it to groups.
//!
//! Each device has one entity. `rows` defines its rows, `allowance` decides who may take a
//! single-use package, and `stock` has the transactions. Groups depend on this module and claims
//! depend on groups, so the route for claims is in [`crate::key_package_claims`].

mod allowance;
pub(crate) mod routes;
mod rows;
mod stock;
#[cfg(test)]
mod tests;

pub(crate) use self::{
    allowance::Relation,
    routes::{claim, erase},
    stock::{Claimed, KEY_PACKAGE_HANDLER},
};
