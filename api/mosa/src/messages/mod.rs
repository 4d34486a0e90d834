//! REST endpoints for messages, with the mailbox cursor and the format of stored message metadata.

pub(crate) mod cursor;
pub(crate) mod routes;
