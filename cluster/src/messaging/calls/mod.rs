//! Voice and video calls. Nothing of a call is stored.
//!
//! - `signaling`: sends offers, answers and hang-ups through the leader of the recipient's shard.
//! - `ephemeral`: sends audio and video directly to the nodes of the recipient's connections.

pub(crate) mod ephemeral;
pub(crate) mod signaling;
