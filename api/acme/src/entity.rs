//! What nodes know together: the certificate, the account with the authority, and who is about to ask for more.

use std::{fmt, time::Duration};

use heliograph_cluster_api::entities::{
    EntityHandler, EntityId, EntityKind, EntityMessage, HandlerError, Row, Transaction, TxnError,
    time_until,
};
use serde::{Deserialize, Serialize};

/// What a node may take to get a certificate; then another one may ask for it.
pub(crate) const LEASE_DURATION: Duration = Duration::from_secs(2 * 60);
/// The longest pause between two attempts.
const MAX_BACKOFF: Duration = Duration::from_secs(12 * 60 * 60);

const CERTIFICATES: EntityKind = EntityKind(8);
const ACCOUNT_KEY: &str = "account";
const LEASE_KEY: &str = "turn";
/// Before and behind what is to be shown: '0' follows '/'.
const CHALLENGE_KEY_RANGE: [&str; 2] = ["proof/", "proof0"];

/// What a node is to see to.
#[derive(Clone, Debug)]
pub(crate) struct DesiredCert {
    /// For these names.
    pub(crate) names: Vec<String>,
    /// From this authority.
    pub(crate) directory_url: String,
    /// When the node was told so, in milliseconds since the Unix epoch.
    pub(crate) configured_at_ms: u64,
}

/// A certificate with its key, under "".
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CertificateRow {
    /// For whom.
    pub(crate) names: Vec<String>,
    /// By whom.
    pub(crate) directory_url: String,
    /// When somebody asked for it, in milliseconds since the Unix epoch.
    pub(crate) requested_at_ms: u64,
    /// PEM, the server's own first.
    pub(crate) chain: String,
    /// PEM.
    pub(crate) key: String,
    /// From when until when it is good, in milliseconds since the Unix epoch.
    pub(crate) validity_ms: (u64, u64),
}
impl Row for CertificateRow {}

impl fmt::Debug for CertificateRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issued").field("names", &self.names).finish_non_exhaustive()
    }
}

impl CertificateRow {
    /// When it is to be renewed: once two thirds of its time are over, as authorities advise.
    fn renew_at_ms(&self) -> u64 {
        let (not_before, not_after) = self.validity_ms;
        not_after - not_after.saturating_sub(not_before) / 3
    }

    fn satisfies(&self, desired: &DesiredCert) -> bool {
        self.directory_url == desired.directory_url
            && desired.names.iter().all(|name| self.names.contains(name))
    }
}

/// The account with an authority.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AccountRow {
    /// The authority.
    pub(crate) directory_url: String,
    /// JSON, with the account's key.
    pub(crate) credentials: String,
}
impl Row for AccountRow {}

/// What a node shows to the authority: only the account's owner can know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ChallengeResponse {
    /// In TLS, under a name: a digest.
    Tls(#[serde(with = "serde_bytes")] [u8; 32]),
    /// By plain HTTP, to who asks for a token.
    Http(String),
}
impl Row for ChallengeResponse {}

/// Until when nobody else asks, and how often in a row somebody has.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct RenewalLease {
    expires_at_ms: u64,
    attempts: u32,
}
impl Row for RenewalLease {}

/// Where all that is.
pub(crate) fn entity_id() -> EntityId {
    EntityId::new(CERTIFICATES, "clients").expect("a word is a key")
}

/// In how many milliseconds somebody is to ask for a certificate, and for which names. Who was told last what is wanted
/// decides: nodes that were told different things would replace each other's certificates for ever.
pub(crate) fn next_renewal(
    txn: &mut Transaction<'_>,
    desired: &DesiredCert,
) -> Result<(u64, Vec<String>), TxnError> {
    // Certificates expire by the wall clock, whether or not a jump has been confirmed.
    let now_ms = txn.wall_clock()?;
    // A request that is dated in the future was made while the clock was wrong.
    let recent = desired.configured_at_ms..=now_ms.saturating_add(MAX_BACKOFF.as_millis() as u64);
    let (due_ms, names) = match txn.get::<CertificateRow>("")? {
        Some(certificate) if recent.contains(&certificate.requested_at_ms) => {
            (certificate.renew_at_ms(), certificate.names)
        }
        Some(certificate) if certificate.satisfies(desired) => {
            (certificate.renew_at_ms(), desired.names.clone())
        }
        _ => (0, desired.names.clone()),
    };
    let lease_expires_at_ms = txn.get::<RenewalLease>(LEASE_KEY)?.unwrap_or_default().expires_at_ms;
    Ok((
        due_ms.saturating_sub(now_ms).max(time_until(lease_expires_at_ms, txn.now()?, MAX_BACKOFF)),
        names,
    ))
}

/// Takes the turn to ask, if it is time. Answers as [`next_renewal`] did before.
pub(crate) fn acquire_lease(
    txn: &mut Transaction<'_>,
    desired: &DesiredCert,
) -> Result<(u64, Vec<String>), TxnError> {
    let (wait_ms, names) = next_renewal(txn, desired)?;
    if wait_ms == 0 {
        let RenewalLease { attempts, .. } = txn.get(LEASE_KEY)?.unwrap_or_default();
        // Authorities bar whoever fails too often within an hour.
        let backoff = LEASE_DURATION.saturating_mul(1 << attempts.min(16)).min(MAX_BACKOFF);
        let expires_at_ms = txn.now()?.saturating_add(backoff.as_millis() as u64);
        txn.put(LEASE_KEY, &RenewalLease { expires_at_ms, attempts: attempts + 1 });
    }
    Ok((wait_ms, names))
}

/// The account with this authority.
pub(crate) fn account(
    txn: &mut Transaction<'_>,
    directory_url: &str,
) -> Result<Option<AccountRow>, TxnError> {
    Ok(txn.get::<AccountRow>(ACCOUNT_KEY)?.filter(|account| account.directory_url == directory_url))
}

/// The authority does not know the account any more.
pub(crate) fn delete_account(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    txn.delete(ACCOUNT_KEY);
    Ok(())
}

/// Remembers an account.
pub(crate) fn put_account(txn: &mut Transaction<'_>, account: &AccountRow) -> Result<(), TxnError> {
    txn.put(ACCOUNT_KEY, account);
    Ok(())
}

/// Has all nodes show these, and no others.
pub(crate) fn set_challenges(
    txn: &mut Transaction<'_>,
    challenges: &[(String, ChallengeResponse)],
) -> Result<(), TxnError> {
    for (name, _) in self::challenges(txn)? {
        txn.delete(format!("{}{name}", CHALLENGE_KEY_RANGE[0]));
    }
    for (name, challenge) in challenges {
        txn.put(format!("{}{name}", CHALLENGE_KEY_RANGE[0]), challenge);
    }
    Ok(())
}

/// What nodes show, by name or token.
pub(crate) fn challenges(
    txn: &mut Transaction<'_>,
) -> Result<Vec<(String, ChallengeResponse)>, TxnError> {
    let entries =
        txn.scan::<ChallengeResponse>(CHALLENGE_KEY_RANGE[0], CHALLENGE_KEY_RANGE[1], usize::MAX)?;
    let name =
        |key: &[u8]| String::from_utf8_lossy(&key[CHALLENGE_KEY_RANGE[0].len()..]).into_owned();
    Ok(entries.into_iter().map(|(key, challenge)| (name(&key), challenge)).collect())
}

/// Has all nodes serve with a certificate.
pub(crate) fn put_certificate(
    txn: &mut Transaction<'_>,
    certificate: &CertificateRow,
) -> Result<(), TxnError> {
    set_challenges(txn, &[])?;
    txn.delete(LEASE_KEY);
    let requested_at_ms = txn.wall_clock()?;
    txn.put("", &CertificateRow { requested_at_ms, ..certificate.clone() });
    Ok(())
}

/// The certificate that all nodes serve with.
pub(crate) fn certificate(txn: &mut Transaction<'_>) -> Result<Option<CertificateRow>, TxnError> {
    txn.get("")
}

/// Nobody tells it anything.
pub(crate) struct CertificateHandler;

impl EntityHandler for CertificateHandler {
    fn kind(&self) -> EntityKind {
        CERTIFICATES
    }

    fn on_message(&self, _: &mut Transaction<'_>, _: &EntityMessage) -> Result<(), HandlerError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::entities::TestEntity;

    use super::*;

    const DAY_MS: u64 = 24 * 60 * 60 * 1000;

    fn desired(names: &[&str], configured_at_ms: u64) -> DesiredCert {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        DesiredCert { names, directory_url: "https://a".into(), configured_at_ms }
    }

    fn certificate(names: &[&str]) -> CertificateRow {
        let DesiredCert { names, directory_url, .. } = desired(names, 0);
        let (chain, key) = ("chain".into(), "secret".into());
        CertificateRow {
            names,
            directory_url,
            requested_at_ms: 0,
            chain,
            key,
            validity_ms: (0, 90 * DAY_MS),
        }
    }

    #[test]
    fn renewal_lease_is_exclusive_and_backs_off_exponentially() {
        let mut entity = TestEntity::new(entity_id());
        let desired = desired(&["relay.example.org"], 0);
        let acquire = |entity: &mut TestEntity| {
            entity.transact(|txn| acquire_lease(txn, &desired)).unwrap().0.0
        };
        let mut waits = Vec::new();
        for _ in 0..12 {
            assert_eq!(acquire(&mut entity), 0);
            waits.push(acquire(&mut entity) / 60_000);
            entity.now_ms += waits.last().unwrap() * 60_000;
        }
        assert_eq!(waits, [2, 4, 8, 16, 32, 64, 128, 256, 512, 720, 720, 720]);
    }

    #[test]
    fn renews_after_two_thirds_of_lifetime_or_config_change() {
        let mut entity = TestEntity::new(entity_id());
        entity.now_ms = 10;
        entity.transact(|txn| acquire_lease(txn, &desired(&["a.org"], 1))).unwrap();
        entity
            .transact(|txn| {
                set_challenges(txn, &[("a.org".into(), ChallengeResponse::Tls([1; 32]))])
            })
            .unwrap();
        assert_eq!(
            entity.transact(challenges).unwrap().0,
            [("a.org".to_owned(), ChallengeResponse::Tls([1; 32]))]
        );
        entity.transact(|txn| put_certificate(txn, &certificate(&["a.org", "b.org"]))).unwrap();
        assert_eq!(entity.transact(challenges).unwrap().0, []);
        let next_renewal = |entity: &mut TestEntity, desired: &DesiredCert| {
            let (wait_ms, names) = entity.transact(|txn| next_renewal(txn, desired)).unwrap().0;
            (wait_ms, names.join(" "))
        };
        let renewal_wait_ms = 60 * DAY_MS - 10;
        assert_eq!(
            next_renewal(&mut entity, &desired(&["a.org"], 11)),
            (renewal_wait_ms, "a.org".into())
        );
        assert_eq!(next_renewal(&mut entity, &desired(&["c.org"], 11)), (0, "c.org".into()));
        let other = DesiredCert { directory_url: "https://b".into(), ..desired(&["a.org"], 11) };
        assert_eq!(next_renewal(&mut entity, &other), (0, "a.org".into()), "that was for trying");
        // A node that was not told yet what is wanted by now.
        assert_eq!(
            next_renewal(&mut entity, &desired(&["c.org"], 9)),
            (renewal_wait_ms, "a.org b.org".into())
        );
        entity.now_ms = 60 * DAY_MS;
        assert_eq!(next_renewal(&mut entity, &desired(&["c.org"], 9)), (0, "a.org b.org".into()));
    }

    #[test]
    fn debug_output_omits_private_key() {
        assert_eq!(format!("{:?}", certificate(&["a.org"])), "Issued { names: [\"a.org\"], .. }");
    }

    #[test]
    fn renewal_follows_wall_clock_and_survives_clock_reset() {
        let mut entity = TestEntity::new(entity_id());
        let desired = desired(&["a.org"], 0);
        let wait_ms = |entity: &mut TestEntity| {
            entity.transact(|txn| next_renewal(txn, &desired)).unwrap().0.0
        };
        entity.now_ms = DAY_MS;
        entity.transact(|txn| put_certificate(txn, &certificate(&["a.org"]))).unwrap();
        entity.offsets.jump_ms = 80 * DAY_MS.cast_signed();
        assert_eq!(wait_ms(&mut entity), 0, "the cluster was stopped for 80 days");
        entity.offsets.confirmed_ms = 365 * DAY_MS.cast_signed();
        entity.transact(|txn| acquire_lease(txn, &desired)).unwrap();
        assert!(wait_ms(&mut entity) > 0);
        entity.offsets.confirmed_ms = 0;
        assert_eq!(wait_ms(&mut entity), 0, "the backoff from the future date is over");
    }
}
