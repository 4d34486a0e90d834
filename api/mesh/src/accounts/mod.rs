//! Web users: an account is a key pair, which the user keeps, and a virtual node of the mesh.

mod outside;
pub(crate) mod revocation;
pub(crate) mod routes;
pub(crate) mod rows;
pub(crate) mod rules;
mod token;

pub(crate) use outside::OutsideIssuers;
pub use outside::{IssuerKeys, OutsideIssuer};
pub(crate) use revocation::VerifiedToken;
pub(crate) use token::{Issuer, Secret};
