//! Rate limits on Mosaic reads and writes, per client IP address.

pub(crate) mod read;
pub(crate) mod write;
