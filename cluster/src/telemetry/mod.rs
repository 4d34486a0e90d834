//! The measurements that a node reports to operators.
//!
//! `metrics` names the metrics, [`traces`] records the spans of sampled
//! messages, and [`traffic`] counts messages for the metrics and the cluster status.

pub mod metrics;
pub(crate) mod traces;
pub(crate) mod traffic;
