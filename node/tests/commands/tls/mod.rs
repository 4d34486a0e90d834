//! TODO: describe this module.

mod acme;
mod certificates;
mod proxies;
