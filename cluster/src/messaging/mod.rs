//! The layer that serves clients.
//!
//! A request enters at [`relay`], or at [`sessions`] if it belongs to a long-lived connection.
//! [`messages`], [`devices`], [`calls`] and [`entities`] define the requests and their handlers.
//! [`routing`] sends a request to its shard's leader. There, the handler uses the in-memory state
//! in [`leader`], and the actors in [`mailbox`] deliver the messages.

pub(crate) mod calls;
pub(crate) mod devices;
pub(crate) mod entities;
pub(crate) mod leader;
pub(crate) mod mailbox;
pub(crate) mod messages;
pub(crate) mod relay;
pub(crate) mod routing;
pub(crate) mod sessions;
