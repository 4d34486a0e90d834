//! A run of the product: a profile, a seed, a verdict with a report.
//!
//! * [`profile`]: what is done and expected, as TOML.
//! * [`plan`]: what is done to whom, decided by the seed. Pure.
//! * [`observe`]: who says that it leads, again and again.
//! * [`driver`]: puts cluster, traffic, faults and checks together.
//! * [`run_helm_chart`]: the same for the pods of the Helm chart, with what operators do in place of faults.

mod chart;
mod driver;
mod observe;
mod plan;
pub mod profile;

pub use self::{
    chart::run_helm_chart,
    driver::{ProgressListener, RunConfig, RunResult, StopCondition, run},
    profile::Profile,
};
