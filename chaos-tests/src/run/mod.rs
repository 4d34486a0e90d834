//! A run of the product: a profile, a seed, a verdict with a report.
//!
//! * [`profile`]: what is done and expected, as TOML.
//! * [`schedule`]: what is done to whom, decided by the seed. Pure.
//! * [`observer`]: who says that it leads, again and again.
//! * [`runner`]: puts cluster, traffic, faults and checks together.
//! * [`run_helm_chart`]: the same for the pods of the Helm chart, with what operators do in place of faults.

mod helm;
mod observer;
pub mod profile;
mod runner;
mod schedule;

pub use self::{
    helm::run_helm_chart,
    profile::Profile,
    runner::{ProgressListener, RunConfig, RunResult, StopCondition, run},
};
