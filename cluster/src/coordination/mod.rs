//! TODO: describe this module.

pub(crate) mod bootstrap;
pub(crate) mod disk_watchdog;
pub(crate) mod drain;
pub(crate) mod election;
pub(crate) mod fail_safe;
pub(crate) mod heartbeat;
pub(crate) mod metadata_client;
