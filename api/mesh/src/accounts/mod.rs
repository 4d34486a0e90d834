//! Web user accounts. An account is identified by the user's key pair and has one virtual mesh
//! node.

mod oidc;
pub(crate) mod revocation;
pub(crate) mod routes;
pub(crate) mod rows;
pub(crate) mod rules;
mod token;

pub(crate) use oidc::ExternalIssuers;
pub use oidc::{ExternalIssuer, IssuerKeys};
pub(crate) use revocation::VerifiedToken;
pub(crate) use token::{SecretRow, TokenIssuer};
