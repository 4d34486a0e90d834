//! Named tokens and console sessions, stored in one entity under the hashes of their secrets.
//!
//! Every request looks its credential up on the shard's leader, so a revocation takes effect on all
//! nodes at once. Each node also keeps a copy of all credentials. The copy lets callers read the
//! cluster's status while that shard has no quorum, and never authorizes anything else.
//!
//! A credential is valid only in the epoch in which it was created. A shard that starts a new epoch
//! has lost its latest changes, and one of them may have revoked the credential.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_admin_wire::{Caller, Role, TokenInfo};
use heliograph_cluster_api::{
    ClusterServices, Env,
    entities::{
        ChangeError, Entities, EntityId, EntityKind, Epoch, Transaction, TxnError, impl_row,
    },
};
use heliograph_server::{Problem, codes};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::{deadline::deadline, reason::Reason};

pub(crate) const CREDENTIALS: EntityKind = EntityKind(43);
/// Maximum number of named tokens. Together with the sessions, they fit in one read.
const MAX_TOKENS: usize = 500;
/// Maximum number of sessions. A further sign-in ends the oldest session.
const MAX_SESSIONS: usize = 900;
/// Maximum number of sessions per user, so that one user cannot end the sessions of others.
const MAX_SESSIONS_PER_USER: usize = 10;
/// Number of random bytes in a secret. A fast hash is safe for a secret that cannot be guessed.
const SECRET_BYTES: usize = 32;
/// Time after which a request that the local copy can authorize stops waiting for the leader.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum age of a usable local copy. It covers the start of an outage, and limits how long a node
/// that is cut off accepts a revoked token.
const MAX_COPY_AGE: Duration = Duration::from_secs(60 * 60);
/// Interval at which the local copy is confirmed even if no change was announced.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Delay before retrying when the credentials cannot be read or watched.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The kind of a credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Token,
    Session,
}

impl Kind {
    /// Returns the prefix of this kind's secrets and row keys. Secret scanners can search for it.
    const fn prefix(self) -> &'static str {
        match self {
            Self::Token => "hgt_",
            Self::Session => "hgs_",
        }
    }

    /// Returns the row key for `secret`, or `None` if no secret of this kind has its format.
    pub(crate) fn key(self, secret: &str) -> Option<Key> {
        let digits = secret.strip_prefix(self.prefix())?;
        (digits.len() == 2 * SECRET_BYTES).then(|| self.hash(secret))
    }

    fn hash(self, secret: &str) -> Key {
        Key([self.prefix().as_bytes(), blake3::hash(secret.as_bytes()).as_bytes()].concat().into())
    }

    /// Returns the credentials of this kind that belong to the current epoch.
    fn rows(self, txn: &mut Transaction<'_>) -> Result<Vec<(Bytes, Credential)>, TxnError> {
        let (rows, epoch) = (self.stored_rows(txn)?.into_iter(), txn.epoch()?);
        Ok(rows.filter_map(|(key, row)| Some((key, row.valid_in(epoch)?))).collect())
    }

    /// Stores a credential of this kind, and deletes those of earlier epochs.
    fn put(self, txn: &mut Transaction<'_>, key: &Key, new: &Credential) -> Result<(), TxnError> {
        let epoch = txn.epoch()?;
        for (key, row) in self.stored_rows(txn)? {
            if row.epoch != epoch {
                txn.delete(key);
            }
        }
        txn.put(&key.0, &CredentialRow { credential: new.clone(), epoch });
        Ok(())
    }

    fn stored_rows(
        self,
        txn: &mut Transaction<'_>,
    ) -> Result<Vec<(Bytes, CredentialRow)>, TxnError> {
        // In ASCII, '`' follows '_'.
        txn.scan(self.prefix(), self.prefix().replace('_', "`"), usize::MAX)
    }
}

/// The row key of a credential: its kind and the hash of its secret.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Key(Bytes);

/// A named token or a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Credential {
    /// The name of the token or the user.
    pub(crate) name: String,
    pub(crate) role: Role,
    /// The actor that created a token, or the id (`ISSUER#SUBJECT`) of a session's user.
    pub(crate) owner: String,
    /// The time of creation, in Unix seconds.
    pub(crate) created: u64,
    /// The time of expiry, in Unix seconds.
    pub(crate) expires: Option<u64>,
}

/// A stored credential, with the epoch in which it was created.
#[derive(Serialize, Deserialize)]
struct CredentialRow {
    credential: Credential,
    epoch: Epoch,
}
impl_row!(CredentialRow, Operator);

impl CredentialRow {
    fn valid_in(self, epoch: Epoch) -> Option<Credential> {
        (self.epoch == epoch).then_some(self.credential)
    }
}

impl Credential {
    pub(crate) fn is_expired(&self, now: u64) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }

    /// Returns the caller that authenticates with this credential.
    pub(crate) fn caller(&self, kind: Kind) -> Caller {
        let actor = match kind {
            Kind::Token => format!("token:{}", self.name),
            Kind::Session => user_actor(&self.name, &self.owner),
        };
        Caller { actor, role: self.role, expires: self.expires }
    }

    /// Returns the key of the caller's rate limit. A user's name is not part of it, because users
    /// may be able to change their names.
    pub(crate) fn rate_limit_key(&self, kind: Kind) -> String {
        match kind {
            Kind::Token => self.caller(kind).actor,
            Kind::Session => user_actor("", &self.owner),
        }
    }
}

/// Returns a user's actor for the audit log: `user:NAME <ID>`, or `user:<ID>` without a name.
pub(crate) fn user_actor(name: &str, id: &str) -> String {
    let separator = if name.is_empty() { "" } else { " " };
    format!("user:{name}{separator}<{id}>")
}

impl From<Credential> for TokenInfo {
    fn from(Credential { name, role, owner, created, expires }: Credential) -> Self {
        Self { name, role, created, created_by: owner, expires }
    }
}

/// The cluster's credentials.
pub(crate) struct Credentials {
    entities: Entities,
    env: Env,
    /// This node's copy of all credentials, with the time at which the leader confirmed each.
    copy: Mutex<HashMap<Key, (Credential, Instant)>>,
}

impl Credentials {
    pub(crate) fn new(cluster: &ClusterServices) -> Arc<Self> {
        let (entities, env) = (cluster.entities.clone(), cluster.env.clone());
        Arc::new(Self { entities, env, copy: Mutex::default() })
    }

    /// Returns the time in Unix seconds.
    pub(crate) fn now(&self) -> u64 {
        self.env.clock.wall_ms() / 1000
    }

    /// Returns a credential from the local copy, without checking that it is still valid.
    pub(crate) fn known(&self, key: &Key) -> Option<Credential> {
        Some(self.copy.lock().get(key)?.0.clone())
    }

    /// Looks up a credential, which may have expired. If `may_be_stale` is set and the leader does
    /// not respond, returns the credential from the local copy.
    pub(crate) async fn find(
        &self,
        key: &Key,
        may_be_stale: bool,
    ) -> Result<Option<Credential>, Problem> {
        let stale = || self.stale_copy_of(key).filter(|_| may_be_stale);
        let until = if stale().is_some() { Instant::now() + FALLBACK_TIMEOUT } else { deadline() };
        let get = |txn: &mut Transaction<'_>| read_credential(txn, key);
        let entities = self.entities.for_large_entities();
        if self.is_in_cluster()
            && let Ok(found) = entities.read(&entity_id(), until, get).await
        {
            match found.clone() {
                Some(found) => self.copy.lock().insert(key.clone(), (found, Instant::now())),
                None => self.copy.lock().remove(key),
            };
            return Ok(found);
        }
        stale().map(Some).ok_or_else(|| {
            Reason::CredentialUnverified.add_to(codes::NOT_READY.into()).detail(
                "This node cannot verify named tokens and sessions, because it cannot reach a \
                 quorum. The request had no effect. Use another node, or the token from \
                 `admin.token-file`, which works without a quorum.",
            )
        })
    }

    fn stale_copy_of(&self, key: &Key) -> Option<Credential> {
        let (credential, confirmed_at) = self.copy.lock().get(key).cloned()?;
        (confirmed_at.elapsed() < MAX_COPY_AGE).then_some(credential)
    }

    /// Stores a new credential and returns its secret. Fails if `creator`, the credential that
    /// authorized the request, has been revoked since.
    pub(crate) async fn create(
        &self,
        kind: Kind,
        new: &Credential,
        creator: Option<&Key>,
    ) -> Result<String, Problem> {
        self.require_cluster()?;
        let mut random = [0; SECRET_BYTES];
        self.env.entropy.fill(&mut random);
        let secret = format!("{}{}", kind.prefix(), hex::encode(random));
        let key = kind.hash(&secret);
        self.transact(|txn| match (creator, kind) {
            (Some(creator), _) if read_credential(txn, creator)?.is_none() => {
                Err(WriteError::Revoked)
            }
            (_, Kind::Token) => insert_token(txn, &key, new),
            (_, Kind::Session) => Ok(insert_session(txn, &key, new)?),
        })
        .await?;
        Ok(secret)
    }

    /// Returns all credentials of one kind.
    pub(crate) async fn list(&self, kind: Kind) -> Result<Vec<Credential>, Problem> {
        self.require_cluster()?;
        let rows = self.entities.read(&entity_id(), deadline(), |txn| kind.rows(txn)).await?;
        Ok(rows.into_iter().map(|(_, credential)| credential).collect())
    }

    /// Deletes the credentials of one kind that `is_selected` accepts, and returns their number.
    pub(crate) async fn delete(
        &self,
        kind: Kind,
        is_selected: impl Fn(&Key, &Credential) -> bool + Sync,
    ) -> Result<u64, Problem> {
        self.require_cluster()?;
        self.transact(|txn| {
            let mut count = 0;
            for (key, credential) in kind.rows(txn)? {
                if is_selected(&Key(key.clone()), &credential) {
                    txn.delete(key);
                    count += 1;
                }
            }
            Ok(count)
        })
        .await
    }

    async fn transact<T: Serialize + serde::de::DeserializeOwned>(
        &self,
        body: impl FnMut(&mut Transaction<'_>) -> Result<T, WriteError>,
    ) -> Result<T, Problem> {
        let key = self.entities.new_idempotency_key();
        Ok(self.entities.transact(&entity_id(), key, deadline(), body).await?)
    }

    /// Returns `false` until this node knows the cluster's shards.
    fn is_in_cluster(&self) -> bool {
        self.entities.indexes(CREDENTIALS).is_ok()
    }

    /// Fails until this node has joined the cluster.
    pub(crate) fn require_cluster(&self) -> Result<(), Problem> {
        if self.is_in_cluster() { Ok(()) } else { Err(codes::NOT_READY.into()) }
    }

    /// Keeps the local copy current. Never returns.
    pub(crate) async fn keep_copy_current(self: Arc<Self>) {
        loop {
            if self.is_in_cluster()
                && let Ok(mut watch) = self.entities.watch(&entity_id())
            {
                loop {
                    let _ = timeout(REFRESH_INTERVAL, watch.changed()).await;
                    while self.refresh().await.is_err() {
                        sleep(RETRY_INTERVAL).await;
                    }
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Replaces the local copy with the leader's rows.
    pub(crate) async fn refresh(&self) -> Result<(), ChangeError<TxnError>> {
        let all = |txn: &mut Transaction<'_>| -> Result<_, TxnError> {
            Ok([Kind::Token.rows(txn)?, Kind::Session.rows(txn)?].concat())
        };
        let rows = self.entities.read(&entity_id(), deadline(), all).await?;
        let rows = rows.into_iter().map(|(key, row)| (Key(key), (row, Instant::now())));
        *self.copy.lock() = rows.collect();
        Ok(())
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum WriteError {
    #[error("A token named `{0}` already exists. Choose another name, or revoke that token first.")]
    NameTaken(String),
    #[error("The cluster already has {MAX_TOKENS} tokens. Revoke expired or unused tokens first.")]
    TooManyTokens,
    #[error("Your token or session was revoked during the request.")]
    Revoked,
    #[error(transparent)]
    Txn(#[from] TxnError),
}

impl From<WriteError> for Problem {
    fn from(error: WriteError) -> Self {
        let reason = match error {
            WriteError::Txn(error) => return error.into(),
            WriteError::NameTaken(_) => Reason::TokenNameTaken,
            WriteError::TooManyTokens => Reason::TooManyTokens,
            WriteError::Revoked => Reason::CredentialRevoked,
        };
        reason.add_to(codes::CONFLICT.into()).detail(error.to_string())
    }
}

fn entity_id() -> EntityId {
    EntityId::new(CREDENTIALS, "operators").expect("the constant is a valid entity key")
}

fn read_credential(txn: &mut Transaction<'_>, key: &Key) -> Result<Option<Credential>, TxnError> {
    let (row, epoch) = (txn.get::<CredentialRow>(&key.0)?, txn.epoch()?);
    Ok(row.and_then(|row| row.valid_in(epoch)))
}

fn insert_token(txn: &mut Transaction<'_>, key: &Key, new: &Credential) -> Result<(), WriteError> {
    let tokens = Kind::Token.rows(txn)?;
    if tokens.iter().any(|(_, token)| token.name == new.name) {
        return Err(WriteError::NameTaken(new.name.clone()));
    }
    if tokens.len() >= MAX_TOKENS {
        return Err(WriteError::TooManyTokens);
    }
    Ok(Kind::Token.put(txn, key, new)?)
}

/// Stores a session, and deletes the sessions that have expired or exceed a limit.
fn insert_session(txn: &mut Transaction<'_>, key: &Key, new: &Credential) -> Result<(), TxnError> {
    let mut sessions = Kind::Session.rows(txn)?;
    sessions.sort_by_key(|(_, session)| std::cmp::Reverse(session.created));
    let (mut total, mut of_user) = (1, 1);
    for (key, session) in sessions {
        let is_same_user = session.owner == new.owner;
        let is_excess = total == MAX_SESSIONS || (is_same_user && of_user == MAX_SESSIONS_PER_USER);
        if is_excess || session.is_expired(new.created) {
            txn.delete(key);
        } else {
            total += 1;
            of_user += usize::from(is_same_user);
        }
    }
    Kind::Session.put(txn, key, new)
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::entities::HandlerRegistry;
    use heliograph_testkit::{InMemoryEntities, TestEntity, cluster_around};

    use super::*;

    fn credential(owner: &str, created: u64) -> Credential {
        let (name, owner) = (format!("{owner}{created}"), owner.to_owned());
        Credential { name, role: Role::Viewer, owner, created, expires: Some(created + 100) }
    }

    #[test]
    fn sign_in_ends_only_expired_sessions_and_excess_sessions_of_same_user() {
        let mut entity = TestEntity::new(entity_id());
        let mut sign_in = |owner, time| {
            let session = credential(owner, time);
            let key = Kind::Session.hash(&session.name);
            entity.transact(|txn| insert_session(txn, &key, &session)).unwrap();
        };
        sign_in("expired", 0);
        sign_in("ada", 90);
        (100..150).for_each(|time| sign_in("eve", time));
        let sessions = entity.transact(|txn| Kind::Session.rows(txn)).unwrap().0;
        let mut times: Vec<_> = sessions.iter().map(|(_, session)| session.created).collect();
        times.sort_unstable();
        assert!(times.into_iter().eq([90].into_iter().chain(140..150)));
    }

    #[test]
    fn namesakes_have_different_actors_and_rate_limits() {
        let user = |name: &str, id| Credential { name: name.into(), ..credential(id, 0) };
        let users = [user("Ada", "i#1"), user("Ada", "i#2"), user("", "i#1")];
        let actors = users.each_ref().map(|user| user.caller(Kind::Session).actor);
        assert_eq!(actors, ["user:Ada <i#1>", "user:Ada <i#2>", "user:<i#1>"]);
        let [ada, namesake, renamed] = users.map(|user| user.rate_limit_key(Kind::Session));
        assert!(ada != namesake && ada == renamed);
    }

    #[tokio::test]
    async fn secret_is_not_stored_and_works_only_for_its_kind() {
        let cluster = heliograph_testkit::cluster();
        let credentials = Credentials::new(&cluster);
        let secret = credentials.create(Kind::Session, &credential("ada", 0), None).await.unwrap();
        let read = |txn: &mut Transaction<'_>| Kind::Session.rows(txn);
        let rows = cluster.entities.read(&entity_id(), deadline(), read).await.unwrap();
        assert_eq!(rows.len(), 1);
        assert!(!format!("{rows:?}").contains(&secret[4..]));
        let as_session = Kind::Session.key(&secret).unwrap();
        assert!(credentials.find(&as_session, false).await.unwrap().is_some());
        assert_eq!(Kind::Token.key(&secret), None);
        let as_token = Kind::Token.key(&secret.replace("hgs_", "hgt_")).unwrap();
        assert_eq!(credentials.find(&as_token, false).await.unwrap(), None);
    }

    #[tokio::test]
    async fn revoked_credential_cannot_create_a_token() {
        let cluster = heliograph_testkit::cluster();
        let credentials = Credentials::new(&cluster);
        let secret = credentials.create(Kind::Token, &credential("eve", 0), None).await.unwrap();
        let stolen = Kind::Token.key(&secret);
        credentials.create(Kind::Token, &credential("eve", 1), stolen.as_ref()).await.unwrap();
        credentials.delete(Kind::Token, |_, _| true).await.unwrap();
        let late = credentials.create(Kind::Token, &credential("eve", 2), stolen.as_ref()).await;
        assert_eq!(late.unwrap_err().code(), codes::CONFLICT);
    }

    #[tokio::test]
    async fn restore_ends_all_tokens_and_sessions() {
        for kind in [Kind::Token, Kind::Session] {
            let (mut entities, ada) =
                (Arc::new(InMemoryEntities::new(HandlerRegistry::default())), credential("ada", 0));
            let mut earlier = None;
            for restore_ms in 1..=3 {
                let cluster = cluster_around(&entities);
                let credentials = Credentials::new(&cluster);
                credentials.refresh().await.unwrap();
                if let Some(key) = &earlier {
                    assert_eq!(credentials.known(key), None);
                    assert_eq!(credentials.find(key, true).await.unwrap(), None);
                }
                assert_eq!(credentials.list(kind).await.unwrap(), []);
                // The name is free again, and the new credential replaces the ended one.
                let key = kind.key(&credentials.create(kind, &ada, None).await.unwrap()).unwrap();
                assert_eq!(credentials.find(&key, false).await.unwrap().as_ref(), Some(&ada));
                let read = |txn: &mut Transaction<'_>| kind.stored_rows(txn);
                let rows = cluster.entities.read(&entity_id(), deadline(), read).await.unwrap();
                assert_eq!(rows.len(), 1);
                (earlier, entities) = (Some(key), Arc::new(entities.restored_at(restore_ms)));
            }
        }
    }
}
