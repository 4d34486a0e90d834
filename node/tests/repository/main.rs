//! What holds for the whole repository: its layers, dependencies, chart and lists.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod alerts;
mod dependencies;
mod document_paths;
mod feature_unification;
mod helm_chart;
mod helm_template;
mod helm_values;
mod layers;
mod metrics;
mod module_cycles;
