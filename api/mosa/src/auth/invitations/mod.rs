//! Invitations: who may register where an operator decides it.
//!
//! An invitation is an entity under the hash of its token, so that whoever reads rows can use none. It lets in so
//! many devices, each with one key, until its time is over; a device that was let in may come again. The list
//! that operators see is an entity of its own, which invitations tell about themselves.

mod entity;
mod routes;
mod rows;

pub(crate) use entity::{InvitationHandler, InvitationListHandler, redeem, undo_redemption};
pub(crate) use routes::presented_invitation;
