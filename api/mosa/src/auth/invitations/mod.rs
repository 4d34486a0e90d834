//! Invitations, which let an operator control which devices may register.
//!
//! Each invitation is an entity keyed by the hash of its token, so stored data does not reveal a
//! usable token. It admits a limited number of devices until it expires, and an admitted device may
//! register again. Invitations report their state to a separate list entity, which operators read.

mod lifecycle;
mod routes;
mod rows;

pub(crate) use lifecycle::{InvitationHandler, InvitationListHandler, redeem, undo_redemption};
pub(crate) use routes::{InvitationService, presented_invitation};
