//! The command-line code that needs no server crate, for `heliograph` and `heliograph-group`.
//!
//! [`client`] has the commands that act as a device, and [`context`] selects the cluster that a
//! command connects to. Every failure becomes an [`exit::ExitError`].

pub mod client;
pub mod clock;
pub mod console;
pub mod context;
pub mod exit;
pub mod fs_util;
pub mod help;
pub mod private_ca;
pub mod runtime;
pub mod signals;
pub mod table;
pub mod values;
