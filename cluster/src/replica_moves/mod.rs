//! TODO: describe this module.

pub(crate) mod controller;
mod reconcile;
pub(crate) mod reconciler;
