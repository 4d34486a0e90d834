//! Response bodies, response builders and problem documents (RFC 9457).

pub(crate) mod body;
pub(crate) mod build;
pub(crate) mod problem;
