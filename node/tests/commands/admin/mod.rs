//! Tests of the operator's tools: admin commands, the console and the runbooks.

mod apply;
mod audit;
mod cluster;
mod config_drift;
mod console;
mod devices;
mod doctor;
mod membership;
mod roles;
mod runbooks;
mod settings;
mod splits;
