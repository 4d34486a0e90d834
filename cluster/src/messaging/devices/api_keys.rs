//! Format, hashing and caching of API keys.
//!
//! A node caches a key only under a lease from the leader of the key's shard. This limits how long
//! a revoked key can remain usable.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use heliograph_cache::TableSpec;
use heliograph_cluster_api::{ApiKey, Env};
use subtle::ConstantTimeEq;

use super::{cache::DeviceCache, credentials::KeyRecord};
use crate::{
    messaging::leader::granted_leases::Grant,
    model::{SLOT_COUNT, ShardId, Slot},
};

/// Prefix of every API key.
const PREFIX: &str = "hg1_";
/// Length of an API key after Base64 decoding: the device's hash slot (2 bytes), the key id (8
/// bytes) and the secret (32 bytes).
const KEY_BYTES: usize = 42;
/// Size of the API key cache, which holds about 14,000 keys per GiB of memory. A miss costs only
/// one request to the shard's leader, so the cache need not hold the keys of idle devices.
const KEY_CACHE: TableSpec = TableSpec { name: "api_keys", memory_divisor: 256, entry_bytes: 288 };

/// The decoded fields of an API key.
pub(crate) struct KeyParts {
    pub(crate) slot: Slot,
    pub(crate) key_id: u64,
    secret: [u8; 32],
}

impl KeyParts {
    /// Generates a random API key for a device whose id hashes to `slot`.
    pub(crate) fn generate(slot: Slot, env: &Env) -> Self {
        let mut secret = [0; 32];
        env.entropy.fill(&mut secret);
        Self { slot, key_id: env.random_u64(), secret }
    }

    /// Parses an API key. Returns `None` if the key is malformed.
    pub(crate) fn parse(key: &ApiKey) -> Option<Self> {
        let (text, mut bytes) = (key.expose().strip_prefix(PREFIX)?, [0; KEY_BYTES]);
        // Decoding fails if the text is too long for the buffer.
        URL_SAFE_NO_PAD
            .decode_slice(text, &mut bytes)
            .ok()
            .filter(|length| *length == KEY_BYTES)?;
        let slot = u16::from_be_bytes([bytes[0], bytes[1]]);
        let key_id = u64::from_be_bytes(bytes[2..10].try_into().ok()?);
        let secret = bytes[10..KEY_BYTES].try_into().ok()?;
        (slot < SLOT_COUNT).then_some(Self { slot: Slot(slot), key_id, secret })
    }

    /// Encodes the API key as the text that is given to the device.
    pub(crate) fn to_api_key(&self) -> ApiKey {
        ApiKey::from_text(&format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(self.to_bytes())))
    }

    fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(KEY_BYTES);
        bytes.extend_from_slice(&self.slot.0.to_be_bytes());
        bytes.extend_from_slice(&self.key_id.to_be_bytes());
        bytes.extend_from_slice(&self.secret);
        bytes
    }

    /// Returns the hash of this API key that the shard stores. It is the BLAKE3 hash of the key's
    /// fields, keyed with the cluster secret `api-keys`.
    ///
    /// The key id acts as a salt, so equal secrets have different hashes.
    pub(crate) fn hash(&self, secret_key: &[u8; 32]) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_keyed(secret_key);
        hasher.update(b"heliograph api key v1");
        hasher.update(&self.to_bytes());
        *hasher.finalize().as_bytes()
    }

    /// Returns `true` if this API key matches the stored record. The comparison takes constant
    /// time.
    pub(crate) fn matches(&self, record: &KeyRecord, secret_key: &[u8; 32]) -> bool {
        self.hash(secret_key).ct_eq(&record.hash).into()
    }
}

/// An API key in the cache. It is valid only as long as the lease under which the shard's leader
/// returned it.
#[derive(Clone)]
pub(crate) struct CachedKey {
    pub(crate) record: KeyRecord,
    pub(crate) shard: ShardId,
    pub(crate) grant: Grant,
}

/// Cache of the API keys used on this node, by hash slot and key id.
pub(crate) type KeyCache = DeviceCache<(Slot, u64), CachedKey>;

/// Creates an empty cache of API keys.
pub(crate) fn new_key_cache() -> KeyCache {
    KeyCache::new(KEY_CACHE, |_, cached| cached.record.mailbox)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{DeviceId, MailboxKey};

    fn parts(slot: u16) -> KeyParts {
        KeyParts { slot: Slot(slot), key_id: 0x0102_0304_0506_0708, secret: [7; 32] }
    }

    #[test]
    fn api_key_text_format_is_stable() {
        let text = parts(0x0abc).to_api_key();
        assert_eq!(text.expose(), "hg1_CrwBAgMEBQYHCAcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcH");
        let parsed = KeyParts::parse(&text).unwrap();
        assert_eq!((parsed.slot, parsed.key_id), (Slot(0x0abc), 0x0102_0304_0506_0708));
        assert_eq!(parsed.secret, [7; 32]);
    }

    #[test]
    fn malformed_api_keys_fail_to_parse() {
        let valid = parts(1).to_api_key().expose().to_owned();
        let invalid = [
            String::new(),
            "hg1_".to_owned(),
            valid[4..].to_owned(),
            format!("{valid}A"),
            format!("{valid}AAAA"),
            valid[..59].to_owned(),
            valid.replace("hg1_", "hg2_"),
            format!("hg1_{}", "!".repeat(56)),
            "k".repeat(10_000),
            parts(SLOT_COUNT).to_api_key().expose().to_owned(),
        ];
        for text in invalid {
            assert!(KeyParts::parse(&ApiKey::from_text(&text)).is_none());
        }
    }

    #[test]
    fn only_exact_key_matches_record() {
        let record = |key: &KeyParts| KeyRecord {
            device: DeviceId::new("d").unwrap(),
            mailbox: MailboxKey([0; 16]),
            hash: key.hash(&[1; 32]),
            sender: Default::default(),
        };
        let key = parts(1);
        assert!(key.matches(&record(&key), &[1; 32]));
        assert!(!key.matches(&record(&key), &[2; 32]));
        assert!(!key.matches(&record(&parts(2)), &[1; 32]));
        let other = KeyParts { secret: [8; 32], ..parts(1) };
        assert!(!other.matches(&record(&key), &[1; 32]));
    }

    #[test]
    fn key_fetched_before_revocation_is_not_cached_even_in_full_cache() {
        let (cache, device) = (new_key_cache(), DeviceId::new("d").unwrap());
        let mailbox = |id: u64| MailboxKey(u128::from(id).to_be_bytes());
        let insert = |id: u64, version| {
            let (device, sender) = (device.clone(), Default::default());
            let record = KeyRecord { device, mailbox: mailbox(id), hash: [0; 32], sender };
            let grant = Grant { node: heliograph_transport::NodeId(1), lease: 1, term: 1 };
            cache.insert((Slot(0), id), CachedKey { record, shard: ShardId(0), grant }, version)
        };
        let is_cached = |id: &u64| cache.get_if(&(Slot(0), *id), |_| true).is_some();
        let (before, last) = (cache.version(), 3 * KEY_CACHE.capacity() as u64);
        assert!((1..=last).all(|id| insert(id, before)));
        assert_eq!((1..=last).filter(is_cached).count(), KEY_CACHE.capacity());
        assert!(is_cached(&last));
        cache.invalidate(&mailbox(last));
        assert!(!is_cached(&last) && is_cached(&(last - 1)));
        assert!(!insert(last, before));
        assert!(!is_cached(&last));
    }
}
