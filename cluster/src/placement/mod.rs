//! Which node holds which replica, and what is to move next. Pure: functions of (nodes with their
//! zones and standings, groups, bounds) → new targets. Owned by the controller on the meta leader
//! (`actors/controller.rs`), which fills the [`ClusterView`] and writes the [`PlacementStep`]s.
//!
//! What it promises of each step, and its tests hold it to:
//! - replicas of a group are on distinct nodes, and spread over zones as evenly as nodes allow;
//! - a group whose last change has not settled is left alone, unless what it waits for is gone;
//! - one replica a step, never more than a minority of the voters, and never so that the live ones
//!   are no majority;
//! - steps only ever improve what is there: a balanced cluster plans nothing, and planning ends.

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
