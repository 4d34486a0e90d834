//! Web user accounts. An account is identified by the user's key pair and has one virtual mesh
//! node.

pub(crate) mod routes;
pub(crate) mod rules;

pub use crate::auth::oidc::{ExternalIssuer, IssuerKeys};
pub(crate) use crate::auth::{
    oidc::ExternalIssuers,
    revocation::VerifiedToken,
    token::{SecretRow, TokenIssuer},
};
