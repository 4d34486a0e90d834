//! Admin endpoints with which operators hide content and approve outside replies.

pub(crate) mod approval;
pub(crate) mod routes;
mod survey;
