//! Tests a cluster that already exists, while its operator injects the faults.
//!
//! An [`ExternalRun`] uses only the client API and, optionally, the admin API. It registers its own
//! devices, sends messages between them, and checks for loss, duplicates, reordering and downtime.
//! Its memory use does not grow with the duration of the run.
//!
//! * `command` defines the command line, and `run` starts and ends a run.
//! * `target` creates the clients, and `devices` registers and removes the test devices.
//! * `traffic` sends and receives, and `cluster_events` polls the admin API.
//! * `observations` collects the results, using a `ledger` for each mailbox and the `timeline`.
//! * `report` and `page` present the results.

mod cluster_events;
mod command;
mod devices;
mod ledger;
mod observations;
mod page;
mod report;
mod run;
mod target;
mod timeline;
mod traffic;

pub use self::{
    command::{CleanupArgs, ExternalArgs},
    devices::{Cleanup, CleanupState},
    ledger::Guarantee,
    observations::Progress,
    report::{Check, Findings, MessageCounts, Outcome, Report},
    run::{EVENTS_FILE, ExternalRun, HTML_FILE, JSON_FILE, Options},
    target::{AdminAccess, Target},
    timeline::{Downtime, Event, EventSource, Outage, Sample, Samples},
};
