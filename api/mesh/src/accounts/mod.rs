//! Web user accounts. An account is identified by the user's key pair and has one virtual mesh
//! node.

mod handler;
mod routes;
pub(crate) mod rules;
mod sign_in;

pub(crate) use handler::AccountHandler;
pub(crate) use routes::AccountService;
pub(crate) use sign_in::SignInService;
