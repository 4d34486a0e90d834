//! What clients may do: the same on every node. The cluster forms with it; some of it operators change
//! while it runs.

use std::time::Duration;

use heliograph_contracts::{SettingError, Terms};
use serde::{Deserialize, Serialize};

use crate::{model::CONTENT_BYTES_MAX, topology::Settings};

/// Shards tell of nobody who has less.
pub(crate) const SENDER_MIN: (u64, u64) = (100, 1024 * 1024);
pub(crate) const SENDER_MESSAGES: (&str, &str) = ("sender-messages", "from 100, or none");
pub(crate) const SENDER_SIZE: (&str, &str) = ("sender-size", "from 1MiB, or none");
pub(crate) const SENDER_FILES_SIZE: (&str, &str) = ("sender-files-size", "from 1MiB, or none");
const MESSAGE_SIZE: (&str, &str) = ("message-size", "from 1KiB to 1MiB");
const PER_SECOND: (&str, &str) = ("requests-per-second", "from 1 to 1000000");
const BURST: (&str, &str) = ("requests-burst", "from 1 to 1000000");
const REGISTRATIONS_BURST: (&str, &str) = ("registrations-burst", "from 1 to 1000000");
const TIMESTAMP_SKEW: (&str, &str) = ("timestamp-skew", "from 1s to 1day");
const PONG_RETENTION: (&str, &str) = ("pong-retention", "from 1s to 366days");
const STUN_URLS: (&str, &str) = ("stun-urls", "addresses such as stun:turn.example.org:3478");
const TURN_URLS: (&str, &str) = ("turn-urls", "addresses such as turn:turn.example.org:3478");
const BANNED_NETWORKS: (&str, &str) = ("banned-networks", "at most 1000 networks");
const SHARED_NETWORKS: (&str, &str) = ("shared-networks", "at most 100 networks");

impl From<&Settings> for Terms {
    fn from(settings: &Settings) -> Self {
        let (allowed, limits, shape) = (&settings.allowed, &settings.limits, &settings.shape);
        let bounds = settings.bounds();
        Self {
            content_bytes_max: usize::try_from(allowed.message_bytes).unwrap_or(usize::MAX),
            ttl_default: Duration::from_millis(settings.ttl_default_ms),
            ttl_max: Duration::from_millis(allowed.ttl_ms),
            requests_per_second: allowed.requests_per_second,
            requests_burst: allowed.requests_burst,
            dedup_window: Duration::from_millis(limits.dedup_window_ms),
            mailbox_messages_max: bounds.mailbox_messages_max,
            mailbox_bytes_max: bounds.mailbox_bytes_max,
            registration: shape.registration.unwrap_or_default(),
            files: shape.files,
            live_frames: shape.live_frames,
            push: shape.push,
            device_rate: shape.device_rate,
            link_rate: shape.link_rate,
            registrations_per_hour: shape.registrations_per_hour,
            registrations_burst: shape.registrations_burst,
            connections_by_address: shape.connections_by_address,
            sender_messages_max: shape.sender_messages,
            sender_bytes_max: shape.sender_bytes,
            sender_file_bytes_max: shape.sender_file_bytes,
            timestamp_skew: Duration::from_millis(shape.timestamp_skew_ms()),
            acknowledgement: shape.acknowledgement.unwrap_or_default(),
            has_quotas: !shape.quotas.is_empty(),
        }
    }
}

/// The most that front doors let a client do. Replicas do not go by it, so that it can change at any
/// time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allowed {
    /// Bytes of a message's content.
    pub message_bytes: u64,
    /// How long a message may wait, in milliseconds.
    pub ttl_ms: u64,
    /// Requests and frames a second of one device at one node, over a long time.
    pub requests_per_second: u32,
    /// The same at once.
    pub requests_burst: u32,
}

impl Default for Allowed {
    fn default() -> Self {
        let terms = Terms::default();
        Self {
            message_bytes: terms.content_bytes_max as u64,
            ttl_ms: u64::try_from(terms.ttl_max.as_millis()).unwrap_or(u64::MAX),
            requests_per_second: terms.requests_per_second,
            requests_burst: terms.requests_burst,
        }
    }
}

impl Settings {
    /// Checks what operators set.
    ///
    /// # Errors
    /// Names the first that is out of its bounds.
    pub fn check(&self) -> Result<(), SettingError> {
        const MINUTE_MS: u64 = 60_000;
        const KIB: u64 = 1024;
        const MIB: u64 = 1024 * KIB;
        let (allowed, limits, shape) = (&self.allowed, &self.limits, &self.shape);
        let bounds = self.bounds();
        // Where 0 bounds nothing it is as good as the most.
        let rate = |bytes: u64| if bytes == 0 { u64::MAX } else { bytes };
        let checks: [((&str, &str), u64, u64, u64); 27] = [
            (MESSAGE_SIZE, allowed.message_bytes, KIB, CONTENT_BYTES_MAX as u64),
            (("ttl-max", "from 1m to 366days"), allowed.ttl_ms, MINUTE_MS, limits.ttl_max_ms),
            (("ttl-default", "from 1s to `ttl-max`"), self.ttl_default_ms, 1000, allowed.ttl_ms),
            (PER_SECOND, allowed.requests_per_second.into(), 1, 1_000_000),
            (BURST, allowed.requests_burst.into(), 1, 1_000_000),
            (("device-rate", "from 1KiB, or none"), rate(shape.device_rate), KIB, u64::MAX),
            (("link-rate", "from 1KiB, or none"), rate(shape.link_rate), KIB, u64::MAX),
            (
                ("registrations-per-hour", "up to 1000000, or none"),
                shape.registrations_per_hour.into(),
                0,
                1_000_000,
            ),
            (REGISTRATIONS_BURST, shape.registrations_burst.into(), 1, 1_000_000),
            (("sender-share", "from 1 to 100"), bounds.shares.sender.into(), 1, 100),
            (("newcomers-share", "from 1 to 100"), bounds.shares.newcomers.into(), 1, 100),
            (
                ("mailbox-messages", "from 100 to 100000"),
                bounds.mailbox_messages_max.into(),
                100,
                100_000,
            ),
            (("mailbox-size", "from 1MiB to 1GiB"), bounds.mailbox_bytes_max, MIB, 1024 * MIB),
            (
                ("unregistered-messages", "from 1 to 10000"),
                bounds.unregistered_messages_max.into(),
                1,
                10_000,
            ),
            (
                ("unregistered-size", "from 1KiB to 64MiB"),
                bounds.unregistered_bytes_max,
                KIB,
                64 * MIB,
            ),
            (
                ("dedup-window", "from 1m to 1day"),
                limits.dedup_window_ms,
                MINUTE_MS,
                24 * 60 * MINUTE_MS,
            ),
            (SENDER_MESSAGES, rate(shape.sender_messages.into()), SENDER_MIN.0, u64::MAX),
            (SENDER_SIZE, rate(shape.sender_bytes), SENDER_MIN.1, u64::MAX),
            (SENDER_FILES_SIZE, rate(shape.sender_file_bytes), MIB, u64::MAX),
            (("newcomers-room", "from 1 to 100"), shape.newcomers_room.into(), 1, 100),
            // Each request looks through them.
            (SHARED_NETWORKS, shape.shared_networks.len() as u64, 0, 100),
            (BANNED_NETWORKS, shape.banned_networks.len() as u64, 0, 1_000),
            (TIMESTAMP_SKEW, shape.timestamp_skew_ms(), 1000, 24 * 60 * MINUTE_MS),
            (PONG_RETENTION, shape.pong_retention_ms(), 1000, limits.ttl_max_ms),
            (STUN_URLS, strange_urls(shape.stun_urls.as_deref(), ["stun:", "stuns:"]), 0, 0),
            (TURN_URLS, strange_urls(shape.turn_urls.as_deref(), ["turn:", "turns:"]), 0, 0),
            // More are more than a port has.
            (
                ("connections-by-address", "up to 1000000, or none"),
                shape.connections_by_address.into(),
                0,
                1_000_000,
            ),
        ];
        match checks.iter().find(|(_, value, min, max)| !(min..=max).contains(&value)) {
            Some(&((setting, bounds), ..)) => Err(SettingError { setting, bounds }),
            None => Ok(()),
        }
    }
}

/// How many of them are no addresses of servers for calls.
fn strange_urls(urls: Option<&[String]>, schemes: [&str; 2]) -> u64 {
    let is_strange = |url: &&String| {
        let host = schemes.iter().find_map(|scheme| url.strip_prefix(scheme));
        host.is_none_or(|host| host.is_empty() || host.starts_with('/'))
    };
    urls.into_iter().flatten().filter(is_strange).count() as u64
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::Setting;

    use super::*;

    #[test]
    fn doors_know_what_a_cluster_forms_with() {
        assert_eq!(Terms::from(&Settings::default()), Terms::default());
    }

    #[test]
    fn settings_keep_their_bounds() {
        let after = |setting| {
            let mut settings = Settings::default();
            settings.set(setting);
            settings.check().map_err(|error| error.setting)
        };
        assert_eq!(Settings::default().check(), Ok(()));
        assert_eq!(after(Setting::MessageBytes(1024)), Ok(()));
        assert_eq!(after(Setting::MessageBytes((1 << 20) + 1)), Err("message-size"));
        assert_eq!(after(Setting::TtlDefaultMs(91 * 86_400_000)), Err("ttl-default"));
        assert_eq!(after(Setting::TtlMaxMs(366 * 86_400_000)), Ok(()));
        assert_eq!(after(Setting::TtlMaxMs(367 * 86_400_000)), Err("ttl-max"));
        assert_eq!(after(Setting::TtlMaxMs(86_400_000)), Err("ttl-default"), "the default first");
        assert_eq!(after(Setting::RequestsPerSecond(0)), Err("requests-per-second"));
        assert_eq!(after(Setting::RequestsBurst(0)), Err("requests-burst"));
        assert_eq!(after(Setting::DeviceRate(0)), Ok(()));
        assert_eq!(after(Setting::DeviceRate(1)), Err("device-rate"));
        assert_eq!(after(Setting::SenderShare(0)), Err("sender-share"));
        assert_eq!(after(Setting::MailboxMessages(99)), Err("mailbox-messages"));
        let networks = vec!["192.0.2.1".parse().unwrap(); 101];
        assert_eq!(after(Setting::SharedNetworks(networks)), Err("shared-networks"));
    }
}
