//! HTTP handlers that list channels, read their posts and post to them.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension,
    extract::{RawQuery, State},
};
use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mesh_wire::{
    DEFAULT_HOPS, NodeNum,
    api::{
        ChannelInfo, ChannelList, ChannelPost, ChannelPostRequest, ChannelPostResponse,
        ChannelPosts, MessageState,
    },
};
use heliograph_server::{IdempotencyHeader, Json, Path, Problem};
use http::StatusCode;

use super::{
    submission::{self, Submission},
    timeline::{self, ChannelRefusal},
};
use crate::{
    auth::{VerifiedToken, revocation},
    channel_catalog::{ServedChannel, WebAccess},
    codes,
    messages::{
        feed_routes::{MAX_WAIT_SECS, PollQuery},
        routes::validate_text,
        transactions::SendError,
    },
    model::{
        account::{AccountRow, account_entity},
        blocklist::BLOCKED_NODES,
        channel::{PostRow, channel_entity},
    },
    radio_numbers::RadioNumbers,
    request::BodyProblems,
    services::Services,
};

/// The account that reads or posts.
struct Reader {
    /// The node number of the account's virtual node, if it has one.
    number: Option<u32>,
    blocked: Vec<u32>,
}

impl Reader {
    /// Returns `true` if the account may see `post`. Only its author sees a post that is not on the
    /// air, so that the channel cannot be used as a chat room beside the mesh.
    fn can_see(&self, post: &PostRow) -> bool {
        let is_on_air = matches!(post.state, MessageState::Received | MessageState::Transmitted);
        self.number == Some(post.id.0) || is_on_air && !self.blocked.contains(&post.id.0)
    }
}

/// Returns the channels that are open to web users.
fn open_channels(services: &Services) -> impl Iterator<Item = &ServedChannel> {
    services.channels.0.iter().filter(|served| served.config.web_access != WebAccess::None)
}

fn find_channel<'a>(services: &'a Services, id: &str) -> Result<&'a ServedChannel, Problem> {
    open_channels(services).find(|served| served.config.id == id).ok_or_else(|| {
        Problem::from(codes::NOT_FOUND)
            .detail("No open channel has this id. Choose one from /api/v1/mesh/channels.")
    })
}

async fn load_reader(services: &Services, token: &VerifiedToken) -> Result<Reader, Problem> {
    let read = |txn: &mut Transaction<'_>| {
        let account: AccountRow = txn.get("")?.unwrap_or_default();
        let number = account.node.map(|node| node.number);
        let reader = Reader { number, blocked: BLOCKED_NODES.list(txn)? };
        Ok::<_, TxnError>((!revocation::is_revoked(txn, token)?).then_some(reader))
    };
    let reader = services.cluster.read(&account_entity(&token.account), read).await?;
    Ok(reader.ok_or(codes::SESSION_INVALID)?)
}

/// Lists the channels that the operator has opened to web users.
#[utoipa::path(
    get, path = "/api/v1/mesh/channels", tag = "Mesh", operation_id = "list_radio_channels",
    responses((status = 200, description = "The channels", body = ChannelList)),
)]
pub(crate) async fn list_channels(State(services): State<Arc<Services>>) -> Json<ChannelList> {
    let describe = |ServedChannel { config, .. }: &ServedChannel| ChannelInfo {
        channel_id: config.id.clone(),
        can_post: config.web_access == WebAccess::Post,
    };
    Json(ChannelList { channels: open_channels(&services).map(describe).collect() })
}

/// Lists the posts of a channel that were added, updated or removed.
///
/// The relay keeps up to 500 posts per channel, for at most 7 days.
#[utoipa::path(
    get, path = "/api/v1/mesh/channels/{channel_id}/posts", tag = "Mesh",
    operation_id = "read_radio_channel",
    params(("channel_id", description = "The id of the channel"), PollQuery),
    responses(
        (status = 200, description = "The changed posts", body = ChannelPosts),
        codes::NOT_FOUND, codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn list_posts(
    State(services): State<Arc<Services>>,
    Extension(token): Extension<VerifiedToken>,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<ChannelPosts>, Problem> {
    let PollQuery { mut after, wait } = PollQuery::parse(query)?;
    let entity = channel_entity(find_channel(&services, &id)?.number);
    let cluster = &services.cluster;
    let poll = services.drain.long_poll(Duration::from_secs(wait.min(MAX_WAIT_SECS)));
    let mut watch = cluster.entities.watch(&entity)?;
    loop {
        let read = |txn: &mut Transaction<'_>| {
            Ok::<_, TxnError>((timeline::list_changes(txn, after)?, txn.epoch()?.0))
        };
        let ((changes, last_seq), epoch) = cluster.read(&entity, read).await?;
        let (erased, mut posts): (Vec<_>, Vec<_>) =
            changes.into_iter().partition(PostRow::is_erased);
        after = last_seq;
        if !posts.is_empty() {
            let mut reader = load_reader(&services, &token).await?;
            let radios = RadioNumbers::find_all(cluster, &token.account, &reader.blocked).await?;
            reader.blocked = radios.into_iter().flat_map(RadioNumbers::all).collect();
            posts.retain(|post| reader.can_see(post));
        }
        let is_done = !posts.is_empty()
            || !erased.is_empty()
            || tokio::select! {
                () = watch.changed() => false,
                result = poll.finished() => result.map(|()| true)?,
            };
        if is_done {
            return Ok(Json(ChannelPosts {
                posts: posts.into_iter().map(view).collect(),
                removed: erased.iter().map(|post| post.id.to_string()).collect(),
                after,
                epoch,
            }));
        }
    }
}

/// Posts a text to a channel.
///
/// The post is not end-to-end encrypted, and counts as one message toward the account's quota. A
/// retry with the same `Idempotency-Key` is safe.
#[utoipa::path(
    post, path = "/api/v1/mesh/channels/{channel_id}/posts", tag = "Mesh",
    operation_id = "post_to_radio_channel",
    params(("channel_id", description = "The id of the channel"), IdempotencyHeader),
    request_body = ChannelPostRequest,
    responses(
        (status = 202, description = "The post was accepted", body = ChannelPostResponse),
        BodyProblems, codes::NOT_FOUND, codes::CHANNEL_READ_ONLY, codes::CHANNEL_BUSY,
        codes::CHANNEL_OFFLINE, codes::NODE_MISSING, codes::PLAN_REQUIRED, codes::QUOTA_EXCEEDED,
        codes::NODE_NOT_ALLOWED, codes::TEXT_BLOCKED, codes::INVALID_HEADER,
        codes::ACCOUNT_SUSPENDED,
    ),
)]
pub(crate) async fn create_post(
    State(services): State<Arc<Services>>,
    Extension(token): Extension<VerifiedToken>,
    Path(id): Path<String>,
    idempotency: IdempotencyHeader,
    Json(ChannelPostRequest { text }): Json<ChannelPostRequest>,
) -> Result<(StatusCode, Json<ChannelPostResponse>), Problem> {
    let channel = find_channel(&services, &id)?;
    if channel.config.web_access != WebAccess::Post {
        return Err(codes::CHANNEL_READ_ONLY.into());
    }
    validate_text(&services, &text)?;
    let Services { cluster, plans, max_hops, .. } = &*services;
    let author = load_reader(&services, &token).await?.number.ok_or(codes::NODE_MISSING)?;
    let budget_ms = channel.config.post_airtime.as_millis() as u64;
    let check = |txn: &mut Transaction<'_>| timeline::check_capacity(txn, author, budget_ms);
    let capacity = cluster.read(&channel_entity(channel.number), check).await?;
    let hop_limit = u8::try_from(DEFAULT_HOPS.min(*max_hops)).unwrap_or_default();
    let scope = format!("{} {:08x} {text}", token.account, channel.number.0);
    let key = idempotency.key(&scope, &cluster.entities)?;
    let request = Submission { channel, text: &text, hop_limit, idempotency_key: key.0 };
    let submit = |txn: &mut Transaction<'_>| {
        let submitted = submission::find_submitted(txn, request.idempotency_key);
        if let Some(id) = submitted.map_err(|error| PostError::Account(error.into()))? {
            return Ok(id);
        }
        capacity.map_err(PostError::Channel)?;
        submission::submit(txn, plans, &request).map_err(PostError::Account)
    };
    let account = account_entity(&token.account);
    let post_id = cluster.transact_once(&account, key, submit).await?;
    Ok((StatusCode::ACCEPTED, Json(ChannelPostResponse { post_id: post_id.to_string() })))
}

fn view(post: PostRow) -> ChannelPost {
    ChannelPost {
        post_id: post.id.to_string(),
        node_id: NodeNum(post.id.0),
        name: Some(post.name).filter(|name| !name.is_empty()),
        is_from_web: post.state != MessageState::Received,
        text: post.text.0,
        packet_id: post.id.1,
        reply_to: post.reply.map(|reply| reply.to),
        is_reaction: post.reply.is_some_and(|reply| reply.is_reaction),
        at: post.at_ms,
        state: post.state,
    }
}

/// The reason why a post is rejected.
enum PostError {
    Channel(ChannelRefusal),
    Account(SendError),
}

impl From<PostError> for Problem {
    fn from(error: PostError) -> Self {
        match error {
            PostError::Account(error) => error.into(),
            PostError::Channel(ChannelRefusal::NoGateway) => codes::CHANNEL_OFFLINE.into(),
            PostError::Channel(ChannelRefusal::Busy(wait_ms)) => Self::from(codes::CHANNEL_BUSY)
                .retry_after(u32::try_from(wait_ms.div_ceil(1000)).unwrap_or(u32::MAX)),
        }
    }
}
