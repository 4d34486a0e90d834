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

use heliograph_cluster_api::{
    entities::{Entities, Transaction},
    model::DeviceId,
};
use heliograph_server::Problem;
use tokio::time::Instant;

pub(crate) use self::{
    allowance::Relation,
    routes::KeyPackageService,
    stock::{Claimed, KeyPackageHandler},
};

/// Returns `true` if the device has published key packages, even if all of them were handed out.
pub(crate) async fn has_key_packages(
    entities: &Entities,
    device: &DeviceId,
    deadline: Instant,
) -> Result<bool, Problem> {
    let read = |txn: &mut Transaction<'_>| txn.get::<rows::Stock>(rows::STOCK_KEY);
    let stock = entities.for_large_entities().read(&rows::entity(device), deadline, read).await?;
    Ok(stock.is_some())
}
