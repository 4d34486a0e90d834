//! Single-use resume tickets.
//!
//! A draining node gives each connection a ticket for another node, which accepts the ticket once
//! in place of an API key.
//!
//! A ticket is `hgt1_` followed by these fields in unpadded base64url. Integers are big-endian.
//!
//! | Field | Bytes |
//! |---|---|
//! | Target's boot id | 8 |
//! | Target's node id | 2 |
//! | Expiry, as the target's uptime in milliseconds | 8 |
//! | Nonce | 16 |
//! | API key id | 8 |
//! | Hash of the device's network | 8 |
//! | Device id | variable |
//! | BLAKE3 MAC of the preceding fields, with a key derived from cluster secrets | 32 |
//!
//! Expiry uses the target's monotonic clock, so tickets do not depend on wall clocks. A restarted
//! target rejects all earlier tickets, so used nonces need not be persisted.

use std::{collections::BTreeSet, time::Duration};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use heliograph_cache::{TableMetrics, TableSpec};
use heliograph_cluster_api::{ResumeTicket, storage::NetworkId};
use heliograph_transport::NodeId;
use parking_lot::Mutex;
use subtle::ConstantTimeEq;

use crate::{model::DeviceId, replication::membership::peer_table::RedirectTarget};

/// Prefix of every resume ticket.
const PREFIX: &str = "hgt1_";
/// Lifetime of a resume ticket. Reconnecting takes at most a few seconds, even when many clients
/// reconnect with staggered delays.
pub(crate) const TICKET_TTL: Duration = Duration::from_secs(30);
/// Tolerance for checking the expiry time of a resume ticket. The issuing node computes that time
/// from its estimate of the redeeming node's uptime. The estimate can be too high because of
/// rounding, or because the redeeming node was paused.
const UPTIME_TOLERANCE: Duration = Duration::from_secs(5);
/// Size of a ticket's fixed fields: boot id, node id, expiry, nonce, key id and network.
const FIELDS_BYTES: usize = 8 + 2 + 8 + 16 + 8 + 8;
const MAC_BYTES: usize = 32;
/// Maximum length of an encoded ticket. Large enough for the longest device id, which has 128
/// bytes.
const MAX_TICKET_BYTES: usize = 512;
/// Size of the table of used resume tickets, which a node remembers in order to reject their reuse.
/// It exceeds the number of connections that fit in the node's memory. At the limit, the node
/// rejects further tickets, and clients use their API keys instead.
const USED_TICKETS: TableSpec =
    TableSpec { name: "used_tickets", memory_divisor: 1024, entry_bytes: 48 };

/// The device and API key that a ticket authenticates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Bearer {
    pub(crate) device: DeviceId,
    pub(crate) key_id: u64,
    pub(crate) network: NetworkId,
}

fn mac_key(secret_key: &[u8; 32]) -> [u8; 32] {
    blake3::derive_key("heliograph 2026 resume ticket v1", secret_key)
}

/// Issues a single-use resume ticket, with which the device in `bearer` can authenticate on the
/// `target` node.
pub(crate) fn issue(
    secret_key: &[u8; 32],
    target: &RedirectTarget,
    bearer: &Bearer,
    nonce: [u8; 16],
) -> ResumeTicket {
    let ttl_ms = u64::try_from(TICKET_TTL.as_millis()).unwrap_or(u64::MAX);
    let expires_ms = target.uptime_ms.saturating_add(ttl_ms);
    let device = bearer.device.as_str().as_bytes();
    let mut bytes = Vec::with_capacity(FIELDS_BYTES + device.len() + MAC_BYTES);
    bytes.extend_from_slice(&target.boot_id.to_be_bytes());
    bytes.extend_from_slice(&target.node.0.to_be_bytes());
    bytes.extend_from_slice(&expires_ms.to_be_bytes());
    bytes.extend_from_slice(&nonce);
    bytes.extend_from_slice(&bearer.key_id.to_be_bytes());
    bytes.extend_from_slice(&bearer.network.0.to_be_bytes());
    bytes.extend_from_slice(device);
    let mac = blake3::keyed_hash(&mac_key(secret_key), &bytes);
    bytes.extend_from_slice(mac.as_bytes());
    ResumeTicket::from_text(&format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes)))
}

/// Verifies resume tickets on their target node and accepts each ticket only once.
#[derive(Debug)]
pub(crate) struct TicketVerifier {
    node: NodeId,
    boot_id: u64,
    /// Nonces of used tickets, ordered by expiry.
    used: Mutex<BTreeSet<(u64, [u8; 16])>>,
    metrics: TableMetrics,
}

impl TicketVerifier {
    pub(crate) fn new(node: NodeId, boot_id: u64) -> Self {
        let metrics = TableMetrics::new(USED_TICKETS.name, USED_TICKETS.capacity());
        Self { node, boot_id, used: Mutex::default(), metrics }
    }

    /// Redeems a ticket at the process uptime `uptime_ms`. Returns `None` if the ticket is forged,
    /// expired, already used or for another process.
    pub(crate) fn redeem(
        &self,
        secret_key: &[u8; 32],
        ticket: &ResumeTicket,
        uptime_ms: u64,
    ) -> Option<Bearer> {
        let text = ticket.expose().strip_prefix(PREFIX)?;
        if text.len() > MAX_TICKET_BYTES {
            return None;
        }
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (signed, mac) = bytes.split_at_checked(bytes.len().checked_sub(MAC_BYTES)?)?;
        let expected = blake3::keyed_hash(&mac_key(secret_key), signed);
        if !bool::from(expected.as_bytes().ct_eq(mac)) {
            return None;
        }
        let (fields, device) = signed.split_at_checked(FIELDS_BYTES)?;
        let read_u64 = |offset: usize| {
            Some(u64::from_be_bytes(fields.get(offset..offset + 8)?.try_into().ok()?))
        };
        let node = u16::from_be_bytes(fields.get(8..10)?.try_into().ok()?);
        if read_u64(0)? != self.boot_id || node != self.node.0 {
            return None;
        }
        let (expires_ms, nonce) = (read_u64(10)?, fields.get(18..34)?.try_into().ok()?);
        let bearer = Bearer {
            device: DeviceId::new(std::str::from_utf8(device).ok()?).ok()?,
            key_id: read_u64(34)?,
            network: NetworkId(read_u64(42)?),
        };
        self.consume_nonce(expires_ms, nonce, uptime_ms).then_some(bearer)
    }

    /// Marks the nonce of a resume ticket as used. Returns `true` if the nonce was unused and the
    /// ticket's expiry time is neither past nor too far in the future.
    fn consume_nonce(&self, expires_ms: u64, nonce: [u8; 16], uptime_ms: u64) -> bool {
        let max_ttl_ms =
            u64::try_from((TICKET_TTL + UPTIME_TOLERANCE).as_millis()).unwrap_or(u64::MAX);
        if expires_ms < uptime_ms || expires_ms - uptime_ms > max_ttl_ms {
            return false;
        }
        let mut used = self.used.lock();
        while used.first().is_some_and(|(expires_ms, _)| *expires_ms < uptime_ms) {
            used.pop_first();
        }
        let is_used = used.contains(&(expires_ms, nonce));
        let is_accepted = used.len() < self.metrics.capacity() && used.insert((expires_ms, nonce));
        self.metrics.record_lookup(is_used);
        self.metrics.set_len(used.len());
        is_accepted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: [u8; 32] = [3; 32];

    fn target_node() -> RedirectTarget {
        RedirectTarget {
            node: NodeId(2),
            boot_id: 0x0102_0304_0506_0708,
            uptime_ms: 10_000,
            url: None,
        }
    }

    fn bearer() -> Bearer {
        Bearer {
            device: DeviceId::new("bob").unwrap(),
            key_id: 0x1122_3344_5566_7788,
            network: NetworkId(9),
        }
    }

    fn verifier() -> TicketVerifier {
        TicketVerifier::new(NodeId(2), target_node().boot_id)
    }

    fn ttl_ms() -> u64 {
        u64::try_from(TICKET_TTL.as_millis()).unwrap()
    }

    #[test]
    fn ticket_text_format_is_stable() {
        let ticket = issue(&SECRET, &target_node(), &bearer(), [9; 16]);
        let fields = URL_SAFE_NO_PAD.decode(&ticket.expose()[PREFIX.len()..]).unwrap();
        let hex: String = fields[..FIELDS_BYTES + 3].iter().map(|b| format!("{b:02x}")).collect();
        let expected = "0102030405060708".to_owned()
            + "0002"
            + "0000000000009c40"
            + &"09".repeat(16)
            + "1122334455667788"
            + "0000000000000009"
            + "626f62";
        assert_eq!(hex, expected);
        assert_eq!(fields.len(), FIELDS_BYTES + 3 + MAC_BYTES);
    }

    #[test]
    fn ticket_is_redeemed_only_once() {
        let (tickets, ticket) = (verifier(), issue(&SECRET, &target_node(), &bearer(), [9; 16]));
        assert_eq!(tickets.redeem(&SECRET, &ticket, 11_000), Some(bearer()));
        assert_eq!(tickets.redeem(&SECRET, &ticket, 11_000), None);
        // A used ticket is still rejected in the last millisecond before it expires.
        assert_eq!(tickets.redeem(&SECRET, &ticket, 10_000 + ttl_ms()), None);
        let other = issue(&SECRET, &target_node(), &bearer(), [8; 16]);
        assert_eq!(tickets.redeem(&SECRET, &other, 11_000), Some(bearer()));
    }

    #[test]
    fn only_target_process_accepts_ticket() {
        let ticket = issue(&SECRET, &target_node(), &bearer(), [9; 16]);
        let other_node = TicketVerifier::new(NodeId(3), target_node().boot_id);
        assert_eq!(other_node.redeem(&SECRET, &ticket, 11_000), None);
        let restarted = TicketVerifier::new(NodeId(2), target_node().boot_id + 1);
        assert_eq!(restarted.redeem(&SECRET, &ticket, 11_000), None);
        assert_eq!(
            verifier().redeem(&[4; 32], &ticket, 11_000),
            None,
            "a ticket from another cluster should be rejected"
        );
    }

    #[test]
    fn expired_or_far_future_ticket_is_rejected() {
        let ticket = issue(&SECRET, &target_node(), &bearer(), [9; 16]);
        assert_eq!(verifier().redeem(&SECRET, &ticket, 10_001 + ttl_ms()), None);
        assert_eq!(verifier().redeem(&SECRET, &ticket, 1_000), None);
        assert_eq!(verifier().redeem(&SECRET, &ticket, 10_000 + ttl_ms()), Some(bearer()));
    }

    #[test]
    fn tampered_ticket_is_rejected() {
        let ticket = issue(&SECRET, &target_node(), &bearer(), [9; 16]);
        let bytes = URL_SAFE_NO_PAD.decode(&ticket.expose()[PREFIX.len()..]).unwrap();
        for offset in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[offset] ^= 1;
            let text = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(changed));
            assert_eq!(verifier().redeem(&SECRET, &ResumeTicket::from_text(&text), 11_000), None);
        }
        for text in ["", "hgt1_", "hgt1_!", "hg1_AAAA", &format!("hgt1_{}", "A".repeat(10_000))] {
            assert_eq!(verifier().redeem(&SECRET, &ResumeTicket::from_text(text), 11_000), None);
        }
    }

    #[test]
    fn used_tickets_are_evicted_after_expiry() {
        let tickets = verifier();
        for count in 0..100_u64 {
            let later = RedirectTarget { uptime_ms: 10_000 + count * 1_000, ..target_node() };
            let ticket = issue(&SECRET, &later, &bearer(), [9; 16]);
            assert!(tickets.redeem(&SECRET, &ticket, later.uptime_ms).is_some());
            assert!(tickets.used.lock().len() <= 31);
        }
    }

    #[test]
    fn full_table_forgets_no_ticket_and_has_room_after_expiry() {
        let (tickets, capacity) = (verifier(), USED_TICKETS.capacity());
        let consume = |nonce: &usize| tickets.consume_nonce(9, (*nonce as u128).to_be_bytes(), 0);
        assert_eq!((0..3 * capacity).filter(consume).count(), capacity);
        assert_eq!((0..capacity).filter(consume).count(), 0);
        assert!(tickets.consume_nonce(20, [0; 16], 10));
    }
}
