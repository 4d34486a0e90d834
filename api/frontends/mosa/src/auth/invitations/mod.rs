//! Invitations, which let an operator control which devices may register.
//!
//! An invitation allows a limited number of devices to register before it expires. A device that
//! has used an invitation may use it again.
//!
//! Each invitation is stored as an entity whose key is the hash of the invitation token. The stored
//! data therefore does not reveal a usable token. A separate entity lists all invitations for
//! operators, and each invitation sends its changes to that entity.

mod lifecycle;
pub(crate) mod routes;
mod rows;

pub(crate) use lifecycle::{INVITATION_HANDLER, INVITATION_LIST_HANDLER, redeem, undo_redemption};
pub(crate) use routes::invitation_for_token;
