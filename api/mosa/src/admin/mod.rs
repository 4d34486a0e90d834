//! TODO: describe this module.

mod devices;
mod import;
