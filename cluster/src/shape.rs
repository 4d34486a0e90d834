//! What operators shape while the cluster runs, beyond the sizes and times that it had from the first.

use std::collections::BTreeMap;

use heliograph_contracts::{
    Acknowledgement, Admission, Feature, Quota, Setting, SettingError, Subnet, Terms,
};
use serde::{Deserialize, Serialize};

use crate::{
    machine::{Bounds, Rooms},
    model::{MailboxKey, ShardId},
    terms::{SENDER_FILES_SIZE, SENDER_MESSAGES, SENDER_MIN, SENDER_SIZE},
    topology::{Settings, Topology},
};

/// Devices with a quota of their own: each takes some 40 bytes of the registry, which all nodes hold.
pub(crate) const QUOTAS_MAX: usize = 1_000;
/// The default of `pong-retention`: 24 hours, in which most users open the app again.
const PONG_RETENTION_DEFAULT_MS: u64 = 24 * 60 * 60 * 1000;

/// See the module. New fields go at the end; what is missing in a registry is as here by default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Shape {
    /// Who may register. `None` in a cluster that formed before this was a setting of it: until somebody sets it, each
    /// node goes by its file.
    pub registration: Option<Admission>,
    /// Whether files are taken.
    pub files: bool,
    /// Whether frames are carried that are never stored.
    pub live_frames: bool,
    /// Whether devices are woken that sleep.
    pub push: bool,
    /// See [`Terms::device_rate`].
    pub device_rate: u64,
    /// See [`Terms::link_rate`].
    pub link_rate: u64,
    /// See [`Terms::registrations_per_hour`].
    pub registrations_per_hour: u32,
    /// See [`Terms::registrations_burst`].
    pub registrations_burst: u32,
    /// See [`Terms::connections_by_address`].
    pub connections_by_address: u32,
    /// What shards are to go by; `None` for what the cluster formed with.
    pub bounds: Option<Bounds>,
    /// See [`Terms::sender_messages_max`].
    pub sender_messages: u32,
    /// See [`Terms::sender_bytes_max`].
    pub sender_bytes: u64,
    /// How much of the cluster's room newcomers may fill, in hundredths; 100 bounds nothing.
    pub newcomers_room: u8,
    /// What single devices have, by their mailboxes.
    pub quotas: BTreeMap<MailboxKey, Quota>,
    /// See [`Relay::is_shared`](heliograph_contracts::Relay::is_shared).
    pub shared_networks: Vec<Subnet>,
    /// See [`Terms::sender_file_bytes_max`].
    pub sender_file_bytes: u64,
    /// See [`Relay::is_banned`](heliograph_contracts::Relay::is_banned).
    pub banned_networks: Vec<Subnet>,
    /// See [`Terms::timestamp_skew`]. This and what follows as `registration`: each node goes by its file until somebody
    /// sets it.
    pub timestamp_skew_ms: Option<u64>,
    /// See [`Terms::acknowledgement`].
    pub acknowledgement: Option<Acknowledgement>,
    /// See [`Relay::call_urls`](heliograph_contracts::Relay::call_urls).
    pub stun_urls: Option<Vec<String>>,
    /// The same.
    pub turn_urls: Option<Vec<String>>,
    /// The retention time of messages after an early Pong. The field is omitted until an operator
    /// sets it, because release 0.2 cannot read it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pong_retention_ms: Option<u64>,
}

impl Default for Shape {
    fn default() -> Self {
        let terms = Terms::default();
        Self {
            registration: None,
            files: terms.files,
            live_frames: terms.live_frames,
            push: terms.push,
            device_rate: terms.device_rate,
            link_rate: terms.link_rate,
            registrations_per_hour: terms.registrations_per_hour,
            registrations_burst: terms.registrations_burst,
            connections_by_address: terms.connections_by_address,
            bounds: None,
            sender_messages: terms.sender_messages_max,
            sender_bytes: terms.sender_bytes_max,
            newcomers_room: 10,
            quotas: BTreeMap::new(),
            shared_networks: Vec::new(),
            sender_file_bytes: terms.sender_file_bytes_max,
            banned_networks: Vec::new(),
            timestamp_skew_ms: None,
            acknowledgement: None,
            stun_urls: None,
            turn_urls: None,
            pong_retention_ms: None,
        }
    }
}

impl Shape {
    /// Whether it says nothing: then the release before reads the registry.
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns how long a message is retained after an early Pong.
    pub(crate) fn pong_retention_ms(&self) -> u64 {
        self.pong_retention_ms.unwrap_or(PONG_RETENTION_DEFAULT_MS)
    }

    /// How far the time may be off that a client sends.
    pub(crate) fn timestamp_skew_ms(&self) -> u64 {
        let default = || u64::try_from(Terms::default().timestamp_skew.as_millis());
        self.timestamp_skew_ms.unwrap_or_else(|| default().unwrap_or(u64::MAX))
    }
}

impl Settings {
    /// What may wait in mailboxes.
    pub fn bounds(&self) -> Bounds {
        self.shape.bounds.unwrap_or_else(|| Bounds::formed(&self.limits))
    }

    /// The same, to be changed.
    pub fn bounds_mut(&mut self) -> &mut Bounds {
        let bounds = self.bounds();
        self.shape.bounds.insert(bounds)
    }

    /// Changes one of them.
    pub(crate) fn set(&mut self, setting: Setting) {
        let (allowed, shape) = (&mut self.allowed, &mut self.shape);
        match setting {
            Setting::MessageBytes(bytes) => allowed.message_bytes = bytes,
            Setting::TtlDefaultMs(ms) => self.ttl_default_ms = ms,
            Setting::TtlMaxMs(ms) => allowed.ttl_ms = ms,
            Setting::RequestsPerSecond(count) => allowed.requests_per_second = count,
            Setting::RequestsBurst(count) => allowed.requests_burst = count,
            Setting::Registration(admission) => shape.registration = Some(admission),
            Setting::Files(is_on) => shape.files = is_on,
            Setting::LiveFrames(is_on) => shape.live_frames = is_on,
            Setting::Push(is_on) => shape.push = is_on,
            Setting::DeviceRate(bytes) => shape.device_rate = bytes,
            Setting::LinkRate(bytes) => shape.link_rate = bytes,
            Setting::RegistrationsPerHour(count) => shape.registrations_per_hour = count,
            Setting::RegistrationsBurst(count) => shape.registrations_burst = count,
            Setting::ConnectionsByAddress(count) => shape.connections_by_address = count,
            Setting::MailboxMessages(count) => self.bounds_mut().mailbox_messages_max = count,
            Setting::MailboxBytes(bytes) => self.bounds_mut().mailbox_bytes_max = bytes,
            Setting::SenderShare(share) => self.bounds_mut().shares.sender = share,
            Setting::NewcomersShare(share) => self.bounds_mut().shares.newcomers = share,
            Setting::UnregisteredMessages(count) => {
                self.bounds_mut().unregistered_messages_max = count;
            }
            Setting::UnregisteredBytes(bytes) => self.bounds_mut().unregistered_bytes_max = bytes,
            Setting::SenderMessages(count) => shape.sender_messages = count,
            Setting::SenderBytes(bytes) => shape.sender_bytes = bytes,
            Setting::SenderFileBytes(bytes) => shape.sender_file_bytes = bytes,
            Setting::NewcomersRoom(share) => shape.newcomers_room = share,
            Setting::SharedNetworks(networks) => shape.shared_networks = networks,
            Setting::BannedNetworks(networks) => shape.banned_networks = networks,
            Setting::TimestampSkewMs(ms) => shape.timestamp_skew_ms = Some(ms),
            Setting::Acknowledgement(what) => shape.acknowledgement = Some(what),
            Setting::StunUrls(urls) => shape.stun_urls = Some(urls),
            Setting::TurnUrls(urls) => shape.turn_urls = Some(urls),
            Setting::PongRetentionMs(ms) => shape.pong_retention_ms = Some(ms),
        }
    }

    /// All of them as they are, for operators.
    pub fn all(&self) -> Vec<Setting> {
        let (allowed, shape, bounds) = (&self.allowed, &self.shape, self.bounds());
        vec![
            Setting::MessageBytes(allowed.message_bytes),
            Setting::TtlDefaultMs(self.ttl_default_ms),
            Setting::TtlMaxMs(allowed.ttl_ms),
            Setting::RequestsPerSecond(allowed.requests_per_second),
            Setting::RequestsBurst(allowed.requests_burst),
            Setting::Registration(shape.registration.unwrap_or_default()),
            Setting::Files(shape.files),
            Setting::LiveFrames(shape.live_frames),
            Setting::Push(shape.push),
            Setting::DeviceRate(shape.device_rate),
            Setting::LinkRate(shape.link_rate),
            Setting::RegistrationsPerHour(shape.registrations_per_hour),
            Setting::RegistrationsBurst(shape.registrations_burst),
            Setting::ConnectionsByAddress(shape.connections_by_address),
            Setting::MailboxMessages(bounds.mailbox_messages_max),
            Setting::MailboxBytes(bounds.mailbox_bytes_max),
            Setting::SenderShare(bounds.shares.sender),
            Setting::NewcomersShare(bounds.shares.newcomers),
            Setting::UnregisteredMessages(bounds.unregistered_messages_max),
            Setting::UnregisteredBytes(bounds.unregistered_bytes_max),
            Setting::SenderMessages(shape.sender_messages),
            Setting::SenderBytes(shape.sender_bytes),
            Setting::SenderFileBytes(shape.sender_file_bytes),
            Setting::NewcomersRoom(shape.newcomers_room),
            Setting::SharedNetworks(shape.shared_networks.clone()),
            Setting::BannedNetworks(shape.banned_networks.clone()),
            Setting::TimestampSkewMs(shape.timestamp_skew_ms()),
            Setting::Acknowledgement(shape.acknowledgement.unwrap_or_default()),
            Setting::StunUrls(shape.stun_urls.clone().unwrap_or_default()),
            Setting::TurnUrls(shape.turn_urls.clone().unwrap_or_default()),
            Setting::PongRetentionMs(shape.pong_retention_ms()),
        ]
    }
}

/// Whether a device may have this.
///
/// # Errors
/// Names what is out of its bounds.
pub(crate) fn check(quota: &Quota) -> Result<(), SettingError> {
    const MIB: u64 = 1024 * 1024;
    let (messages, bytes) = (quota.stored_messages.map(u64::from), quota.stored_bytes);
    let checks = [
        (SENDER_MESSAGES, messages.filter(|most| *most > 0), SENDER_MIN.0..=u64::MAX),
        (SENDER_SIZE, bytes.filter(|most| *most > 0), SENDER_MIN.1..=u64::MAX),
        (
            ("mailbox-messages", "from 100 to 100000"),
            quota.mailbox_messages.map(u64::from),
            100..=100_000,
        ),
        (("mailbox-size", "from 1MiB to 1GiB"), quota.mailbox_bytes, MIB..=1024 * MIB),
        (SENDER_FILES_SIZE, quota.file_bytes.filter(|most| *most > 0), MIB..=u64::MAX),
        (("rate", "from 1KiB, or none"), quota.rate.filter(|rate| *rate > 0), 1024..=u64::MAX),
    ];
    match checks.iter().find(|(_, value, may)| value.is_some_and(|value| !may.contains(&value))) {
        Some(&((setting, bounds), ..)) => Err(SettingError { setting, bounds }),
        None => Ok(()),
    }
}

impl Topology {
    /// Returns whether the feature that a setting requires is enabled.
    pub(crate) fn supports(&self, setting: &Setting) -> bool {
        match setting {
            Setting::PongRetentionMs(_) => self.has(Feature::RetainedMessages),
            _ => is_former(setting) || self.has(Feature::Shaping),
        }
    }

    /// Returns the settings for the cluster status.
    ///
    /// `pong-retention` is left out until it is in force, because the command line of release 0.2
    /// rejects a status with a setting that it does not know.
    pub(crate) fn visible_settings(&self) -> Vec<Setting> {
        let mut all = self.settings.all();
        all.retain(|one| !matches!(one, Setting::PongRetentionMs(_)) || self.supports(one));
        all
    }

    /// The mailboxes of a shard that have a size of their own.
    pub(crate) fn rooms(&self, shard: ShardId) -> Rooms {
        let bounds = self.settings.bounds();
        let quotas = self.settings.shape.quotas.iter();
        let of_shard = quotas.filter(|(mailbox, quota)| {
            (quota.mailbox_messages.is_some() || quota.mailbox_bytes.is_some())
                && self.shard_of(mailbox.slot()) == shard
        });
        let room = |(mailbox, quota): (&MailboxKey, &Quota)| {
            let messages = quota.mailbox_messages.unwrap_or(bounds.mailbox_messages_max);
            (*mailbox, (messages, quota.mailbox_bytes.unwrap_or(bounds.mailbox_bytes_max)))
        };
        Rooms(of_shard.map(room).collect())
    }
}

/// Whether nodes of the release before know the setting.
fn is_former(setting: &Setting) -> bool {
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
    fn each_setting_is_shown_as_it_was_set() {
        let mut settings = Settings::default();
        let shown = settings.all();
        assert!(shown.iter().map(Setting::name).eq(Setting::ALL.iter().map(|(name, _)| *name)));
        // What it is already changes nothing, and nothing else.
        for setting in &shown {
            settings.set(setting.clone());
        }
        assert_eq!(settings.all(), shown);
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
            let is_shown = |one: &Setting| (one.name(), one.text().as_str()) == (name, text);
            assert_eq!(settings.all().iter().filter(|one| is_shown(one)).count(), 1, "{name}");
            assert_eq!(settings.check(), Ok(()));
        }
    }

    #[test]
    fn a_device_has_what_makes_sense() {
        let of = |quota: Quota| check(&quota).map_err(|error| error.setting);
        assert_eq!(of(Quota { rate: Some(0), stored_messages: Some(0), ..<_>::default() }), Ok(()));
        assert_eq!(of(Quota { rate: Some(1), ..<_>::default() }), Err("rate"));
        assert_eq!(of(Quota { mailbox_bytes: Some(1), ..<_>::default() }), Err("mailbox-size"));
    }

    #[test]
    fn a_registry_without_it_is_read() {
        let bytes = rmp_serde::to_vec(&(Some(Admission::Invite), false)).unwrap();
        let read: Shape = rmp_serde::from_slice(&bytes).unwrap();
        let wanted =
            Shape { registration: Some(Admission::Invite), files: false, ..Shape::default() };
        assert_eq!(read, wanted);
    }
}
