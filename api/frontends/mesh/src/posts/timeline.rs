//! State transitions of a channel's posts.
//!
//! A web user's post is queued at all gateways of the channel, because each gateway can reach
//! different radios. A radio that hears several gateways recognizes the duplicates by the packet
//! id. If no gateway transmits the post in time, the post fails and is refunded.

use std::time::Duration;

use heliograph_cluster_api::entities::{
    EntityHandler, EntityMessage, HandlerError, OnDeletion, Transaction, TxnError,
};
use heliograph_mesh_wire::{NodeNum, api::MessageState};
use serde::{Deserialize, Serialize};

use crate::{
    model::{
        account::{ACCOUNT_KIND, AccountMessage, account_entity},
        channel::{
            CHANNEL_KIND, ChannelMessage, ChannelRow, POST_TTL, PostId, PostRow, PostSeqRow,
            PostText, WebPost,
        },
        gateway::{GatewayMessage, TransmitJob, gateway_entity},
        message::{PacketContent, Reply},
        node::DeliveryId,
        node_set::parse_hex_number,
        send_options::SendOptions,
    },
    txn_helpers::update_row,
};

/// Number of changes after which a post is deleted. This also limits the number of stored posts per
/// epoch. All of them fit in one response of about 200 KB.
const MAX_POSTS: u64 = 500;
/// Time that gateways have for transmitting a post. A later post would be out of context.
const TRANSMIT_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Maximum number of gateways that transmit a post, which bounds the size of one transaction.
const MAX_GATEWAYS: usize = 64;
/// The period over which the airtime budget applies.
const BUDGET_WINDOW: Duration = Duration::from_secs(60 * 60);
/// Maximum number of posts by one web user within [`BUDGET_WINDOW`], so that one user cannot take
/// the whole default budget.
const MAX_POSTS_PER_AUTHOR: usize = 10;
/// Maximum number of posts by all web users within [`BUDGET_WINDOW`], whatever the budget. Each
/// post changes twice, so that one hour of posts stays within [`MAX_POSTS`].
const MAX_WEB_POSTS: usize = 200;

/// The reason why a channel cannot take a web user's post now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ChannelRefusal {
    /// No connected gateway has the channel.
    NoGateway,
    /// The airtime budget or the author's share is used up. Holds the wait in milliseconds.
    Busy(u64),
}

/// Checks whether the channel can take a post from the web user with node number `author`.
pub(super) fn check_capacity(
    txn: &mut Transaction<'_>,
    author: u32,
    budget_ms: u64,
) -> Result<Result<(), ChannelRefusal>, TxnError> {
    let channel: ChannelRow = txn.get("")?.unwrap_or_default();
    if channel.gateways.is_empty() {
        return Ok(Err(ChannelRefusal::NoGateway));
    }
    let now = txn.now()?;
    // Find the newest post at which a limit is reached. There is room again when it expires.
    let (mut airtime_ms, mut own_posts) = (0, 0);
    for (posts, (at_ms, from, post_ms)) in (1..).zip(channel.recent_posts.iter().rev()) {
        airtime_ms += post_ms;
        own_posts += usize::from(*from == author);
        let is_full =
            airtime_ms >= budget_ms || own_posts >= MAX_POSTS_PER_AUTHOR || posts >= MAX_WEB_POSTS;
        match now.until(*at_ms + BUDGET_WINDOW).as_millis() as u64 {
            0 => break,
            wait_ms if is_full => return Ok(Err(ChannelRefusal::Busy(wait_ms))),
            _ => {}
        }
    }
    Ok(Ok(()))
}

/// Stores a radio's post. Writes nothing if another gateway has already passed it on.
pub(super) fn receive(
    txn: &mut Transaction<'_>,
    id: PostId,
    name: &str,
    text: &PostText,
    reply: Option<Reply>,
) -> Result<(), TxnError> {
    if find(txn, id)?.is_some() {
        return Ok(());
    }
    let channel: ChannelRow = txn.get("")?.unwrap_or_default();
    let post = PostRow {
        id,
        name: name.to_owned(),
        text: text.clone(),
        reply,
        at_ms: txn.date()?.wall_ms(),
        state: MessageState::Received,
        charge: None,
        gateways: Vec::new(),
    };
    txn.set_timer(format!("e/{id}"), POST_TTL, &ChannelMessage::Expire(id));
    append(txn, channel, &post)
}

/// Returns the posts whose latest change has a sequence number greater than `after`, and the
/// value of `after` for the next call.
pub(super) fn list_changes(
    txn: &mut Transaction<'_>,
    after: u64,
) -> Result<(Vec<PostRow>, u64), TxnError> {
    let channel: ChannelRow = txn.get("")?.unwrap_or_default();
    let after = txn.epoch()?.resume_after(after, channel.last_seq);
    let posts = txn.scan::<PostRow>(post_key(after.saturating_add(1)), "p0", MAX_POSTS as usize)?;
    // The posts of earlier epochs stay until they expire, so more posts may follow a full page.
    let last_of_full_page = match posts.get(MAX_POSTS as usize - 1) {
        Some((_, last)) => find(txn, last.id)?.map(|(seq, _)| seq),
        None => None,
    };
    let posts = posts.into_iter().map(|(_, post)| post).collect();
    Ok((posts, last_of_full_page.unwrap_or(channel.last_seq)))
}

fn post_key(seq: u64) -> String {
    format!("p/{seq:016x}")
}

/// Returns a post and its sequence number.
fn find(txn: &mut Transaction<'_>, id: PostId) -> Result<Option<(u64, PostRow)>, TxnError> {
    let Some(PostSeqRow(seq)) = txn.get(format!("i/{id}"))? else { return Ok(None) };
    Ok(txn.get(post_key(seq))?.map(|post| (seq, post)))
}

/// Stores `post` as the channel's latest change, and deletes the oldest post if there are too many.
fn append(
    txn: &mut Transaction<'_>,
    mut channel: ChannelRow,
    post: &PostRow,
) -> Result<(), TxnError> {
    channel.last_seq = txn.epoch()?.next_seq(channel.last_seq);
    let oldest_seq = channel.last_seq.saturating_sub(MAX_POSTS);
    if let Some(oldest) = txn.get::<PostRow>(post_key(oldest_seq))?.filter(|it| it.id != post.id) {
        remove(txn, oldest_seq, oldest);
    }
    txn.put(post_key(channel.last_seq), post);
    txn.put(format!("i/{}", post.id), &PostSeqRow(channel.last_seq));
    txn.put("", &channel);
    Ok(())
}

fn remove(txn: &mut Transaction<'_>, seq: u64, mut post: PostRow) {
    stop_transmitting(txn, &mut post);
    txn.delete(post_key(seq));
    txn.delete(format!("i/{}", post.id));
    txn.cancel_timer(format!("e/{}", post.id));
}

/// Removes the post from the gateways' queues, and refunds it unless it was transmitted.
fn stop_transmitting(txn: &mut Transaction<'_>, post: &mut PostRow) {
    let cancel = GatewayMessage::Cancel(delivery_id(txn, post.id));
    for gateway in std::mem::take(&mut post.gateways) {
        txn.send_to_entity(&gateway_entity(gateway), &cancel);
    }
    if let Some((account, period_start_ms)) = post.charge.take() {
        txn.send_to_entity(&account_entity(&account), &AccountMessage::RefundPost(period_start_ms));
    }
}

/// Returns the id under which gateways queue a post. See [`TransmitJob::post_channel`].
fn delivery_id(txn: &Transaction<'_>, PostId(author, packet_id): PostId) -> DeliveryId {
    let channel = parse_hex_number(txn.entity().key.as_str().as_bytes()).unwrap_or_default();
    DeliveryId(author, packet_id, channel)
}

fn on_web_post(txn: &mut Transaction<'_>, request: WebPost) -> Result<(), TxnError> {
    let id = PostId(request.sender.number, request.packet_id);
    let mut channel: ChannelRow = txn.get("")?.unwrap_or_default();
    let mut post = PostRow {
        id,
        name: request.sender.name.clone(),
        text: request.text,
        reply: None,
        at_ms: txn.date()?.wall_ms(),
        state: MessageState::Queued,
        charge: request.charge,
        gateways: Vec::new(),
    };
    // The HTTP handler has checked this too, but concurrent posts may have used the budget since.
    if check_capacity(txn, id.0, request.budget_ms)?.is_ok() {
        let now = txn.now()?;
        channel.recent_posts.retain(|(at_ms, ..)| now.since(*at_ms) < BUDGET_WINDOW);
        channel.recent_posts.push((now, id.0, request.airtime_ms));
        post.gateways.clone_from(&channel.gateways);
        let transmit = GatewayMessage::Transmit(TransmitJob {
            delivery_id: delivery_id(txn, id),
            to: NodeNum::BROADCAST.0,
            sender: request.sender,
            content: PacketContent::encrypted(request.packet_id, request.payload),
            hop_limit: request.hop_limit,
            needs_announcement: false,
            options: SendOptions::default(),
        });
        for gateway in &post.gateways {
            txn.send_to_entity(&gateway_entity(*gateway), &transmit);
        }
        txn.set_timer(format!("t/{id}"), TRANSMIT_TIMEOUT, &ChannelMessage::Timeout(id));
    } else {
        post.state = MessageState::Failed;
        stop_transmitting(txn, &mut post);
    }
    txn.set_timer(format!("e/{id}"), POST_TTL, &ChannelMessage::Expire(id));
    append(txn, channel, &post)
}

/// Applies `change` to a post, if it still exists. Readers see the post again if its state changes.
fn update(
    txn: &mut Transaction<'_>,
    id: PostId,
    change: impl FnOnce(&mut Transaction<'_>, &mut PostRow),
) -> Result<(), TxnError> {
    let Some((seq, mut post)) = find(txn, id)?.filter(|(_, post)| !post.is_erased()) else {
        return Ok(());
    };
    let previous_state = post.state;
    change(txn, &mut post);
    if post.state == previous_state {
        txn.put(post_key(seq), &post);
        return Ok(());
    }
    txn.delete(post_key(seq));
    let channel = txn.get("")?.unwrap_or_default();
    append(txn, channel, &post)
}

fn set_gateway(txn: &mut Transaction<'_>, gateway: u32, has_joined: bool) -> Result<(), TxnError> {
    update_row(txn, "", |channel: &mut ChannelRow| {
        channel.gateways.retain(|other| *other != gateway);
        if has_joined {
            channel.gateways.insert(0, gateway);
            channel.gateways.truncate(MAX_GATEWAYS);
        }
    })
}

/// Handles messages sent to channel entities.
pub(crate) const CHANNEL_HANDLER: EntityHandler = EntityHandler {
    kind: CHANNEL_KIND,
    name: "channel posts",
    is_large: false,
    on_deletion: OnDeletion::Keep(
        "Only operators add channels, and each keeps 500 posts for at most 7 days",
    ),
    on_message,
};

fn on_message(txn: &mut Transaction<'_>, message: &EntityMessage) -> Result<(), HandlerError> {
    match message.decode()? {
        ChannelMessage::Post(request) => on_web_post(txn, request)?,
        ChannelMessage::Transmitted(id) => update(txn, id, |_, post| {
            (post.state, post.charge) = (MessageState::Transmitted, None);
        })?,
        ChannelMessage::Timeout(id) => update(txn, id, |txn, post| {
            stop_transmitting(txn, post);
            if post.state == MessageState::Queued {
                post.state = MessageState::Failed;
            }
        })?,
        ChannelMessage::Expire(id) if message.from.kind == ACCOUNT_KIND => {
            update(txn, id, |txn, post| {
                // A refund would create the deleted account's row again.
                post.charge = None;
                stop_transmitting(txn, post);
                (post.name, post.text) = (String::new(), PostText(String::new()));
                post.state = MessageState::Failed;
            })?;
        }
        ChannelMessage::Expire(id) => {
            if let Some((seq, post)) = find(txn, id)? {
                remove(txn, seq, post);
            }
        }
        ChannelMessage::GatewayJoined(gateway) => set_gateway(txn, gateway, true)?,
        ChannelMessage::GatewayLeft(gateway) => set_gateway(txn, gateway, false)?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use heliograph_testkit::TestEntity;

    use super::*;
    use crate::{channel_catalog::ChannelNumber, model::channel::channel_entity};

    fn hear(channel: &mut TestEntity, packet_id: u32) {
        let (id, text) = (PostId(7, packet_id), PostText("Hello".into()));
        channel.transact(|txn| receive(txn, id, "Bob", &text, None)).unwrap();
    }

    /// Returns the packet ids of the posts after the cursor, and advances the cursor.
    fn read(channel: &mut TestEntity, after: &mut u64) -> Vec<u32> {
        let ((posts, next), _) = channel.transact(|txn| list_changes(txn, *after)).unwrap();
        *after = next;
        posts.iter().map(|post| post.id.1).collect()
    }

    #[test]
    fn readers_miss_no_post_after_restores_of_same_backup() {
        let (mut original, mut after) = (TestEntity::new(channel_entity(ChannelNumber(1))), 0);
        (1..=500).for_each(|packet_id| hear(&mut original, packet_id));
        let backup = original.clone();
        hear(&mut original, 501);
        read(&mut original, &mut after);
        assert_eq!(read(&mut backup.clone(), &mut { after }).len(), 500, "the cursor is ahead");
        for packet_id in [502, 503] {
            let mut restored = backup.clone();
            restored.epoch = backup.epoch.next(backup.now_ms + u64::from(packet_id));
            hear(&mut restored, packet_id);
            assert_eq!(read(&mut restored, &mut after), [packet_id]);
            let mut new_reader = 0;
            assert_eq!(read(&mut restored, &mut new_reader).len(), 500);
            assert_eq!(read(&mut restored, &mut new_reader), [packet_id]);
        }
    }
}
