//! The stored posts of a channel that is open to web users, and the internal messages that update
//! them.

use std::time::Duration;

use heliograph_cluster_api::entities::{EntityId, EntityKind, ShardTime, Shifted, impl_row};
use heliograph_mesh_wire::api::MessageState;
use serde::{Deserialize, Serialize};

use super::{message::Reply, node::SenderInfo};
use crate::channel_catalog::ChannelNumber;

/// Entity kind of channels. The entity key is the channel number as 8 hexadecimal digits.
pub(crate) const CHANNEL_KIND: EntityKind = EntityKind(50);
/// Retention time of a post. Channel traffic is conversation, and its authors expect no archive.
pub(crate) const POST_TTL: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Returns the entity id of a channel.
pub(crate) fn channel_entity(ChannelNumber(number): ChannelNumber) -> EntityId {
    EntityId::new(CHANNEL_KIND, &format!("{number:08x}"))
        .expect("hex digits are a valid entity key")
}

/// The main stored record of a channel. Its row key is the empty string.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChannelRow {
    /// Sequence number of the latest change to a post.
    pub(crate) last_seq: u64,
    /// The gateways that can transmit on the channel, most recently connected first.
    pub(crate) gateways: Vec<u32>,
    /// The web users' posts of the last hour, oldest first. Each item holds the time, the
    /// author's node number and the airtime in milliseconds.
    pub(crate) recent_posts: Vec<(ShardTime<Shifted>, u32, u64)>,
}
impl_row!(ChannelRow, Client);

/// Identifies a post by its author's node number and its packet id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display("{:08x}{:08x}", self.0, self.1)]
pub(crate) struct PostId(pub(crate) u32, pub(crate) u32);

/// The text of a post.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
// `Debug` omits the text to keep it out of logs.
#[debug("PostText(…)")]
pub(crate) struct PostText(pub(crate) String);

/// A post. Its row key is `p/{sequence number of its latest change}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PostRow {
    pub(crate) id: PostId,
    /// The author's name, or empty if it is unknown.
    pub(crate) name: String,
    pub(crate) text: PostText,
    /// Time at which the post was stored, in milliseconds since the Unix epoch.
    pub(crate) at_ms: u64,
    /// `Received` for a radio's post, and the state of the transmission for a web user's post.
    pub(crate) state: MessageState,
    /// The account that paid for the post and the start of the billing period, as long as the post
    /// may still be refunded.
    pub(crate) charge: Option<(String, u64)>,
    /// The gateways that may have the post in their queue.
    pub(crate) gateways: Vec<u32>,
    /// The post that a radio's post replies or reacts to.
    pub(crate) reply: Option<Reply>,
}
impl_row!(PostRow, Client);

impl PostRow {
    /// Returns `true` if the row only tells readers that the post was deleted with its author.
    pub(crate) fn is_erased(&self) -> bool {
        self.state == MessageState::Failed && self.text.0.is_empty()
    }
}

/// Holds the sequence number of a post. Its row key is `i/{post id}`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PostSeqRow(pub(crate) u64);
impl_row!(PostSeqRow, Client);

/// A web user's post that the user's account has accepted and paid for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WebPost {
    /// The author. The name has the suffix `[web]`.
    pub(crate) sender: SenderInfo,
    pub(crate) packet_id: u32,
    pub(crate) text: PostText,
    /// The packet's payload, encrypted with the channel key.
    #[serde(with = "serde_bytes")]
    pub(crate) payload: Vec<u8>,
    pub(crate) hop_limit: u8,
    /// Estimated airtime of the post, in milliseconds.
    pub(crate) airtime_ms: u64,
    /// The channel's hourly airtime budget, in milliseconds.
    pub(crate) budget_ms: u64,
    /// See [`PostRow::charge`].
    pub(crate) charge: Option<(String, u64)>,
}

/// An internal request or notification that updates a channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ChannelMessage {
    /// Asks for a web user's post to be transmitted.
    Post(WebPost),
    /// A gateway accepted the post for transmission.
    Transmitted(PostId),
    /// The time for transmitting the post has passed, or its author was suspended.
    Timeout(PostId),
    /// The post has been stored for the maximum time. If the author's account sends this message
    /// instead of a timer, that account was deleted.
    Expire(PostId),
    /// The gateway with this node number can transmit on the channel.
    GatewayJoined(u32),
    /// The gateway with this node number can no longer transmit on the channel.
    GatewayLeft(u32),
}
impl_row!(ChannelMessage, Message);
