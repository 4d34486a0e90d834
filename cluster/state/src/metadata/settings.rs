//! The stored form of the cluster settings, which [`heliograph_cluster_api::settings`] defines.
//!
//! The settings are stored in the metadata group. They are set at bootstrap, and operators can
//! change most of them at run time. All types here are encoded positionally, so the order of their
//! fields must not change.

use std::{collections::BTreeMap, fmt, mem::swap, time::Duration};

use heliograph_cluster_api::{
    AckPolicy, ClientPolicy, Quota, RegistrationPolicy, Secrets, Setting, SettingError, Subnet,
    settings::{DEFINITIONS, Unit, defaults},
};
use serde::{Deserialize, Serialize};

use crate::{
    machine::{ShardConfig, ShardQuotas},
    model::MailboxKey,
};

/// Maximum number of devices with a quota override. Each one adds about 40 bytes to the metadata on
/// every node.
pub(crate) const MAX_DEVICE_QUOTAS: usize = 1_000;

/// Cluster-wide settings, replicated to every node through the metadata group.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// The key for hashing device ids to mailbox keys. It never changes, and authenticates nothing.
    #[serde(with = "serde_bytes")]
    pub routing_key: [u8; 32],
    /// The key for the hashes that identify messages, senders, files, requests and networks. It
    /// never changes, and authenticates nothing.
    #[serde(with = "serde_bytes")]
    pub digest_key: [u8; 32],
    /// Retention time in milliseconds for messages whose sender specifies none.
    pub default_ttl_ms: u64,
    /// Limits for shards and mailboxes.
    pub shard_config: ShardConfig,
    /// Desired number of replicas per shard.
    pub replicas: u8,
    /// Limits that frontends enforce on clients.
    pub client_limits: ClientLimits,
    /// Further settings that operators can change at run time.
    pub runtime: RuntimeSettings,
    /// The replaceable keys that authenticate clients and the relay.
    pub secrets: Secrets,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            routing_key: [0; 32],
            digest_key: [0; 32],
            default_ttl_ms: defaults::DEFAULT_TTL,
            shard_config: ShardConfig::default(),
            replicas: 0,
            client_limits: ClientLimits::default(),
            runtime: RuntimeSettings::default(),
            secrets: Secrets::default(),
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
    /// Returns the settings of a new cluster: `configured`, and the defaults of all others.
    pub fn initial(configured: impl IntoIterator<Item = Setting>) -> Self {
        let mut settings = Self::default();
        configured.into_iter().for_each(|setting| settings.set(setting));
        // Shards start with the quotas in `shard_config`. Keep an override only for other quotas.
        let (quotas, config) = (settings.shard_quotas(), &mut settings.shard_config);
        config.max_mailbox_messages = quotas.max_mailbox_messages;
        config.max_mailbox_bytes = quotas.max_mailbox_bytes;
        config.shares = quotas.shares;
        settings.runtime.shard_quotas.take_if(|quotas| *quotas == ShardQuotas::from_config(config));
        settings
    }

    /// Returns the mailbox quotas that shards enforce.
    pub fn shard_quotas(&self) -> ShardQuotas {
        self.runtime.shard_quotas.unwrap_or_else(|| ShardQuotas::from_config(&self.shard_config))
    }

    /// Returns a mutable reference to the mailbox quotas that shards enforce.
    fn shard_quotas_mut(&mut self) -> &mut ShardQuotas {
        let shard_quotas = self.shard_quotas();
        self.runtime.shard_quotas.insert(shard_quotas)
    }

    /// Changes one setting without validating it.
    pub fn set(&mut self, mut setting: Setting) {
        self.swap(&mut setting);
    }

    /// Returns all settings with their current values.
    pub fn all(&self) -> Vec<Setting> {
        let mut all = Vec::from_iter(DEFINITIONS.iter().map(|it| it.default.clone()));
        let mut copy = self.clone();
        all.iter_mut().for_each(|setting| copy.swap(setting));
        all
    }

    /// Exchanges the value in `setting` with the stored value. This is the only place that maps
    /// settings to fields.
    fn swap(&mut self, setting: &mut Setting) {
        let (client_limits, runtime) = (&mut self.client_limits, &mut self.runtime);
        match setting {
            Setting::MessageBytes(value) => swap(value, &mut client_limits.max_message_bytes),
            Setting::DefaultTtlMs(value) => swap(value, &mut self.default_ttl_ms),
            Setting::MaxTtlMs(value) => swap(value, &mut client_limits.max_ttl_ms),
            Setting::RequestsPerSecond(value) => {
                swap(value, &mut client_limits.requests_per_second)
            }
            Setting::RequestsBurst(value) => swap(value, &mut client_limits.requests_burst),
            Setting::Registration(value) => swap(value, &mut runtime.registration),
            Setting::Files(value) => swap(value, &mut runtime.files),
            Setting::EphemeralFrames(value) => swap(value, &mut runtime.ephemeral_frames),
            Setting::Push(value) => swap(value, &mut runtime.push),
            Setting::DeviceBandwidth(value) => swap(value, &mut runtime.device_rate),
            Setting::ConnectionBandwidth(value) => swap(value, &mut runtime.link_rate),
            Setting::RegistrationsPerHour(value) => {
                swap(value, &mut runtime.registrations_per_hour)
            }
            Setting::RegistrationsBurst(value) => swap(value, &mut runtime.registrations_burst),
            Setting::ConnectionsPerAddress(value) => {
                swap(value, &mut runtime.connections_per_address)
            }
            Setting::MailboxMessages(value) => {
                swap(value, &mut self.shard_quotas_mut().max_mailbox_messages)
            }
            Setting::MailboxBytes(value) => {
                swap(value, &mut self.shard_quotas_mut().max_mailbox_bytes)
            }
            Setting::SenderShare(value) => {
                swap(value, &mut self.shard_quotas_mut().shares.sender_percent)
            }
            Setting::NewDeviceShare(value) => {
                swap(value, &mut self.shard_quotas_mut().shares.new_devices_percent)
            }
            Setting::UnregisteredMessages(value) => {
                swap(value, &mut self.shard_quotas_mut().max_unregistered_messages)
            }
            Setting::UnregisteredBytes(value) => {
                swap(value, &mut self.shard_quotas_mut().max_unregistered_bytes)
            }
            Setting::SenderMessages(value) => swap(value, &mut runtime.sender_messages),
            Setting::SenderBytes(value) => swap(value, &mut runtime.sender_bytes),
            Setting::SenderFileBytes(value) => swap(value, &mut runtime.sender_file_bytes),
            Setting::NetworkDiskShare(value) => swap(value, &mut runtime.network_disk_percent),
            Setting::SharedNetworks(value) => swap(value, &mut runtime.shared_networks),
            Setting::BannedNetworks(value) => swap(value, &mut runtime.banned_networks),
            Setting::TimestampSkewMs(value) => swap(value, &mut runtime.timestamp_skew_ms),
            Setting::Acknowledgement(value) => swap(value, &mut runtime.acknowledgement),
            Setting::StunUrls(value) => swap(value, &mut runtime.stun_urls),
            Setting::TurnUrls(value) => swap(value, &mut runtime.turn_urls),
            Setting::PongRetentionMs(value) => swap(value, &mut runtime.pong_retention_ms),
        }
    }

    /// Validates the settings that operators can change.
    ///
    /// # Errors
    /// Returns a [`SettingError`] for the first setting that is out of range.
    pub fn validate(&self) -> Result<(), SettingError> {
        self.all().iter().try_for_each(Setting::validate)?;
        let at_most = |setting: Setting, max_ms: u64, name: &str| {
            if setting.raw().as_u64() <= Some(max_ms) {
                return Ok(());
            }
            let allowed = format!("at most {name}, which is {}", Unit::Milliseconds.format(max_ms));
            Err(SettingError { setting: setting.name(), value: setting.text(), allowed })
        };
        // The shards' limit is fixed when a cluster is formed, so it can be below today's maximum.
        let (max_ttl, shard_limit) = (self.client_limits.max_ttl_ms, self.shard_config.max_ttl_ms);
        at_most(Setting::MaxTtlMs(max_ttl), shard_limit, "the shards' limit")?;
        at_most(Setting::DefaultTtlMs(self.default_ttl_ms), max_ttl, "`max-ttl`")?;
        let pong_retention = Setting::PongRetentionMs(self.runtime.pong_retention_ms);
        at_most(pong_retention, shard_limit, "the shards' limit")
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
            max_unregistered_bytes: shard_quotas.max_unregistered_bytes,
            new_devices_percent: shard_quotas.shares.new_devices_percent,
            max_mailbox_messages: shard_quotas.max_mailbox_messages,
            max_mailbox_bytes: shard_quotas.max_mailbox_bytes,
            registration: runtime.registration,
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
            max_timestamp_skew: Duration::from_millis(runtime.timestamp_skew_ms),
            acknowledgement: runtime.acknowledgement,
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
        Self {
            max_message_bytes: defaults::MESSAGE_SIZE,
            max_ttl_ms: defaults::MAX_TTL,
            requests_per_second: defaults::REQUESTS_PER_SECOND,
            requests_burst: defaults::REQUESTS_BURST,
        }
    }
}

/// Runtime settings, stored in the metadata group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuntimeSettings {
    /// The policy for device registration.
    pub registration: RegistrationPolicy,
    /// Whether file uploads are enabled.
    pub files: bool,
    /// Whether ephemeral frames, which are never stored, are relayed.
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
    pub connections_per_address: u32,
    /// The mailbox quotas that shards enforce. If `None`, shards use the quotas that were set when
    /// the cluster was created.
    pub shard_quotas: Option<ShardQuotas>,
    /// Maximum number of pending messages per sender. See [`ClientPolicy::max_sender_messages`].
    pub sender_messages: u32,
    /// Maximum bytes of pending messages per sender. See [`ClientPolicy::max_sender_bytes`].
    pub sender_bytes: u64,
    /// Percentage of the disks that one network may fill. 100 means no limit.
    pub network_disk_percent: u8,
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
    /// Allowed client clock skew in milliseconds ([`ClientPolicy::max_timestamp_skew`]).
    pub timestamp_skew_ms: u64,
    /// How WebSocket clients acknowledge messages ([`ClientPolicy::acknowledgement`]).
    pub acknowledgement: AckPolicy,
    /// The STUN server URLs that are offered to clients.
    pub stun_urls: Vec<String>,
    /// The TURN server URLs that are offered to clients.
    pub turn_urls: Vec<String>,
    /// How long a message is kept after only a WebSocket Pong has confirmed it, in milliseconds.
    pub pong_retention_ms: u64,
}

impl Default for RuntimeSettings {
    fn default() -> Self {
        Self {
            registration: defaults::REGISTRATION,
            files: defaults::FILES,
            ephemeral_frames: defaults::EPHEMERAL_FRAMES,
            push: defaults::PUSH,
            device_rate: defaults::DEVICE_BANDWIDTH,
            link_rate: defaults::CONNECTION_BANDWIDTH,
            registrations_per_hour: defaults::REGISTRATIONS_PER_HOUR,
            registrations_burst: defaults::REGISTRATIONS_BURST,
            connections_per_address: defaults::CONNECTIONS_PER_ADDRESS,
            shard_quotas: None,
            sender_messages: defaults::SENDER_MESSAGES,
            sender_bytes: defaults::SENDER_SIZE,
            network_disk_percent: defaults::NETWORK_DISK_SHARE,
            quotas: BTreeMap::new(),
            shared_networks: Vec::new(),
            sender_file_bytes: defaults::SENDER_FILES_SIZE,
            banned_networks: Vec::new(),
            timestamp_skew_ms: defaults::TIMESTAMP_SKEW,
            acknowledgement: defaults::ACKNOWLEDGEMENT,
            stun_urls: defaults::STUN_URLS,
            turn_urls: defaults::TURN_URLS,
            pong_retention_ms: defaults::PONG_RETENTION,
        }
    }
}

/// Validates a device's quota override.
///
/// # Errors
/// Returns a [`SettingError`] for the first value that is out of range.
pub fn validate_quota(quota: &Quota) -> Result<(), SettingError> {
    let settings = [
        quota.stored_messages.map(Setting::SenderMessages),
        quota.stored_bytes.map(Setting::SenderBytes),
        quota.mailbox_messages.map(Setting::MailboxMessages),
        quota.mailbox_bytes.map(Setting::MailboxBytes),
        quota.file_bytes.map(Setting::SenderFileBytes),
    ];
    settings.iter().flatten().try_for_each(Setting::validate)?;
    let rate = quota.rate.map_or(Ok(()), |rate| Setting::DeviceBandwidth(rate).validate());
    rate.map_err(|error| SettingError { setting: "rate", ..error })
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::settings::Definition;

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
        assert!(listed.iter().eq(DEFINITIONS.iter().map(|definition| &definition.default)));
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
            ("network-disk-share", "18"),
            ("shared-networks", "192.0.2.0/24"),
            ("banned-networks", "198.51.100.0/24"),
            ("timestamp-skew", "20s"),
            ("acknowledgement", "explicit"),
            ("stun-urls", "stun:a.example:1,stuns:b.example"),
            ("turn-urls", "turn:a.example:1"),
            ("pong-retention", "2h"),
        ] {
            settings.set(Definition::find(name).unwrap().parse(text).unwrap());
            let is_listed = |item: &Setting| (item.name(), item.text().as_str()) == (name, text);
            assert_eq!(settings.all().iter().filter(|item| is_listed(item)).count(), 1, "{name}");
            assert_eq!(settings.validate(), Ok(()));
        }
    }

    #[test]
    fn new_cluster_overrides_only_quotas_that_shard_config_lacks() {
        let settings = ClusterSettings::initial([Setting::MailboxMessages(200)]);
        assert_eq!(settings.shard_config.max_mailbox_messages, 200);
        assert_eq!(settings.runtime.shard_quotas, None);
        let settings = ClusterSettings::initial([Setting::UnregisteredMessages(5)]);
        assert_eq!(settings.shard_quotas().max_unregistered_messages, 5);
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
}
