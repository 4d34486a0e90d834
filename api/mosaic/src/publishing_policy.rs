//! Decides which records this server stores. The decision depends on the server's users and on its
//! roles: outbox (records that the users publish), inbox (public records addressed to the users)
//! and encryption (private records sent to the users).
//!
//! A client does not say which role a submitted record is meant for. The server derives the role
//! from who may read the record.

use std::{collections::BTreeSet, sync::Arc};

use heliograph_cluster_api::{
    Cluster,
    entities::{Entities, EntityId, EntityKind, Row, RowRange, Transaction, TxnError},
};
use heliograph_mosaic_wire::{Kind, PublicKey, ReadAccess, Record, ServerRole, Tag};
use heliograph_server::{
    ClientAddr, FieldError, HttpResponse, Problem, RequestContext, json_response,
};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    config::{InboxPolicy, MosaicConfig, UserPolicy},
    error::MosaicError,
    limits::write::WriteLimiter,
    records::{rows::Audience, store::MAX_INLINE_BYTES},
    timeout::ClusterTimeout,
};

/// The entity kind that stores the users that operators have added.
pub(crate) const USERS: EntityKind = EntityKind(36);

/// Maximum number of users in one page of the user list.
const PAGE_SIZE: usize = 1000;

/// A user's membership period, stored under the user's key. Times are in milliseconds since the
/// Unix epoch.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct MembershipRow {
    since_ms: u64,
    /// Time at which the server stops treating this key as an added user, in milliseconds since the
    /// Unix epoch. `None` means never.
    until_ms: Option<u64>,
}
impl Row for MembershipRow {}

fn users_entity() -> EntityId {
    EntityId::new(USERS, "all").expect("a constant ASCII word is a valid entity key")
}

/// Returns the users on whose behalf the server could store the record. Depending on `roles`, these
/// are the record's author, the users that the record notifies, or both. The server accepts the
/// record if at least one of these users is a user of this server.
fn relevant_users(roles: &BTreeSet<ServerRole>, record: &Record) -> Vec<PublicKey> {
    let has_role = |role| roles.contains(&role);
    let (for_author, for_notified) = match record.kind().read_access() {
        Some(ReadAccess::Public) => (has_role(ServerRole::Outbox), has_role(ServerRole::Inbox)),
        Some(ReadAccess::Notified) => (false, has_role(ServerRole::Encryption)),
        Some(ReadAccess::AuthorOnly) => (has_role(ServerRole::Outbox), false),
        None => (false, false),
    };
    let author = for_author.then(|| record.author());
    let notified = record.tags().filter_map(Tag::as_notify).filter(|_| for_notified);
    author.into_iter().chain(notified).collect()
}

/// Manages the users of this server and decides whose records it accepts.
pub(crate) struct UserService {
    entities: Entities,
    timeout: ClusterTimeout,
    roles: BTreeSet<ServerRole>,
    user_policy: UserPolicy,
    inbox_policy: InboxPolicy,
    write_limiter: Arc<WriteLimiter>,
}

impl UserService {
    pub(crate) fn new(
        cluster: &Cluster,
        config: &MosaicConfig,
        write_limiter: &Arc<WriteLimiter>,
    ) -> Self {
        Self {
            entities: cluster.entities.clone(),
            timeout: ClusterTimeout(config.cluster_timeout),
            roles: config.roles.clone(),
            user_policy: config.users,
            inbox_policy: config.inbox,
            write_limiter: Arc::clone(write_limiter),
        }
    }

    /// Decides who may read a submitted record once it is stored. Returns `None` if this server
    /// does not accept the record.
    pub(crate) async fn choose_audience(
        &self,
        client_addr: &ClientAddr,
        record: &Record,
    ) -> Result<Option<Audience>, MosaicError> {
        if self.serves_any(&relevant_users(&self.roles, record)).await? {
            let restricted = match self.inbox_policy {
                InboxPolicy::Moderated if record.is_readable_by(None) => Audience::Unapproved,
                InboxPolicy::Private if record.is_readable_by(None) => Audience::Participants,
                _ => return Ok(Some(Audience::ByKind)),
            };
            // Do not restrict who may read the record if the author is a user of this server and
            // the server stores its users' own posts (the outbox role). The inbox policy applies
            // only to records from other authors.
            let is_in_outbox = self.roles.contains(&ServerRole::Outbox)
                && self.serves_any(&[record.author()]).await?;
            return Ok(Some(if is_in_outbox { Audience::ByKind } else { restricted }));
        }
        // Accept a small key schedule (list of subkeys) even if its author is not a user of this
        // server. Without it, the server could not verify replies that the author signs with a
        // subkey.
        let is_schedule = record.kind() == Kind::KEY_SCHEDULE
            && record.bytes().len() <= MAX_INLINE_BYTES
            && record.tags().all(|tag| tag.as_subkey().is_some());
        Ok((is_schedule && self.write_limiter.try_charge_schedule(client_addr))
            .then_some(Audience::ByKind))
    }

    /// Returns `true` if this server stores data for at least one of `users`.
    pub(crate) async fn serves_any(&self, users: &[PublicKey]) -> Result<bool, MosaicError> {
        if self.user_policy == UserPolicy::Everyone || users.is_empty() {
            return Ok(!users.is_empty());
        }
        self.is_any_added(users).await
    }

    /// Returns `true` if at least one of `users` is on the operator's list of users for this
    /// server, and its entry has not expired.
    pub(crate) async fn is_any_added(&self, users: &[PublicKey]) -> Result<bool, MosaicError> {
        let any_active = |txn: &mut Transaction<'_>| -> Result<bool, TxnError> {
            let keys: Vec<_> = users.iter().map(|user| RowRange::single(user.0)).collect();
            let (memberships, now) = (txn.scan_ranges::<MembershipRow>(&keys)?, txn.now()?);
            Ok(memberships
                .iter()
                .any(|(_, membership)| membership.until_ms.is_none_or(|until| now < until)))
        };
        Ok(self.entities.read(&users_entity(), self.timeout.deadline(), any_active).await?)
    }

    /// Handles `GET users`, which returns one page of the users that operators have added.
    pub(crate) async fn list_users(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let after = ctx.query_param("after").map(|after| parse_user(Some(&after))).transpose()?;
        // To continue after the key `after`, append a zero byte to it. The result is the smallest
        // key that sorts after it.
        let from = after.map_or_else(Vec::new, |PublicKey(key)| [&key[..], &[0]].concat());
        let page =
            |txn: &mut Transaction<'_>| txn.scan::<MembershipRow>(&from, [0xff; 33], PAGE_SIZE);
        let page = self.entities.read(&users_entity(), self.timeout.deadline(), page).await?;
        let key = |key: &[u8]| key.try_into().map(|key| PublicKey(key).to_string()).ok();
        let next = page.get(PAGE_SIZE - 1).and_then(|(last, _)| key(last));
        let to_json = |(row_key, membership): &(bytes::Bytes, MembershipRow)| {
            let until = membership.until_ms.map(|until| until / 1000);
            json!({ "key": key(row_key), "since": membership.since_ms / 1000, "until": until })
        };
        let users: Vec<_> = page.iter().map(to_json).collect();
        // For compatibility, the response uses the names that release 0.2 had for the user
        // policies.
        let serves = match self.user_policy {
            UserPolicy::Everyone => "everybody",
            UserPolicy::Allowlist => "added",
        };
        let response = json!({ "serves": serves, "users": users, "next": next });
        Ok(json_response(StatusCode::OK, &response))
    }

    /// Handles `PUT users/{key}?until=SECONDS`, which adds a user permanently or until the given
    /// Unix time.
    pub(crate) async fn add_user(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let user = parse_user(ctx.path_param("key"))?;
        let invalid = || {
            let detail = "must be a Unix timestamp in seconds".into();
            vec![FieldError { field: "until", code: "invalid", detail }]
        };
        let until =
            ctx.query_param("until").map(|until| until.parse::<u64>().ok()?.checked_mul(1000));
        let until_ms = until.map(|until| until.ok_or_else(invalid)).transpose()?;
        let add = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
            let since_ms = txn
                .get::<MembershipRow>(user.0)?
                .map_or(txn.wall_clock()?, |existing| existing.since_ms);
            txn.put(user.0, &MembershipRow { since_ms, until_ms });
            Ok(())
        };
        self.entities
            .transact(
                &users_entity(),
                self.entities.new_idempotency_key(),
                self.timeout.deadline(),
                add,
            )
            .await?;
        Ok(json_response(StatusCode::OK, &json!({ "outcome": "done" })))
    }

    /// Handles `DELETE users/{key}`, which removes a user from the operator's list. If the server
    /// accepts only listed users, it then rejects new data from or for this user. Stored data is
    /// kept.
    pub(crate) async fn remove_user(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let user = parse_user(ctx.path_param("key"))?;
        let remove = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
            txn.delete(user.0);
            Ok(())
        };
        self.entities
            .transact(
                &users_entity(),
                self.entities.new_idempotency_key(),
                self.timeout.deadline(),
                remove,
            )
            .await?;
        Ok(json_response(StatusCode::OK, &json!({ "outcome": "done" })))
    }
}

fn parse_user(text: Option<&str>) -> Result<PublicKey, Problem> {
    let invalid = || {
        let detail = "must be a user's public key (mopub0…)".into();
        vec![FieldError { field: "key", code: "invalid", detail }]
    };
    Ok(text.and_then(|text| text.parse().ok()).ok_or_else(invalid)?)
}

#[cfg(test)]
mod tests {
    use heliograph_mosaic_wire::{RecordDraft, SecretKey, Timestamp};

    use super::*;

    #[test]
    fn record_readers_and_server_roles_select_relevant_users() {
        let (author, reader) = (SecretKey::new(&[1; 32]), SecretKey::new(&[2; 32]).public_key());
        let tags = Tag::notify(&reader);
        let relevant_users = |roles: &[ServerRole], kind| {
            let draft = RecordDraft {
                kind: Kind(kind),
                nonce: [0; 8],
                author: author.public_key(),
                timestamp: Timestamp(1),
                is_from_author: false,
                tags: &tags,
                payload: &[],
            };
            let roles = roles.iter().copied().collect();
            relevant_users(&roles, &draft.sign(&author).unwrap())
        };
        let (author_key, private, direct_message, public) =
            (author.public_key(), 0b0000, 0b0100, 0b1100);
        let all = &ServerRole::ALL;
        assert_eq!(relevant_users(all, public), [author_key, reader]);
        assert_eq!(
            relevant_users(all, direct_message),
            [reader],
            "a direct message should be stored only for its recipient"
        );
        assert_eq!(relevant_users(all, private), [author_key]);
        assert_eq!(relevant_users(&[ServerRole::Outbox], public), [author_key]);
        assert_eq!(relevant_users(&[ServerRole::Inbox], public), [reader]);
        for (role, kind) in [
            (ServerRole::Outbox, direct_message),
            (ServerRole::Inbox, direct_message),
            (ServerRole::Inbox, private),
            (ServerRole::Encryption, public),
            (ServerRole::Encryption, private),
        ] {
            assert_eq!(relevant_users(&[role], kind), [], "{role:?} {kind:b}");
        }
    }
}
