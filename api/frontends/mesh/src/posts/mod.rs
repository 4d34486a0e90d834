//! Posts on the channels that the operator has opened to web users.
//!
//! - `timeline`: stores a channel's posts, and queues web users' posts at the channel's gateways.
//! - `submission`: charges a web user's post to the user's account.
//! - `reception`: stores the posts of radios.
//! - `routes`: the HTTP handlers.

pub(crate) mod reception;
pub(crate) mod routes;
pub(crate) mod submission;
#[cfg(test)]
mod tests;
pub(crate) mod timeline;

pub(crate) use timeline::CHANNEL_HANDLER;
