//! TODO: describe this module.

pub(crate) mod bulk_faults;
pub(crate) mod cluster;
pub(crate) mod device;
mod slow_log;
