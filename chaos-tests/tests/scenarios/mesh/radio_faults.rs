//! Faults of the simulated radios: restarts, lost node databases, new keys, and movement.

use std::time::Duration;

use anyhow::Result;
use heliograph_mesh_sim::RadioAction;
use rand::{RngExt as _, rngs::SmallRng};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::site::{GATEWAY, HANDHELD, Site};

#[derive(Clone, Copy)]
enum Fault {
    GatewayRestarts,
    GatewayForgetsNodes,
    RadioRestarts,
    RadioForgetsNodes,
    RadioChangesKey,
    RadioLeavesCoverage,
    RadioRoams,
}

/// The faults take turns in this order, so that every round has all of them.
const FAULTS: [Fault; 7] = [
    Fault::GatewayRestarts,
    Fault::RadioLeavesCoverage,
    Fault::RadioRestarts,
    Fault::RadioRoams,
    Fault::GatewayForgetsNodes,
    Fault::RadioForgetsNodes,
    Fault::RadioChangesKey,
];

/// Injects faults at random `sites` until stopped, but at least one fault of each kind. All radios
/// are back in range of their own gateway when this returns.
pub(crate) async fn disturb_radios(
    sites: &[Site],
    mut rng: SmallRng,
    stop: &CancellationToken,
) -> Result<()> {
    for (count, fault) in FAULTS.into_iter().cycle().enumerate() {
        if count >= FAULTS.len() && stop.is_cancelled() {
            break;
        }
        sleep(Duration::from_millis(rng.random_range(1000..4000))).await;
        let index = rng.random_range(0..sites.len());
        let (site, absence) = (&sites[index], Duration::from_millis(rng.random_range(1000..6000)));
        match fault {
            Fault::GatewayRestarts => site.apply(GATEWAY, RadioAction::Restart).await,
            Fault::GatewayForgetsNodes => site.apply(GATEWAY, RadioAction::ForgetAllNodes).await,
            Fault::RadioRestarts => site.apply(HANDHELD, RadioAction::Restart).await,
            Fault::RadioForgetsNodes => site.apply(HANDHELD, RadioAction::ForgetAllNodes).await,
            Fault::RadioChangesKey => site.apply(HANDHELD, RadioAction::ChangeKey).await,
            Fault::RadioLeavesCoverage => {
                site.apply(HANDHELD, RadioAction::LeaveCoverage).await;
                sleep(absence).await;
                site.apply(HANDHELD, RadioAction::EnterCoverage).await;
            }
            Fault::RadioRoams => {
                let other = &sites[(index + 1) % sites.len()];
                let visitor = site.roam(HANDHELD, other).await?;
                sleep(absence).await;
                other.roam(visitor, site).await?;
            }
        }
    }
    Ok(())
}
