//! The placement planner, which assigns replicas to nodes. It performs no I/O.
//!
//! The controller on the metadata leader (`membership/controller.rs`) builds a [`ClusterView`] and
//! commits the resulting [`PlacementStep`]s.
//!
//! The planner guarantees the following, and its tests check each point:
//!
//! - A group's replicas are on distinct nodes and spread across zones as evenly as possible.
//! - A group that is still moving is left alone, unless its destination node is lost or leaving.
//! - A step changes one replica, replaces at most a minority of the voters, and keeps a live
//!   majority.
//! - Every step improves the placement, so planning terminates and a balanced cluster needs no
//!   steps.

mod balance_leaders;
mod balance_replicas;
mod initial;
mod observe;
mod planner;
mod planner_state;
mod repair;
mod view;

pub(crate) use initial::initial_placement;
pub(crate) use observe::{NodeLiveness, observe};
pub(crate) use planner::{count_remaining_moves, plan};
pub(crate) use view::{ClusterView, PlacementStatus, PlacementStep, PlannerLimits};
#[cfg(test)]
pub(crate) use view::{GroupView, NodeView};

#[cfg(test)]
mod planner_tests;
#[cfg(test)]
mod scale_tests;
