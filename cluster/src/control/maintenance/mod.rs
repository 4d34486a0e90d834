//! Background storage maintenance: checkpoints, snapshots, scrubbing and storage key rotation.

pub(crate) mod checkpointer;
pub(crate) mod key_rotation;
pub(crate) mod scrubber;
