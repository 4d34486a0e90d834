//! Black-box fault-injection tests and load benchmarks for Heliograph clusters.
//!
//! This crate drives the built `heliograph` binary over real sockets, as a client or an operator
//! would. The design follows Jepsen. A run records a [`history`] of operations and their results,
//! with monotonic timestamps. The checkers are pure functions of that history, and are tested with
//! histories that they must reject.
//!
//! * [`cluster`] starts, kills, restarts and cleans up local node processes.
//! * [`faults`] defines the faults, and [`nemesis`] injects them and records them in the history.
//! * [`wire`] contains protocol clients that are independent of the server's code.
//! * [`workload`] has the driver that sends and receives the messages of every kind of run.
//! * [`recorder`] passes each operation to the message checker and the [`timeline`]. Runs that
//!   inject faults also keep the history.
//! * [`mod@checker`] checks a history and returns a verdict, and [`report`] presents the results.
//! * [`scenario`] combines a cluster, a workload and the checkers for use in tests.
//! * [`mod@run`] runs a fault profile for the `chaos` program.
//! * [`external`] tests a cluster that already exists, while its operator injects the faults.
//! * [`namespace`] creates a private network namespace, and [`fd_limit`] raises the file descriptor
//!   limit.
//! * [`load`] measures throughput, latency and memory use for the `load` program.
//!
//! # Example
//!
//! Check a history in which the cluster accepted a message but never delivered it.
//!
//! ```
//! use std::time::Duration;
//!
//! use heliograph_chaos_tests::{
//!     checker::{Anomaly, safety::messages},
//!     history::{Event, History, MailboxNumber, MessageNumber, Operation, Phase},
//! };
//!
//! let (mailbox, message) = (MailboxNumber(1), MessageNumber(1));
//! let send = Operation::Send { mailbox, priority: 0, message };
//! let event = |millis, phase, operation| Event {
//!     at: Duration::from_millis(millis),
//!     process: 1,
//!     phase,
//!     operation,
//! };
//! let events = vec![
//!     event(0, Phase::Invoke, send.clone()),
//!     event(5, Phase::Ok, send),
//!     event(900, Phase::Ok, Operation::FinalRead { mailbox, pending: 0 }),
//! ];
//!
//! let result = messages::check(&History { events }).loss;
//! assert_eq!(result.anomalies, [Anomaly::Lost { mailbox, message }]);
//! ```

mod address;
mod binary;
pub mod checker;
pub mod clock;
pub mod cluster;
pub mod external;
pub mod faults;
pub mod fd_limit;
pub mod histogram;
pub mod history;
pub mod load;
pub mod namespace;
pub mod nemesis;
pub mod recorder;
pub mod report;
pub mod run;
pub mod scenario;
mod text;
pub mod timeline;
pub mod wire;
pub mod workload;

#[cfg(feature = "workspace-hack")]
use heliograph_workspace_hack as _;
