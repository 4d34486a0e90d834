//! Tests a cluster that already exists, while its operator injects the faults.
//!
//! An [`ExternalRun`] uses only the client API and, optionally, the admin API. It registers its own
//! devices, sends messages between them, and checks for loss, duplicates, reordering and downtime.
//! Its memory use does not grow with the duration of the run.
//!
//! * `command` defines the command line, and `run` starts and ends a run.
//! * `target` creates the clients, and `devices` registers and removes the test devices.
//! * `cluster_events` polls the admin API.

mod cluster_events;
mod command;
mod devices;
mod run;
mod target;

pub use self::{
    command::{CleanupArgs, ExternalArgs},
    devices::{CleanupResult, CleanupState},
    run::{EVENTS_FILE, ExternalRun, Options, Progress},
    target::{AdminAccess, Target},
};
