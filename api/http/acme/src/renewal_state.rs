//! Replicated ACME state: the certificate, the account, pending challenges and the renewal lease.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};
use heliograph_cluster_api::entities::{
    EntityHandler, EntityId, EntityKind, OnDeletion, Transaction, TxnError, impl_row, time_until,
};
use serde::{Deserialize, Serialize};

/// Time that a node has to obtain a certificate before another node may try.
pub(crate) const LEASE_DURATION: Duration = Duration::from_secs(2 * 60);
/// Maximum backoff between attempts to order a certificate.
const MAX_BACKOFF: Duration = Duration::from_secs(12 * 60 * 60);
/// Maximum backoff while clients cannot connect. Let's Encrypt allows 5 failed validations at once,
/// and then one every 12 minutes.
const MAX_OUTAGE_BACKOFF: Duration = Duration::from_secs(15 * 60);
/// Number of attempts for which [`MAX_OUTAGE_BACKOFF`] applies, which take about 2 days. Let's
/// Encrypt pauses a name after about 1,150 consecutive failures.
const MAX_OUTAGE_ATTEMPTS: u32 = 200;
/// Lease durations of consecutive attempts to order a certificate.
const LEASE_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(LEASE_DURATION)
    .with_max_delay(MAX_BACKOFF)
    .without_max_times();

const CERTIFICATES: EntityKind = EntityKind(8);
const ACCOUNT_KEY: &str = "account";
const LEASE_KEY: &str = "turn";
/// Start and end of the key range for challenge rows. In ASCII, '0' follows '/'.
const CHALLENGE_KEY_RANGE: [&str; 2] = ["proof/", "proof0"];

/// The certificate that this node's configuration requires.
#[derive(Clone, Debug)]
pub(crate) struct DesiredCert {
    /// DNS names that the certificate must cover.
    pub(crate) names: Vec<String>,
    /// ACME directory URL of the CA that must issue the certificate.
    pub(crate) directory_url: String,
    /// Time at which the node loaded this configuration, in milliseconds since the Unix epoch.
    pub(crate) configured_at_ms: u64,
    /// The current version of the cluster secret `acme`.
    pub(crate) secret_version: u32,
}

/// A certificate and its private key, stored under the empty row key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("CertificateRow {{ names: {names:?}, .. }}")]
pub(crate) struct CertificateRow {
    /// DNS names that the certificate covers.
    pub(crate) names: Vec<String>,
    /// ACME directory URL of the issuing CA.
    pub(crate) directory_url: String,
    /// Time at which the certificate authority completed the order for this certificate, in
    /// milliseconds since the Unix epoch.
    pub(crate) requested_at_ms: u64,
    /// Certificate chain in PEM format, leaf certificate first.
    pub(crate) chain: String,
    /// Private key in PEM format.
    pub(crate) key: String,
    /// Start and end of the validity period, in milliseconds since the Unix epoch.
    pub(crate) validity_ms: (u64, u64),
    /// The version of the cluster secret `acme` when the key was created.
    pub(crate) secret_version: u32,
}
impl_row!(CertificateRow, Cluster { bound: "One row" });

impl CertificateRow {
    /// Returns the renewal time, which is two thirds into the validity period, as CAs recommend.
    fn renew_at_ms(&self) -> u64 {
        let (not_before, not_after) = self.validity_ms;
        not_after - not_after.saturating_sub(not_before) / 3
    }

    /// Returns `true` if the certificate covers all of `names` and has not expired.
    pub(crate) fn is_usable(&self, names: &[String], now_ms: u64) -> bool {
        now_ms < self.validity_ms.1 && names.iter().all(|name| self.names.contains(name))
    }

    fn satisfies(&self, desired: &DesiredCert) -> bool {
        self.directory_url == desired.directory_url
            && desired.names.iter().all(|name| self.names.contains(name))
    }
}

/// The cluster's ACME account.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AccountRow {
    /// ACME directory URL of the CA that holds the account.
    pub(crate) directory_url: String,
    /// Account credentials as JSON, including the private key.
    pub(crate) credentials: String,
    /// The version of the cluster secret `acme` when the account was created.
    pub(crate) secret_version: u32,
    /// The credentials of the accounts that this account replaces, until they are deactivated.
    pub(crate) replaced: Vec<String>,
}
impl_row!(AccountRow, Cluster { bound: "One row" });

/// The response to an ACME challenge. Only the account's owner can compute it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ChallengeResponse {
    /// Digest of the key authorization for TLS-ALPN-01, stored by DNS name.
    Tls(#[serde(with = "serde_bytes")] [u8; 32]),
    /// Key authorization for HTTP-01, stored by token.
    Http(String),
}
impl_row!(ChallengeResponse, Cluster { bound: "One row per configured name" });

/// A time-limited lock that lets only one node order a certificate. It also counts the attempts to
/// order since the last success.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct RenewalLease {
    acquired_at_ms: u64,
    attempts: u32,
}
impl_row!(RenewalLease, Cluster { bound: "One row" });

/// Returns the id of the entity (a group of replicated rows) that stores all ACME state.
pub(crate) fn entity_id() -> EntityId {
    EntityId::new(CERTIFICATES, "clients").expect("the constant is a valid entity key")
}

/// Returns the number of milliseconds until the next certificate must be ordered. Also returns the
/// DNS names that the new certificate must cover.
///
/// Normally these are the configured names. If the current certificate was ordered after this node
/// loaded its configuration, the certificate's names are returned instead. Without this rule, nodes
/// with different configurations would replace each other's certificates forever.
pub(crate) fn next_renewal(
    txn: &mut Transaction<'_>,
    desired: &DesiredCert,
) -> Result<(u64, Vec<String>), TxnError> {
    // Use the wall clock, because certificates expire in real time. The confirmed date (`now`)
    // may be behind, because it ignores a large jump of the wall clock until the new date is
    // confirmed.
    let now_ms = txn.wall_clock()?;
    // If the certificate was ordered within this time range, it is newer than this node's
    // configuration. The range excludes times far in the future, because such a time can only come
    // from a wrong clock.
    let recent = desired.configured_at_ms..=now_ms.saturating_add(MAX_BACKOFF.as_millis() as u64);
    let current = certificate(txn)?;
    let is_usable = current.as_ref().is_some_and(|it| it.is_usable(&desired.names, now_ms));
    let (due_ms, names) = match current {
        Some(certificate) if certificate.secret_version < desired.secret_version => {
            (0, desired.names.clone())
        }
        Some(certificate) if recent.contains(&certificate.requested_at_ms) => {
            (certificate.renew_at_ms(), certificate.names)
        }
        Some(certificate) if certificate.satisfies(desired) => {
            (certificate.renew_at_ms(), desired.names.clone())
        }
        _ => (0, desired.names.clone()),
    };
    let RenewalLease { acquired_at_ms, attempts } = txn.get(LEASE_KEY)?.unwrap_or_default();
    let is_urgent = !is_usable && attempts < MAX_OUTAGE_ATTEMPTS;
    let max_backoff = if is_urgent { MAX_OUTAGE_BACKOFF } else { MAX_BACKOFF };
    // Back off exponentially, because CAs block accounts that fail too often within an hour.
    let backoff = LEASE_BACKOFF.build().take(attempts as usize).last().unwrap_or_default();
    let retry_at_ms = acquired_at_ms.saturating_add(backoff.min(max_backoff).as_millis() as u64);
    Ok((due_ms.saturating_sub(now_ms).max(time_until(retry_at_ms, txn.now()?, MAX_BACKOFF)), names))
}

/// If the certificate is due for renewal, acquires the lease that lets only this node order a new
/// one.
///
/// Returns what [`next_renewal`] returned before the lease was acquired.
pub(crate) fn acquire_lease(
    txn: &mut Transaction<'_>,
    desired: &DesiredCert,
) -> Result<(u64, Vec<String>), TxnError> {
    let (wait_ms, names) = next_renewal(txn, desired)?;
    if wait_ms == 0 {
        let RenewalLease { attempts, .. } = txn.get(LEASE_KEY)?.unwrap_or_default();
        let acquired_at_ms = txn.now()?;
        txn.put(LEASE_KEY, &RenewalLease { acquired_at_ms, attempts: attempts + 1 });
    }
    Ok((wait_ms, names))
}

/// Deletes the renewal lease, and with it the backoff from earlier failures.
pub(crate) fn release_lease(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    txn.delete(LEASE_KEY);
    Ok(())
}

/// Returns the stored ACME account if it belongs to the CA at `directory_url`.
pub(crate) fn account(
    txn: &mut Transaction<'_>,
    directory_url: &str,
) -> Result<Option<AccountRow>, TxnError> {
    Ok(txn.get::<AccountRow>(ACCOUNT_KEY)?.filter(|account| account.directory_url == directory_url))
}

/// Deletes the stored ACME account. Called when the CA no longer recognizes the account.
pub(crate) fn delete_account(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    txn.delete(ACCOUNT_KEY);
    Ok(())
}

/// Stores the ACME account.
pub(crate) fn put_account(txn: &mut Transaction<'_>, account: &AccountRow) -> Result<(), TxnError> {
    txn.put(ACCOUNT_KEY, account);
    Ok(())
}

/// Replaces the stored responses to ACME challenges. Every node serves these responses to the
/// certificate authority.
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

/// Returns the stored responses to pending ACME challenges, keyed by DNS name (TLS-ALPN-01) or
/// token (HTTP-01).
pub(crate) fn challenges(
    txn: &mut Transaction<'_>,
) -> Result<Vec<(String, ChallengeResponse)>, TxnError> {
    let entries =
        txn.scan::<ChallengeResponse>(CHALLENGE_KEY_RANGE[0], CHALLENGE_KEY_RANGE[1], usize::MAX)?;
    let name =
        |key: &[u8]| String::from_utf8_lossy(&key[CHALLENGE_KEY_RANGE[0].len()..]).into_owned();
    Ok(entries.into_iter().map(|(key, challenge)| (name(&key), challenge)).collect())
}

/// Stores a new certificate for all nodes, and clears the challenges and the renewal lease.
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

/// Returns the cluster's current certificate, if one has been issued.
pub(crate) fn certificate(txn: &mut Transaction<'_>) -> Result<Option<CertificateRow>, TxnError> {
    txn.get("")
}

/// Handler for the certificate entity, which receives no messages.
pub(crate) const HANDLER: EntityHandler = EntityHandler::without_messages(
    CERTIFICATES,
    "certificates",
    OnDeletion::Keep("No client owns a certificate"),
);

#[cfg(test)]
mod tests {
    use heliograph_testkit::TestEntity;

    use super::*;

    const DAY_MS: u64 = 24 * 60 * 60 * 1000;

    fn desired(names: &[&str], configured_at_ms: u64) -> DesiredCert {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        DesiredCert {
            names,
            directory_url: "https://a".into(),
            configured_at_ms,
            secret_version: 1,
        }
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
            secret_version: 1,
        }
    }

    #[test]
    fn renewal_lease_is_exclusive_and_backs_off_exponentially() {
        let mut entity = TestEntity::new(entity_id());
        entity.now_ms = 10;
        entity.transact(|txn| put_certificate(txn, &certificate(&["a.org"]))).unwrap();
        entity.now_ms = 60 * DAY_MS;
        let renamed = desired(&["b.org"], entity.now_ms);
        let desired = desired(&["a.org"], 0);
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
        assert_eq!(acquire(&mut entity), 0);
        assert_eq!(
            entity.transact(|txn| next_renewal(txn, &renamed)).unwrap().0.0,
            15 * 60_000,
            "a name without a certificate should not inherit the long backoff"
        );
        entity.transact(release_lease).unwrap();
        assert_eq!([acquire(&mut entity), acquire(&mut entity)], [0, 2 * 60_000]);
    }

    #[test]
    fn backoff_without_certificate_is_at_most_15_minutes() {
        let mut entity = TestEntity::new(entity_id());
        let desired = desired(&["a.org"], 0);
        for minutes in [2, 4, 8, 15, 15] {
            for wait_ms in [0, minutes * 60_000] {
                let acquired = entity.transact(|txn| acquire_lease(txn, &desired));
                assert_eq!(acquired.unwrap().0.0, wait_ms);
                entity.now_ms += wait_ms;
            }
        }
    }

    #[test]
    fn backoff_without_certificate_is_12_hours_after_200_attempts() {
        let mut entity = TestEntity::new(entity_id());
        let desired = desired(&["a.org"], 0);
        for _ in 0..200 {
            entity.now_ms += 15 * 60_000;
            assert_eq!(entity.transact(|txn| acquire_lease(txn, &desired)).unwrap().0.0, 0);
        }
        assert_eq!(entity.transact(|txn| next_renewal(txn, &desired)).unwrap().0.0, DAY_MS / 2);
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
        assert_eq!(
            next_renewal(&mut entity, &other),
            (0, "a.org".into()),
            "changing the CA should trigger a new order"
        );
        // This node loaded its configuration before the current certificate was ordered. It must
        // keep that certificate, even though its configuration lists different names.
        assert_eq!(
            next_renewal(&mut entity, &desired(&["c.org"], 9)),
            (renewal_wait_ms, "a.org b.org".into())
        );
        entity.now_ms = 60 * DAY_MS;
        assert_eq!(next_renewal(&mut entity, &desired(&["c.org"], 9)), (0, "a.org b.org".into()));
    }

    #[test]
    fn certificate_is_due_when_its_secret_is_replaced() {
        let mut entity = TestEntity::new(entity_id());
        entity.now_ms = 10;
        let wait_ms = |entity: &mut TestEntity, secret_version| {
            let desired = DesiredCert { secret_version, ..desired(&["a.org"], 0) };
            entity.transact(|txn| next_renewal(txn, &desired)).unwrap().0.0
        };
        let issued = CertificateRow { secret_version: 2, ..certificate(&["a.org"]) };
        entity.transact(|txn| put_certificate(txn, &issued)).unwrap();
        assert!(wait_ms(&mut entity, 1) > 0 && wait_ms(&mut entity, 2) > 0);
        assert_eq!(wait_ms(&mut entity, 3), 0);
    }

    #[test]
    fn debug_output_omits_private_key() {
        assert_eq!(
            format!("{:?}", certificate(&["a.org"])),
            "CertificateRow { names: [\"a.org\"], .. }"
        );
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
        assert_eq!(
            wait_ms(&mut entity),
            0,
            "renewal should be due after the cluster was stopped for 80 days"
        );
        entity.offsets.confirmed_ms = 365 * DAY_MS.cast_signed();
        entity.transact(|txn| acquire_lease(txn, &desired)).unwrap();
        assert!(wait_ms(&mut entity) > 0);
        entity.offsets.confirmed_ms = 0;
        assert_eq!(
            wait_ms(&mut entity),
            0,
            "a backoff set while the clock was ahead should be ignored"
        );
    }
}
