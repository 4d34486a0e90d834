//! Reading and posting to the channels that the operator has opened to web users.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::messages::MessageState;
use crate::NodeNum;

/// A Meshtastic channel that web users can read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ChannelInfo {
    /// The id of the channel, which is used in paths.
    #[schema(example = "LongFast")]
    pub channel_id: String,
    /// Whether web users can post to the channel.
    pub can_post: bool,
}

/// The channels that web users can read.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ChannelList {
    /// The channels, in the operator's order.
    pub channels: Vec<ChannelInfo>,
}

/// A text on a channel.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct ChannelPost {
    /// The id of the post, which is unique within the channel.
    pub post_id: String,
    /// The id of the radio or virtual node that wrote the post. Anyone with the channel key can
    /// forge the id of a radio.
    pub node_id: NodeNum,
    /// The author's name, or null if it is unknown.
    #[schema(required)]
    pub name: Option<String>,
    /// Whether a web user wrote the post.
    pub is_from_web: bool,
    /// The id of the packet that carried the post.
    #[schema(format = Int64)]
    pub packet_id: u32,
    /// The `packet_id` of the post that this post replies or reacts to, or null.
    #[schema(required, format = Int64)]
    pub reply_to: Option<u32>,
    /// Whether the text is an emoji reaction to the post `reply_to`.
    pub is_reaction: bool,
    /// The text, without the name that radios see before a web user's text.
    pub text: String,
    /// When the relay stored the post, in milliseconds since the Unix epoch.
    pub at: u64,
    /// `RECEIVED` for a radio's post. `QUEUED`, `TRANSMITTED` or `FAILED` for a web user's post.
    pub state: MessageState,
}

/// The posts of a channel that were added or updated.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct ChannelPosts {
    /// The posts, in the order in which they changed.
    pub posts: Vec<ChannelPost>,
    /// The ids of the posts that were deleted with their authors' accounts. Stop showing them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<String>,
    /// The cursor to pass as `after` in the next request.
    pub after: u64,
    /// A number that changes when the relay has lost data, for example in a restore from a backup.
    /// Cursors stay valid, but the client should reload the other data that it has cached.
    pub epoch: u64,
}

/// A request to post to a channel.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct ChannelPostRequest {
    /// One line of text. Radios see `NAME [web]: TEXT`, which can have at most 200 bytes.
    #[schema(example = "Is the trail open?")]
    pub text: String,
}

/// A post that the relay has accepted.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ChannelPostResponse {
    /// The id under which the post appears in the channel.
    pub post_id: String,
}
