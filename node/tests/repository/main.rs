//! Repository-wide checks of crate layers, dependencies, the Helm chart and the documentation.

#![allow(clippy::unwrap_used, reason = "test helpers report failure by panicking")]

mod alerts;
mod console_errors;
mod dependencies;
mod document_paths;
mod error_reference;
mod feature_unification;
mod file_readers;
mod helm_chart;
mod helm_customization;
mod helm_membership;
mod helm_reference;
mod helm_regions;
mod helm_values;
mod ignored_tests;
mod layers;
mod metrics;
mod module_cycles;
mod page_errors;
mod row_fixtures;
mod row_policies;
mod row_types;
mod size_limits;
mod sources;
mod task_spawning;
mod versions;
