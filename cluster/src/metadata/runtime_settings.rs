//! Cluster settings that operators can change at run time.

use std::collections::BTreeMap;

use heliograph_cluster_api::{
    Acknowledgement, ClientPolicy, Feature, Quota, RegistrationPolicy, Setting, SettingError,
    Subnet,
};
use serde::{Deserialize, Serialize};

use crate::{
    machine::{QuotaOverrides, ShardQuotas},
    metadata::{
        client_limits::{MIN_SENDER_QUOTA, SENDER_FILES_SIZE, SENDER_MESSAGES, SENDER_SIZE},
        topology::{ClusterSettings, Topology},
    },
    model::{MailboxKey, ShardId},
};

/// Maximum number of devices with a quota override. Each one adds about 40 bytes to the metadata on
/// every node.
pub(crate) const MAX_DEVICE_QUOTAS: usize = 1_000;
/// The default of `pong-retention`: 24 hours, in which most users open the app again.
const DEFAULT_PONG_RETENTION_MS: u64 = 24 * 60 * 60 * 1000;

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
    pub live_frames: bool,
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
    pub connections_by_address: u32,
    /// Mailbox quotas that shards enforce, or `None` to use the values from bootstrap.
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
    /// [`Relay::is_shared_address`](heliograph_cluster_api::Relay::is_shared_address).
    pub shared_networks: Vec<Subnet>,
    /// Maximum bytes of stored files per sender. See [`ClientPolicy::max_sender_file_bytes`].
    pub sender_file_bytes: u64,
    /// Networks whose clients are rejected. See
    /// [`Relay::is_banned_address`](heliograph_cluster_api::Relay::is_banned_address).
    pub banned_networks: Vec<Subnet>,
    /// Allowed client clock skew in milliseconds ([`ClientPolicy::max_timestamp_skew`]). If `None`,
    /// each node uses its configuration file.
    pub timestamp_skew_ms: Option<u64>,
    /// The message acknowledgment mode ([`ClientPolicy::acknowledgement`]). If `None`, each node
    /// uses its configuration file.
    pub acknowledgement: Option<Acknowledgement>,
    /// STUN server URLs for
    /// [`Relay::ice_server_urls`](heliograph_cluster_api::Relay::ice_server_urls). If `None`, each
    /// node uses its configuration file.
    pub stun_urls: Option<Vec<String>>,
    /// TURN server URLs that are offered to clients. If `None`, each node uses its configuration
    /// file.
    pub turn_urls: Option<Vec<String>>,
    /// The retention time of messages after an early Pong. The field is omitted until an operator
    /// sets it, because release 0.2 cannot read it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pong_retention_ms: Option<u64>,
}

impl Default for RuntimeSettings {
    fn default() -> Self {
        let policy = ClientPolicy::default();
        Self {
            registration: None,
            files: policy.files_enabled,
            live_frames: policy.ephemeral_frames_enabled,
            push: policy.push_enabled,
            device_rate: policy.device_rate,
            link_rate: policy.link_rate,
            registrations_per_hour: policy.registrations_per_hour,
            registrations_burst: policy.registrations_burst,
            connections_by_address: policy.max_connections_per_address,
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

    /// Returns how long a message is retained after an early Pong.
    pub(crate) fn pong_retention_ms(&self) -> u64 {
        self.pong_retention_ms.unwrap_or(DEFAULT_PONG_RETENTION_MS)
    }

    /// Returns the maximum allowed skew of client timestamps, in milliseconds.
    pub(crate) fn timestamp_skew_ms(&self) -> u64 {
        let default = || u64::try_from(ClientPolicy::default().max_timestamp_skew.as_millis());
        self.timestamp_skew_ms.unwrap_or_else(|| default().unwrap_or(u64::MAX))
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
    pub(crate) fn set(&mut self, setting: Setting) {
        let (client_limits, runtime) = (&mut self.client_limits, &mut self.runtime);
        match setting {
            Setting::MessageBytes(bytes) => client_limits.max_message_bytes = bytes,
            Setting::TtlDefaultMs(ms) => self.default_ttl_ms = ms,
            Setting::TtlMaxMs(ms) => client_limits.max_ttl_ms = ms,
            Setting::RequestsPerSecond(count) => client_limits.requests_per_second = count,
            Setting::RequestsBurst(count) => client_limits.requests_burst = count,
            Setting::Registration(admission) => runtime.registration = Some(admission),
            Setting::Files(enabled) => runtime.files = enabled,
            Setting::LiveFrames(enabled) => runtime.live_frames = enabled,
            Setting::Push(enabled) => runtime.push = enabled,
            Setting::DeviceRate(bytes) => runtime.device_rate = bytes,
            Setting::LinkRate(bytes) => runtime.link_rate = bytes,
            Setting::RegistrationsPerHour(count) => runtime.registrations_per_hour = count,
            Setting::RegistrationsBurst(count) => runtime.registrations_burst = count,
            Setting::ConnectionsByAddress(count) => runtime.connections_by_address = count,
            Setting::MailboxMessages(count) => self.shard_quotas_mut().max_mailbox_messages = count,
            Setting::MailboxBytes(bytes) => self.shard_quotas_mut().max_mailbox_bytes = bytes,
            Setting::SenderShare(share) => self.shard_quotas_mut().shares.sender_percent = share,
            Setting::NewcomersShare(share) => {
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
            Setting::NewcomersRoom(share) => runtime.new_device_capacity_percent = share,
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
            Setting::TtlDefaultMs(self.default_ttl_ms),
            Setting::TtlMaxMs(client_limits.max_ttl_ms),
            Setting::RequestsPerSecond(client_limits.requests_per_second),
            Setting::RequestsBurst(client_limits.requests_burst),
            Setting::Registration(runtime.registration.unwrap_or_default()),
            Setting::Files(runtime.files),
            Setting::LiveFrames(runtime.live_frames),
            Setting::Push(runtime.push),
            Setting::DeviceRate(runtime.device_rate),
            Setting::LinkRate(runtime.link_rate),
            Setting::RegistrationsPerHour(runtime.registrations_per_hour),
            Setting::RegistrationsBurst(runtime.registrations_burst),
            Setting::ConnectionsByAddress(runtime.connections_by_address),
            Setting::MailboxMessages(shard_quotas.max_mailbox_messages),
            Setting::MailboxBytes(shard_quotas.max_mailbox_bytes),
            Setting::SenderShare(shard_quotas.shares.sender_percent),
            Setting::NewcomersShare(shard_quotas.shares.new_devices_percent),
            Setting::UnregisteredMessages(shard_quotas.max_unregistered_messages),
            Setting::UnregisteredBytes(shard_quotas.max_unregistered_bytes),
            Setting::SenderMessages(runtime.sender_messages),
            Setting::SenderBytes(runtime.sender_bytes),
            Setting::SenderFileBytes(runtime.sender_file_bytes),
            Setting::NewcomersRoom(runtime.new_device_capacity_percent),
            Setting::SharedNetworks(runtime.shared_networks.clone()),
            Setting::BannedNetworks(runtime.banned_networks.clone()),
            Setting::TimestampSkewMs(runtime.timestamp_skew_ms()),
            Setting::Acknowledgement(runtime.acknowledgement.unwrap_or_default()),
            Setting::StunUrls(runtime.stun_urls.clone().unwrap_or_default()),
            Setting::TurnUrls(runtime.turn_urls.clone().unwrap_or_default()),
            Setting::PongRetentionMs(runtime.pong_retention_ms()),
        ]
    }
}

/// Validates a device's quota override.
///
/// # Errors
/// Returns a [`SettingError`] for the first value that is out of range.
pub(crate) fn validate_quota(quota: &Quota) -> Result<(), SettingError> {
    const MIB: u64 = 1024 * 1024;
    let (messages, bytes) = (quota.stored_messages.map(u64::from), quota.stored_bytes);
    let checks = [
        (SENDER_MESSAGES, messages.filter(|max| *max > 0), MIN_SENDER_QUOTA.0..=u64::MAX),
        (SENDER_SIZE, bytes.filter(|max| *max > 0), MIN_SENDER_QUOTA.1..=u64::MAX),
        (
            ("mailbox-messages", "from 100 to 100000"),
            quota.mailbox_messages.map(u64::from),
            100..=100_000,
        ),
        (("mailbox-size", "from 1MiB to 1GiB"), quota.mailbox_bytes, MIB..=1024 * MIB),
        (SENDER_FILES_SIZE, quota.file_bytes.filter(|max| *max > 0), MIB..=u64::MAX),
        (("rate", "from 1KiB, or none"), quota.rate.filter(|rate| *rate > 0), 1024..=u64::MAX),
    ];
    match checks.iter().find(|(_, value, range)| value.is_some_and(|value| !range.contains(&value)))
    {
        Some(&((setting, valid_range), ..)) => Err(SettingError { setting, bounds: valid_range }),
        None => Ok(()),
    }
}

impl Topology {
    /// Returns whether the feature that a setting requires is enabled.
    pub(crate) fn supports(&self, setting: &Setting) -> bool {
        match setting {
            Setting::PongRetentionMs(_) => self.has_feature(Feature::RetainedMessages),
            _ => is_baseline_setting(setting) || self.has_feature(Feature::RuntimeSettings),
        }
    }

    /// Returns the settings for the cluster status.
    ///
    /// `pong-retention` is left out until it is in force, because the command line of release 0.2
    /// rejects a status with a setting that it does not know.
    pub(crate) fn visible_settings(&self) -> Vec<Setting> {
        let mut all = self.settings.all();
        all.retain(|item| !matches!(item, Setting::PongRetentionMs(_)) || self.supports(item));
        all
    }

    /// Returns the quota overrides for the mailboxes in `shard`.
    pub(crate) fn quota_overrides(&self, shard: ShardId) -> QuotaOverrides {
        let shard_quotas = self.settings.shard_quotas();
        let quotas = self.settings.runtime.quotas.iter();
        let in_shard = quotas.filter(|(mailbox, quota)| {
            (quota.mailbox_messages.is_some() || quota.mailbox_bytes.is_some())
                && self.shard_of(mailbox.slot()) == shard
        });
        let to_override = |(mailbox, quota): (&MailboxKey, &Quota)| {
            let messages = quota.mailbox_messages.unwrap_or(shard_quotas.max_mailbox_messages);
            (*mailbox, (messages, quota.mailbox_bytes.unwrap_or(shard_quotas.max_mailbox_bytes)))
        };
        QuotaOverrides(in_shard.map(to_override).collect())
    }
}

/// Returns `true` if the setting is available without `Feature::RuntimeSettings`.
fn is_baseline_setting(setting: &Setting) -> bool {
    matches!(
        setting,
        Setting::MessageBytes(_)
            | Setting::TtlDefaultMs(_)
            | Setting::TtlMaxMs(_)
            | Setting::RequestsPerSecond(_)
            | Setting::RequestsBurst(_)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_is_listed_with_its_set_value() {
        let mut settings = ClusterSettings::default();
        let listed = settings.all();
        assert!(listed.iter().map(Setting::name).eq(Setting::ALL.iter().map(|(name, _)| *name)));
        // Setting each value to its current value must change nothing.
        for setting in &listed {
            settings.set(setting.clone());
        }
        assert_eq!(settings.all(), listed);
        for (name, text) in [
            ("registration", "closed"),
            ("files", "off"),
            ("live-frames", "off"),
            ("push", "off"),
            ("device-rate", "5KiB"),
            ("link-rate", "6KiB"),
            ("registrations-per-hour", "7"),
            ("registrations-burst", "8"),
            ("connections-by-address", "9"),
            ("mailbox-messages", "110"),
            ("mailbox-size", "11MiB"),
            ("sender-share", "12"),
            ("newcomers-share", "13"),
            ("unregistered-messages", "14"),
            ("unregistered-size", "15KiB"),
            ("sender-messages", "160"),
            ("sender-size", "17MiB"),
            ("sender-files-size", "19MiB"),
            ("newcomers-room", "18"),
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
