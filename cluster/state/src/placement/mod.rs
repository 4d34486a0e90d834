//! The placement planner, which assigns replicas to nodes. It performs no I/O.
//!
//! The controller on the metadata leader builds a [`ClusterView`] and
//! commits the resulting [`PlacementStep`]s.
//!
//! The planner guarantees the following, and its tests check each point:
//!
//! - A group's replicas are on distinct nodes and spread across zones as evenly as possible.
//! - A group's target is in the order of the leader zones, and the first of these zones have a
//!   replica. The order does not depend on which nodes are live.
//! - A group that is still moving is left alone, unless its destination node is lost, leaving
//!   or in a zone that stays down, or unless an optional move delays a repair.
//! - A step changes one replica, replaces at most a minority of the voters, and keeps a live
//!   majority.
//! - Every step improves the placement, so planning terminates and a balanced cluster needs no
//!   steps.

mod balance;
mod entry_points;
mod initial;
mod leader_zones;
mod observe;
mod planner_state;
mod repair;
mod view;
mod zone_outages;

pub use entry_points::{count_remaining_moves, plan};
pub use initial::initial_placement;
pub use observe::{NodeLiveness, observe};
pub use view::{
    ClusterView, GroupView, MoveReason, NodeView, PlacementStatus, PlacementStep, PlannerLimits,
};
pub use zone_outages::{ZoneOutages, down_zones};

#[cfg(test)]
mod leader_zone_tests;
#[cfg(test)]
mod planner_tests;
#[cfg(test)]
mod scale_tests;
#[cfg(test)]
mod zone_outage_tests;
