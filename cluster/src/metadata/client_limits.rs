//! Cluster-wide limits for clients, and validation of cluster settings.
//!
//! The limits are set at bootstrap, and operators can change some of them at run time.

use std::time::Duration;

use heliograph_cluster_api::{ClientPolicy, SettingError};
use serde::{Deserialize, Serialize};

use crate::{metadata::topology::ClusterSettings, model::MAX_CONTENT_BYTES};

/// Smallest allowed sender quota, as (messages, bytes). Shards do not report senders that use less.
pub(crate) const MIN_SENDER_QUOTA: (u64, u64) = (100, 1024 * 1024);
pub(crate) const SENDER_MESSAGES: (&str, &str) = ("sender-messages", "from 100, or none");
pub(crate) const SENDER_SIZE: (&str, &str) = ("sender-size", "from 1MiB, or none");
pub(crate) const SENDER_FILES_SIZE: (&str, &str) = ("sender-files-size", "from 1MiB, or none");
const MESSAGE_SIZE: (&str, &str) = ("message-size", "from 1KiB to 1MiB");
const REQUESTS_PER_SECOND: (&str, &str) = ("requests-per-second", "from 1 to 1000000");
const REQUESTS_BURST: (&str, &str) = ("requests-burst", "from 1 to 1000000");
const REGISTRATIONS_BURST: (&str, &str) = ("registrations-burst", "from 1 to 1000000");
const TIMESTAMP_SKEW: (&str, &str) = ("timestamp-skew", "from 1s to 1day");
const PONG_RETENTION: (&str, &str) = ("pong-retention", "from 1s to 366days");
const STUN_URLS: (&str, &str) = ("stun-urls", "addresses such as stun:turn.example.org:3478");
const TURN_URLS: (&str, &str) = ("turn-urls", "addresses such as turn:turn.example.org:3478");
const BANNED_NETWORKS: (&str, &str) = ("banned-networks", "at most 1000 networks");
const SHARED_NETWORKS: (&str, &str) = ("shared-networks", "at most 100 networks");

impl From<&ClusterSettings> for ClientPolicy {
    fn from(settings: &ClusterSettings) -> Self {
        let (client_limits, limits, runtime) =
            (&settings.client_limits, &settings.shard_config, &settings.runtime);
        let shard_quotas = settings.shard_quotas();
        Self {
            max_content_bytes: usize::try_from(client_limits.max_message_bytes)
                .unwrap_or(usize::MAX),
            default_ttl: Duration::from_millis(settings.default_ttl_ms),
            max_ttl: Duration::from_millis(client_limits.max_ttl_ms),
            requests_per_second: client_limits.requests_per_second,
            requests_burst: client_limits.requests_burst,
            dedup_window: Duration::from_millis(limits.dedup_window_ms),
            max_mailbox_messages: shard_quotas.max_mailbox_messages,
            max_mailbox_bytes: shard_quotas.max_mailbox_bytes,
            registration: runtime.registration.unwrap_or_default(),
            files_enabled: runtime.files,
            ephemeral_frames_enabled: runtime.live_frames,
            push_enabled: runtime.push,
            device_rate: runtime.device_rate,
            link_rate: runtime.link_rate,
            registrations_per_hour: runtime.registrations_per_hour,
            registrations_burst: runtime.registrations_burst,
            max_connections_per_address: runtime.connections_by_address,
            max_sender_messages: runtime.sender_messages,
            max_sender_bytes: runtime.sender_bytes,
            max_sender_file_bytes: runtime.sender_file_bytes,
            max_timestamp_skew: Duration::from_millis(runtime.timestamp_skew_ms()),
            acknowledgement: runtime.acknowledgement.unwrap_or_default(),
            has_quota_overrides: !runtime.quotas.is_empty(),
        }
    }
}

/// Limits that frontends enforce on clients. Shard state machines do not depend on them, so they
/// can change at any time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientLimits {
    /// Maximum size of a message's content, in bytes.
    pub max_message_bytes: u64,
    /// Maximum retention time of a message, in milliseconds.
    pub max_ttl_ms: u64,
    /// Sustained rate limit for requests and frames, per second, for one device on one node.
    pub requests_per_second: u32,
    /// Burst limit for requests and frames, for one device on one node.
    pub requests_burst: u32,
}

impl Default for ClientLimits {
    fn default() -> Self {
        let policy = ClientPolicy::default();
        Self {
            max_message_bytes: policy.max_content_bytes as u64,
            max_ttl_ms: u64::try_from(policy.max_ttl.as_millis()).unwrap_or(u64::MAX),
            requests_per_second: policy.requests_per_second,
            requests_burst: policy.requests_burst,
        }
    }
}

impl ClusterSettings {
    /// Validates the settings that operators can change.
    ///
    /// # Errors
    /// Returns a [`SettingError`] for the first setting that is out of range.
    pub fn validate(&self) -> Result<(), SettingError> {
        const MINUTE_MS: u64 = 60_000;
        const KIB: u64 = 1024;
        const MIB: u64 = 1024 * KIB;
        let (client_limits, limits, runtime) =
            (&self.client_limits, &self.shard_config, &self.runtime);
        let bounds = self.shard_quotas();
        // A value of 0 means unlimited, so validate it as the maximum.
        let zero_as_unlimited = |bytes: u64| if bytes == 0 { u64::MAX } else { bytes };
        let checks: [((&str, &str), u64, u64, u64); 27] = [
            (MESSAGE_SIZE, client_limits.max_message_bytes, KIB, MAX_CONTENT_BYTES as u64),
            (
                ("ttl-max", "from 1m to 366days"),
                client_limits.max_ttl_ms,
                MINUTE_MS,
                limits.max_ttl_ms,
            ),
            (
                ("ttl-default", "from 1s to `ttl-max`"),
                self.default_ttl_ms,
                1000,
                client_limits.max_ttl_ms,
            ),
            (REQUESTS_PER_SECOND, client_limits.requests_per_second.into(), 1, 1_000_000),
            (REQUESTS_BURST, client_limits.requests_burst.into(), 1, 1_000_000),
            (
                ("device-rate", "from 1KiB, or none"),
                zero_as_unlimited(runtime.device_rate),
                KIB,
                u64::MAX,
            ),
            (
                ("link-rate", "from 1KiB, or none"),
                zero_as_unlimited(runtime.link_rate),
                KIB,
                u64::MAX,
            ),
            (
                ("registrations-per-hour", "up to 1000000, or none"),
                runtime.registrations_per_hour.into(),
                0,
                1_000_000,
            ),
            (REGISTRATIONS_BURST, runtime.registrations_burst.into(), 1, 1_000_000),
            (("sender-share", "from 1 to 100"), bounds.shares.sender_percent.into(), 1, 100),
            (
                ("newcomers-share", "from 1 to 100"),
                bounds.shares.new_devices_percent.into(),
                1,
                100,
            ),
            (
                ("mailbox-messages", "from 100 to 100000"),
                bounds.max_mailbox_messages.into(),
                100,
                100_000,
            ),
            (("mailbox-size", "from 1MiB to 1GiB"), bounds.max_mailbox_bytes, MIB, 1024 * MIB),
            (
                ("unregistered-messages", "from 1 to 10000"),
                bounds.max_unregistered_messages.into(),
                1,
                10_000,
            ),
            (
                ("unregistered-size", "from 1KiB to 64MiB"),
                bounds.max_unregistered_bytes,
                KIB,
                64 * MIB,
            ),
            (
                ("dedup-window", "from 1m to 1day"),
                limits.dedup_window_ms,
                MINUTE_MS,
                24 * 60 * MINUTE_MS,
            ),
            (
                SENDER_MESSAGES,
                zero_as_unlimited(runtime.sender_messages.into()),
                MIN_SENDER_QUOTA.0,
                u64::MAX,
            ),
            (SENDER_SIZE, zero_as_unlimited(runtime.sender_bytes), MIN_SENDER_QUOTA.1, u64::MAX),
            (SENDER_FILES_SIZE, zero_as_unlimited(runtime.sender_file_bytes), MIB, u64::MAX),
            (
                ("newcomers-room", "from 1 to 100"),
                runtime.new_device_capacity_percent.into(),
                1,
                100,
            ),
            // The network lists are limited because every request scans them.
            (SHARED_NETWORKS, runtime.shared_networks.len() as u64, 0, 100),
            (BANNED_NETWORKS, runtime.banned_networks.len() as u64, 0, 1_000),
            (TIMESTAMP_SKEW, runtime.timestamp_skew_ms(), 1000, 24 * 60 * MINUTE_MS),
            (PONG_RETENTION, runtime.pong_retention_ms(), 1000, limits.max_ttl_ms),
            (
                STUN_URLS,
                count_invalid_urls(runtime.stun_urls.as_deref(), ["stun:", "stuns:"]),
                0,
                0,
            ),
            (
                TURN_URLS,
                count_invalid_urls(runtime.turn_urls.as_deref(), ["turn:", "turns:"]),
                0,
                0,
            ),
            // No listener accepts more than 1,000,000 connections.
            (
                ("connections-by-address", "up to 1000000, or none"),
                runtime.connections_by_address.into(),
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

/// Returns the number of STUN or TURN URLs that lack a host or one of the given schemes.
fn count_invalid_urls(urls: Option<&[String]>, schemes: [&str; 2]) -> u64 {
    let is_invalid = |url: &&String| {
        let host = schemes.iter().find_map(|scheme| url.strip_prefix(scheme));
        host.is_none_or(|host| host.is_empty() || host.starts_with('/'))
    };
    urls.into_iter().flatten().filter(is_invalid).count() as u64
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::Setting;

    use super::*;

    #[test]
    fn default_settings_match_default_client_policy() {
        assert_eq!(ClientPolicy::from(&ClusterSettings::default()), ClientPolicy::default());
    }

    #[test]
    fn settings_out_of_range_are_rejected() {
        let validate_with = |setting| {
            let mut settings = ClusterSettings::default();
            settings.set(setting);
            settings.validate().map_err(|error| error.setting)
        };
        assert_eq!(ClusterSettings::default().validate(), Ok(()));
        assert_eq!(validate_with(Setting::MessageBytes(1024)), Ok(()));
        assert_eq!(validate_with(Setting::MessageBytes((1 << 20) + 1)), Err("message-size"));
        assert_eq!(validate_with(Setting::TtlDefaultMs(91 * 86_400_000)), Err("ttl-default"));
        assert_eq!(validate_with(Setting::TtlMaxMs(366 * 86_400_000)), Ok(()));
        assert_eq!(validate_with(Setting::TtlMaxMs(367 * 86_400_000)), Err("ttl-max"));
        assert_eq!(
            validate_with(Setting::TtlMaxMs(86_400_000)),
            Err("ttl-default"),
            "ttl-default must be lowered before ttl-max"
        );
        assert_eq!(validate_with(Setting::RequestsPerSecond(0)), Err("requests-per-second"));
        assert_eq!(validate_with(Setting::RequestsBurst(0)), Err("requests-burst"));
        assert_eq!(validate_with(Setting::DeviceRate(0)), Ok(()));
        assert_eq!(validate_with(Setting::DeviceRate(1)), Err("device-rate"));
        assert_eq!(validate_with(Setting::SenderShare(0)), Err("sender-share"));
        assert_eq!(validate_with(Setting::MailboxMessages(99)), Err("mailbox-messages"));
        let networks = vec!["192.0.2.1".parse().unwrap(); 101];
        assert_eq!(validate_with(Setting::SharedNetworks(networks)), Err("shared-networks"));
    }
}
