//! TODO: describe this module.

mod cluster;
mod config_drift;
mod console;
mod devices;
mod doctor_and_audit;
mod membership;
mod runbooks;
mod settings;
