//! Authentication of web users, with tokens from the cluster or from an external issuer.

mod authenticator;
mod oidc;
mod resolver;
pub(crate) mod revocation;
mod token;

pub(crate) use authenticator::{SECURITY_SCHEME, TokenAuthenticator};
pub(crate) use oidc::ExternalIssuers;
pub use oidc::{ExternalIssuer, IssuerKeys};
pub(crate) use resolver::AccountResolver;
pub(crate) use token::{TOKEN_TTL_SECS, VerifiedToken};
