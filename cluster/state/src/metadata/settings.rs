//! Cluster-wide settings and their validation.
//!
//! The settings are stored in the metadata group. They are set at bootstrap, and operators can
//! change most of them at run time. All types here are encoded positionally, so the order of their
//! fields must not change.

use std::{collections::BTreeMap, fmt, time::Duration};

use heliograph_cluster_api::{
    AckPolicy, ClientPolicy, Quota, RegistrationPolicy, Setting, SettingError, Subnet,
};
use serde::{Deserialize, Serialize};

use crate::{
    machine::{ShardConfig, ShardQuotas},
    model::{MAX_CONTENT_BYTES, MailboxKey},
};

/// Maximum number of devices with a quota override. Each one adds about 40 bytes to the metadata on
/// every node.
pub(crate) const MAX_DEVICE_QUOTAS: usize = 1_000;
/// The default of the setting `pong-retention`, which is how long a message is kept after only a
/// WebSocket Pong has confirmed it. Most users open the app again within 24 hours.
const DEFAULT_PONG_RETENTION_MS: u64 = 24 * 60 * 60 * 1000;
/// The smallest quota that an operator may set for a sender, as `(messages, bytes)`. A smaller
/// quota could not be enforced reliably, because shards tell each other only about senders with
/// high usage.
pub(crate) const MIN_SENDER_QUOTA: (u64, u64) = (100, 1024 * 1024);

// Each of these constants holds a setting's name and a description of its valid values.
// `SettingError` shows both when a value is invalid.
const SENDER_MESSAGES: (&str, &str) =
    ("sender-messages", "at least 100 messages, or `none` for no limit");
const SENDER_SIZE: (&str, &str) = ("sender-size", "at least 1MiB, or `none` for no limit");
const SENDER_FILES_SIZE: (&str, &str) =
    ("sender-files-size", "at least 1MiB, or `none` for no limit");
const MESSAGE_SIZE: (&str, &str) = ("message-size", "a size from 1KiB to 1MiB");
const REQUESTS_PER_SECOND: (&str, &str) = ("requests-per-second", "a number from 1 to 1000000");
const REQUESTS_BURST: (&str, &str) = ("requests-burst", "a number from 1 to 1000000");
const REGISTRATIONS_BURST: (&str, &str) = ("registrations-burst", "a number from 1 to 1000000");
const TIMESTAMP_SKEW: (&str, &str) = ("timestamp-skew", "a duration from 1s to 1day");
const PONG_RETENTION: (&str, &str) = ("pong-retention", "a duration from 1s to 366days");
const STUN_URLS: (&str, &str) = ("stun-urls", "addresses such as stun:turn.example.org:3478");
const TURN_URLS: (&str, &str) = ("turn-urls", "addresses such as turn:turn.example.org:3478");
const BANNED_NETWORKS: (&str, &str) = ("banned-networks", "a list of at most 1000 networks");
const SHARED_NETWORKS: (&str, &str) = ("shared-networks", "a list of at most 100 networks");
const TTL_MAX: (&str, &str) = ("max-ttl", "a duration from 1m (1 minute) to 366days");
const TTL_DEFAULT: (&str, &str) = ("default-ttl", "from 1s to `max-ttl`");
const DEVICE_RATE: (&str, &str) =
    ("device-bandwidth", "at least 1KiB per second, or `none` for no limit");
const LINK_RATE: (&str, &str) =
    ("connection-bandwidth", "at least 1KiB per second, or `none` for no limit");
const REGISTRATIONS_PER_HOUR: (&str, &str) =
    ("registrations-per-hour", "a number up to 1000000, or `none` for no limit");
const SENDER_SHARE: (&str, &str) = ("sender-share", "a percentage from 1 to 100");
const NEW_DEVICE_SHARE: (&str, &str) = ("new-device-share", "a percentage from 1 to 100");
const MAILBOX_MESSAGES: (&str, &str) = ("mailbox-messages", "from 100 to 100000");
const MAILBOX_SIZE: (&str, &str) = ("mailbox-size", "from 1MiB to 1GiB");
const UNREGISTERED_MESSAGES: (&str, &str) = ("unregistered-messages", "from 1 to 10000");
const UNREGISTERED_SIZE: (&str, &str) = ("unregistered-size", "a size from 1KiB to 64MiB");
const DEDUP_WINDOW: (&str, &str) = ("dedup-window", "a duration from 1m (1 minute) to 1day");
const NEW_DEVICE_DISK_SHARE: (&str, &str) = ("new-device-disk-share", "a percentage from 1 to 100");
const CONNECTIONS_BY_ADDRESS: (&str, &str) =
    ("connections-per-address", "a number up to 1000000, or `none` for no limit");

/// Cluster-wide settings, replicated to every node through the metadata group.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// The key for hashing device ids to mailbox keys.
    #[serde(with = "serde_bytes")]
    pub routing_key: [u8; 32],
    /// The key for hashing API keys and fingerprinting messages.
    #[serde(with = "serde_bytes")]
    pub secret_key: [u8; 32],
    /// Retention time in milliseconds for messages whose sender specifies none.
    pub default_ttl_ms: u64,
    /// Limits for shards and mailboxes.
    pub shard_config: ShardConfig,
    /// Desired number of replicas per shard.
    #[serde(default)]
    pub replicas: u8,
    /// Limits that frontends enforce on clients.
    #[serde(default)]
    pub client_limits: ClientLimits,
    /// Further settings that operators can change at run time.
    #[serde(default, skip_serializing_if = "RuntimeSettings::is_default")]
    pub runtime: RuntimeSettings,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        const DAY_MS: u64 = 24 * 60 * 60 * 1000;
        Self {
            routing_key: [0; 32],
            secret_key: [0; 32],
            // 30 days is the default that the relay API promises to clients.
            default_ttl_ms: 30 * DAY_MS,
            shard_config: ShardConfig::default(),
            replicas: 0,
            client_limits: ClientLimits::default(),
            runtime: RuntimeSettings::default(),
        }
    }
}

impl fmt::Debug for ClusterSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterSettings")
            .field("default_ttl_ms", &self.default_ttl_ms)
            .field("shard_config", &self.shard_config)
            .field("replicas", &self.replicas)
            .field("client_limits", &self.client_limits)
            .field("runtime", &self.runtime)
            .finish_non_exhaustive()
    }
}

impl ClusterSettings {
    /// Returns the mailbox quotas that shards enforce.
    pub fn shard_quotas(&self) -> ShardQuotas {
        self.runtime.shard_quotas.unwrap_or_else(|| ShardQuotas::from_config(&self.shard_config))
    }

    /// Returns a mutable reference to the mailbox quotas that shards enforce.
    pub fn shard_quotas_mut(&mut self) -> &mut ShardQuotas {
        let shard_quotas = self.shard_quotas();
        self.runtime.shard_quotas.insert(shard_quotas)
    }

    /// Changes one setting without validating it.
    pub fn set(&mut self, setting: Setting) {
        let (client_limits, runtime) = (&mut self.client_limits, &mut self.runtime);
        match setting {
            Setting::MessageBytes(bytes) => client_limits.max_message_bytes = bytes,
            Setting::DefaultTtlMs(ms) => self.default_ttl_ms = ms,
            Setting::MaxTtlMs(ms) => client_limits.max_ttl_ms = ms,
            Setting::RequestsPerSecond(count) => client_limits.requests_per_second = count,
            Setting::RequestsBurst(count) => client_limits.requests_burst = count,
            Setting::Registration(admission) => runtime.registration = Some(admission),
            Setting::Files(enabled) => runtime.files = enabled,
            Setting::EphemeralFrames(enabled) => runtime.ephemeral_frames = enabled,
            Setting::Push(enabled) => runtime.push = enabled,
            Setting::DeviceBandwidth(bytes) => runtime.device_rate = bytes,
            Setting::ConnectionBandwidth(bytes) => runtime.link_rate = bytes,
            Setting::RegistrationsPerHour(count) => runtime.registrations_per_hour = count,
            Setting::RegistrationsBurst(count) => runtime.registrations_burst = count,
            Setting::ConnectionsPerAddress(count) => runtime.connections_per_address = count,
            Setting::MailboxMessages(count) => self.shard_quotas_mut().max_mailbox_messages = count,
            Setting::MailboxBytes(bytes) => self.shard_quotas_mut().max_mailbox_bytes = bytes,
            Setting::SenderShare(share) => self.shard_quotas_mut().shares.sender_percent = share,
            Setting::NewDeviceShare(share) => {
                self.shard_quotas_mut().shares.new_devices_percent = share
            }
            Setting::UnregisteredMessages(count) => {
                self.shard_quotas_mut().max_unregistered_messages = count;
            }
            Setting::UnregisteredBytes(bytes) => {
                self.shard_quotas_mut().max_unregistered_bytes = bytes
            }
            Setting::SenderMessages(count) => runtime.sender_messages = count,
            Setting::SenderBytes(bytes) => runtime.sender_bytes = bytes,
            Setting::SenderFileBytes(bytes) => runtime.sender_file_bytes = bytes,
            Setting::NewDeviceDiskShare(share) => runtime.new_device_capacity_percent = share,
            Setting::SharedNetworks(networks) => runtime.shared_networks = networks,
            Setting::BannedNetworks(networks) => runtime.banned_networks = networks,
            Setting::TimestampSkewMs(ms) => runtime.timestamp_skew_ms = Some(ms),
            Setting::Acknowledgement(mode) => runtime.acknowledgement = Some(mode),
            Setting::StunUrls(urls) => runtime.stun_urls = Some(urls),
            Setting::TurnUrls(urls) => runtime.turn_urls = Some(urls),
            Setting::PongRetentionMs(ms) => runtime.pong_retention_ms = Some(ms),
        }
    }

    /// Returns all settings with their current values.
    pub fn all(&self) -> Vec<Setting> {
        let (client_limits, runtime, shard_quotas) =
            (&self.client_limits, &self.runtime, self.shard_quotas());
        vec![
            Setting::MessageBytes(client_limits.max_message_bytes),
            Setting::DefaultTtlMs(self.default_ttl_ms),
            Setting::MaxTtlMs(client_limits.max_ttl_ms),
            Setting::RequestsPerSecond(client_limits.requests_per_second),
            Setting::RequestsBurst(client_limits.requests_burst),
            Setting::Registration(runtime.registration.unwrap_or_default()),
            Setting::Files(runtime.files),
            Setting::EphemeralFrames(runtime.ephemeral_frames),
            Setting::Push(runtime.push),
            Setting::DeviceBandwidth(runtime.device_rate),
            Setting::ConnectionBandwidth(runtime.link_rate),
            Setting::RegistrationsPerHour(runtime.registrations_per_hour),
            Setting::RegistrationsBurst(runtime.registrations_burst),
            Setting::ConnectionsPerAddress(runtime.connections_per_address),
            Setting::MailboxMessages(shard_quotas.max_mailbox_messages),
            Setting::MailboxBytes(shard_quotas.max_mailbox_bytes),
            Setting::SenderShare(shard_quotas.shares.sender_percent),
            Setting::NewDeviceShare(shard_quotas.shares.new_devices_percent),
            Setting::UnregisteredMessages(shard_quotas.max_unregistered_messages),
            Setting::UnregisteredBytes(shard_quotas.max_unregistered_bytes),
            Setting::SenderMessages(runtime.sender_messages),
            Setting::SenderBytes(runtime.sender_bytes),
            Setting::SenderFileBytes(runtime.sender_file_bytes),
            Setting::NewDeviceDiskShare(runtime.new_device_capacity_percent),
            Setting::SharedNetworks(runtime.shared_networks.clone()),
            Setting::BannedNetworks(runtime.banned_networks.clone()),
            Setting::TimestampSkewMs(runtime.timestamp_skew_ms()),
            Setting::Acknowledgement(runtime.acknowledgement.unwrap_or_default()),
            Setting::StunUrls(runtime.stun_urls.clone().unwrap_or_default()),
            Setting::TurnUrls(runtime.turn_urls.clone().unwrap_or_default()),
            Setting::PongRetentionMs(runtime.pong_retention_ms()),
        ]
    }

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
        let quotas = self.shard_quotas();
        // For some limits, 0 means unlimited. Convert 0 to `u64::MAX` for those limits, so that 0
        // is not rejected for being below the minimum.
        let zero_as_unlimited = |bytes: u64| if bytes == 0 { u64::MAX } else { bytes };
        let checks: [((&str, &str), u64, u64, u64); 27] = [
            (MESSAGE_SIZE, client_limits.max_message_bytes, KIB, MAX_CONTENT_BYTES as u64),
            (TTL_MAX, client_limits.max_ttl_ms, MINUTE_MS, limits.max_ttl_ms),
            (TTL_DEFAULT, self.default_ttl_ms, 1000, client_limits.max_ttl_ms),
            (REQUESTS_PER_SECOND, client_limits.requests_per_second.into(), 1, 1_000_000),
            (REQUESTS_BURST, client_limits.requests_burst.into(), 1, 1_000_000),
            (DEVICE_RATE, zero_as_unlimited(runtime.device_rate), KIB, u64::MAX),
            (LINK_RATE, zero_as_unlimited(runtime.link_rate), KIB, u64::MAX),
            (REGISTRATIONS_PER_HOUR, runtime.registrations_per_hour.into(), 0, 1_000_000),
            (REGISTRATIONS_BURST, runtime.registrations_burst.into(), 1, 1_000_000),
            (SENDER_SHARE, quotas.shares.sender_percent.into(), 1, 100),
            (NEW_DEVICE_SHARE, quotas.shares.new_devices_percent.into(), 1, 100),
            (MAILBOX_MESSAGES, quotas.max_mailbox_messages.into(), 100, 100_000),
            (MAILBOX_SIZE, quotas.max_mailbox_bytes, MIB, 1024 * MIB),
            (UNREGISTERED_MESSAGES, quotas.max_unregistered_messages.into(), 1, 10_000),
            (UNREGISTERED_SIZE, quotas.max_unregistered_bytes, KIB, 64 * MIB),
            (DEDUP_WINDOW, limits.dedup_window_ms, MINUTE_MS, 24 * 60 * MINUTE_MS),
            (
                SENDER_MESSAGES,
                zero_as_unlimited(runtime.sender_messages.into()),
                MIN_SENDER_QUOTA.0,
                u64::MAX,
            ),
            (SENDER_SIZE, zero_as_unlimited(runtime.sender_bytes), MIN_SENDER_QUOTA.1, u64::MAX),
            (SENDER_FILES_SIZE, zero_as_unlimited(runtime.sender_file_bytes), MIB, u64::MAX),
            (NEW_DEVICE_DISK_SHARE, runtime.new_device_capacity_percent.into(), 1, 100),
            // Limit the length of the lists of shared and banned networks, because they are
            // searched for every request.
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
            // A connection limit above 1,000,000 would have no effect, because no listener accepts
            // that many connections.
            (CONNECTIONS_BY_ADDRESS, runtime.connections_per_address.into(), 0, 1_000_000),
        ];
        match checks.iter().find(|(_, value, min, max)| !(min..=max).contains(&value)) {
            Some(&((setting, bounds), ..)) => Err(SettingError { setting, bounds }),
            None => Ok(()),
        }
    }
}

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
            ephemeral_frames_enabled: runtime.ephemeral_frames,
            push_enabled: runtime.push,
            device_rate: runtime.device_rate,
            link_rate: runtime.link_rate,
            registrations_per_hour: runtime.registrations_per_hour,
            registrations_burst: runtime.registrations_burst,
            max_connections_per_address: runtime.connections_per_address,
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
    /// Number of requests and frames that one device may send to one node in a burst, before
    /// `requests_per_second` applies.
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

/// Runtime settings, stored in the metadata group.
///
/// The encoding is positional, so append new fields at the end. Missing fields take their default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RuntimeSettings {
    /// The policy for device registration. It is `None` in clusters that predate this setting,
    /// where each node uses its configuration file until an operator sets it.
    pub registration: Option<RegistrationPolicy>,
    /// Whether file uploads are enabled.
    pub files: bool,
    /// Whether ephemeral frames, which are never stored, are relayed.
    #[serde(rename = "live_frames")]
    pub ephemeral_frames: bool,
    /// Whether push notifications to offline devices are enabled.
    pub push: bool,
    /// Bandwidth limit of one device on one node, in bytes per second in each direction. 0 means no
    /// limit.
    pub device_rate: u64,
    /// Bandwidth limit of one connection, in bytes per second in each direction. 0 means no limit.
    pub link_rate: u64,
    /// Hourly rate limit for registrations. See [`ClientPolicy::registrations_per_hour`].
    pub registrations_per_hour: u32,
    /// Burst limit for registrations. See [`ClientPolicy::registrations_burst`].
    pub registrations_burst: u32,
    /// Connection limit per client address. See [`ClientPolicy::max_connections_per_address`].
    #[serde(rename = "connections_by_address")]
    pub connections_per_address: u32,
    /// The mailbox quotas that shards enforce. If `None`, shards use the quotas that were set when
    /// the cluster was created.
    pub shard_quotas: Option<ShardQuotas>,
    /// Maximum number of pending messages per sender. See [`ClientPolicy::max_sender_messages`].
    pub sender_messages: u32,
    /// Maximum bytes of pending messages per sender. See [`ClientPolicy::max_sender_bytes`].
    pub sender_bytes: u64,
    /// Percentage of the cluster's capacity that new devices may use together. 100 means no limit.
    pub new_device_capacity_percent: u8,
    /// Quota overrides for individual devices, by mailbox.
    pub quotas: BTreeMap<MailboxKey, Quota>,
    /// Networks whose addresses are shared by many clients. See
    /// [`NodeInfo::is_shared_address`](heliograph_cluster_api::NodeInfo::is_shared_address).
    pub shared_networks: Vec<Subnet>,
    /// Maximum bytes of stored files per sender. See [`ClientPolicy::max_sender_file_bytes`].
    pub sender_file_bytes: u64,
    /// Networks whose clients are rejected. See
    /// [`NodeInfo::is_banned_address`](heliograph_cluster_api::NodeInfo::is_banned_address).
    pub banned_networks: Vec<Subnet>,
    /// Allowed client clock skew in milliseconds ([`ClientPolicy::max_timestamp_skew`]). If `None`,
    /// each node uses its configuration file.
    pub timestamp_skew_ms: Option<u64>,
    /// How WebSocket clients acknowledge messages ([`ClientPolicy::acknowledgement`]). If `None`,
    /// each node uses the value from its own configuration file.
    pub acknowledgement: Option<AckPolicy>,
    /// The STUN server URLs that are offered to clients through
    /// [`NodeInfo::ice_server_urls`](heliograph_cluster_api::NodeInfo::ice_server_urls). If `None`,
    /// each node uses the URLs from its own configuration file.
    pub stun_urls: Option<Vec<String>>,
    /// The TURN server URLs that are offered to clients. If `None`, each node uses the URLs from
    /// its own configuration file.
    pub turn_urls: Option<Vec<String>>,
    /// How long a message is kept after only a WebSocket Pong has confirmed it, in milliseconds.
    /// The field is left out of the encoding until an operator sets it, because release 0.2 cannot
    /// read it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pong_retention_ms: Option<u64>,
}

impl Default for RuntimeSettings {
    fn default() -> Self {
        let policy = ClientPolicy::default();
        Self {
            registration: None,
            files: policy.files_enabled,
            ephemeral_frames: policy.ephemeral_frames_enabled,
            push: policy.push_enabled,
            device_rate: policy.device_rate,
            link_rate: policy.link_rate,
            registrations_per_hour: policy.registrations_per_hour,
            registrations_burst: policy.registrations_burst,
            connections_per_address: policy.max_connections_per_address,
            shard_quotas: None,
            sender_messages: policy.max_sender_messages,
            sender_bytes: policy.max_sender_bytes,
            new_device_capacity_percent: 10,
            quotas: BTreeMap::new(),
            shared_networks: Vec::new(),
            sender_file_bytes: policy.max_sender_file_bytes,
            banned_networks: Vec::new(),
            timestamp_skew_ms: None,
            acknowledgement: None,
            stun_urls: None,
            turn_urls: None,
            pong_retention_ms: None,
        }
    }
}

impl RuntimeSettings {
    /// Returns `true` if all settings have their defaults. They are then omitted from the encoding,
    /// so that the previous release can read the metadata.
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns how long a message is kept after only a WebSocket Pong has confirmed it, in
    /// milliseconds.
    pub fn pong_retention_ms(&self) -> u64 {
        self.pong_retention_ms.unwrap_or(DEFAULT_PONG_RETENTION_MS)
    }

    /// Returns the maximum allowed skew of client timestamps, in milliseconds.
    pub fn timestamp_skew_ms(&self) -> u64 {
        let default = || u64::try_from(ClientPolicy::default().max_timestamp_skew.as_millis());
        self.timestamp_skew_ms.unwrap_or_else(|| default().unwrap_or(u64::MAX))
    }
}

/// Validates a device's quota override.
///
/// # Errors
/// Returns a [`SettingError`] for the first value that is out of range.
pub fn validate_quota(quota: &Quota) -> Result<(), SettingError> {
    const MIB: u64 = 1024 * 1024;
    let (messages, bytes) = (quota.stored_messages.map(u64::from), quota.stored_bytes);
    let checks = [
        (SENDER_MESSAGES, messages.filter(|max| *max > 0), MIN_SENDER_QUOTA.0..=u64::MAX),
        (SENDER_SIZE, bytes.filter(|max| *max > 0), MIN_SENDER_QUOTA.1..=u64::MAX),
        (MAILBOX_MESSAGES, quota.mailbox_messages.map(u64::from), 100..=100_000),
        (MAILBOX_SIZE, quota.mailbox_bytes, MIB..=1024 * MIB),
        (SENDER_FILES_SIZE, quota.file_bytes.filter(|max| *max > 0), MIB..=u64::MAX),
        (
            ("rate", "at least 1KiB per second, or `none` for no limit"),
            quota.rate.filter(|rate| *rate > 0),
            1024..=u64::MAX,
        ),
    ];
    match checks.iter().find(|(_, value, range)| value.is_some_and(|value| !range.contains(&value)))
    {
        Some(&((setting, valid_range), ..)) => Err(SettingError { setting, bounds: valid_range }),
        None => Ok(()),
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
        assert_eq!(validate_with(Setting::DefaultTtlMs(91 * 86_400_000)), Err("default-ttl"));
        assert_eq!(validate_with(Setting::MaxTtlMs(366 * 86_400_000)), Ok(()));
        assert_eq!(validate_with(Setting::MaxTtlMs(367 * 86_400_000)), Err("max-ttl"));
        assert_eq!(
            validate_with(Setting::MaxTtlMs(86_400_000)),
            Err("default-ttl"),
            "setting max-ttl below the current default-ttl should be rejected"
        );
        assert_eq!(validate_with(Setting::RequestsPerSecond(0)), Err("requests-per-second"));
        assert_eq!(validate_with(Setting::RequestsBurst(0)), Err("requests-burst"));
        assert_eq!(validate_with(Setting::DeviceBandwidth(0)), Ok(()));
        assert_eq!(validate_with(Setting::DeviceBandwidth(1)), Err("device-bandwidth"));
        assert_eq!(validate_with(Setting::SenderShare(0)), Err("sender-share"));
        assert_eq!(validate_with(Setting::MailboxMessages(99)), Err("mailbox-messages"));
        let networks = vec!["192.0.2.1".parse().unwrap(); 101];
        assert_eq!(validate_with(Setting::SharedNetworks(networks)), Err("shared-networks"));
    }

    #[test]
    fn every_setting_is_listed_with_its_set_value() {
        let mut settings = ClusterSettings::default();
        let listed = settings.all();
        assert!(listed.iter().map(Setting::name).eq(Setting::ALL.iter().map(|(name, _)| *name)));
        // Assigning each setting the value that it already has must leave all settings unchanged.
        for setting in &listed {
            settings.set(setting.clone());
        }
        assert_eq!(settings.all(), listed);
        for (name, text) in [
            ("registration", "closed"),
            ("files", "off"),
            ("ephemeral-frames", "off"),
            ("push", "off"),
            ("device-bandwidth", "5KiB"),
            ("connection-bandwidth", "6KiB"),
            ("registrations-per-hour", "7"),
            ("registrations-burst", "8"),
            ("connections-per-address", "9"),
            ("mailbox-messages", "110"),
            ("mailbox-size", "11MiB"),
            ("sender-share", "12"),
            ("new-device-share", "13"),
            ("unregistered-messages", "14"),
            ("unregistered-size", "15KiB"),
            ("sender-messages", "160"),
            ("sender-size", "17MiB"),
            ("sender-files-size", "19MiB"),
            ("new-device-disk-share", "18"),
            ("shared-networks", "192.0.2.0/24"),
            ("banned-networks", "198.51.100.0/24"),
            ("timestamp-skew", "20s"),
            ("acknowledgement", "explicit"),
            ("stun-urls", "stun:a.example:1,stuns:b.example"),
            ("turn-urls", "turn:a.example:1"),
            ("pong-retention", "2h"),
        ] {
            settings.set(Setting::parse(name, text).unwrap().unwrap());
            let is_listed = |item: &Setting| (item.name(), item.text().as_str()) == (name, text);
            assert_eq!(settings.all().iter().filter(|item| is_listed(item)).count(), 1, "{name}");
            assert_eq!(settings.validate(), Ok(()));
        }
    }

    #[test]
    fn device_quota_out_of_range_is_rejected() {
        let validate = |quota: Quota| validate_quota(&quota).map_err(|error| error.setting);
        assert_eq!(
            validate(Quota { rate: Some(0), stored_messages: Some(0), ..<_>::default() }),
            Ok(())
        );
        assert_eq!(validate(Quota { rate: Some(1), ..<_>::default() }), Err("rate"));
        assert_eq!(
            validate(Quota { mailbox_bytes: Some(1), ..<_>::default() }),
            Err("mailbox-size")
        );
    }

    #[test]
    fn missing_trailing_fields_decode_to_defaults() {
        let bytes = rmp_serde::to_vec(&(Some(RegistrationPolicy::Invite), false)).unwrap();
        let decoded: RuntimeSettings = rmp_serde::from_slice(&bytes).unwrap();
        let expected = RuntimeSettings {
            registration: Some(RegistrationPolicy::Invite),
            files: false,
            ..RuntimeSettings::default()
        };
        assert_eq!(decoded, expected);
    }
}
