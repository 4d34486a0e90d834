//! Options that a web user can set for one message to a radio.

use heliograph_cluster_api::model::Priority;
use serde::{Deserialize, Serialize};

/// The options of one message. They travel from the account through the radio's pending delivery to
/// the gateway's queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SendOptions {
    /// The message's priority in the gateway's queue.
    pub(crate) priority: Priority,
    /// Packet id of the message that this plaintext message replies to. An encrypted message
    /// carries this id inside its payload.
    pub(crate) reply_to: Option<u32>,
    /// Whether this plaintext message is an emoji reaction to the message `reply_to`.
    pub(crate) is_reaction: bool,
    /// The key that the sender's account uses for the radio. `None` means the radio's pinned key.
    pub(crate) radio_key: Option<[u8; 32]>,
}
