//! Contexts: named sets of connection options, as in `kubectl` and `nats`.
//!
//! - [`command`]: `heliograph context`.
//! - [`select`]: decides which context a command uses.
//! - [`store`]: the files that hold saved contexts.
//! - [`dev_cluster`]: finds a running `heliograph dev`, which is the built-in context `dev`.

pub mod command;
mod dev_cluster;
mod select;
mod store;

pub use self::{
    command::ContextCommand,
    dev_cluster::{
        DEFAULT_DATA_DIR, DevCluster, DevNode, DevRegistration, LOCK_FILE, MANIFEST_FILE,
    },
    select::{ClusterContext, ContextArgs, EXAMPLE_DEVICES},
    store::ContextSettings,
};
