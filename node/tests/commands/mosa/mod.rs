//! TODO: describe this module.

mod client;
mod files;
mod recovery_and_linking;
mod turn;
