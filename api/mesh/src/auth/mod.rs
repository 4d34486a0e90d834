//! TODO: describe this module.

pub(crate) mod oidc;
pub(crate) mod revocation;
pub(crate) mod token;
