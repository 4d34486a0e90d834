//! TODO: describe this module.

pub(crate) mod checkpointer;
mod key_retirement;
pub(crate) mod key_rotation;
pub(crate) mod scrubber;
