//! Web users: an account is a key pair, which the user keeps, and a virtual node of the mesh.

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
