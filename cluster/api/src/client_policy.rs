//! What clients may do: the same on every node. The cluster forms with it; some of it operators change
//! while it runs.

use std::time::Duration;

use crate::{Acknowledgement, RegistrationPolicy, model::DEFAULT_MAX_CONTENT_BYTES};

/// What clients may do, as front doors tell and judge it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientPolicy {
    /// Bytes of a message's content.
    pub max_content_bytes: usize,
    /// How long a message waits where its sender says nothing.
    pub default_ttl: Duration,
    /// How long a sender may let it wait at most.
    pub max_ttl: Duration,
    /// Requests and frames a second of one device at one node, over a long time.
    pub requests_per_second: u32,
    /// The same at once.
    pub requests_burst: u32,
    /// How long a message id is remembered.
    pub dedup_window: Duration,
    /// Messages that may wait in a mailbox.
    pub max_mailbox_messages: u32,
    /// Bytes that they may take.
    pub max_mailbox_bytes: u64,
    /// Who may register a device.
    pub registration: RegistrationPolicy,
    /// Whether files are taken.
    pub files_enabled: bool,
    /// Whether frames are carried that are never stored.
    pub ephemeral_frames_enabled: bool,
    /// Whether devices are woken that sleep.
    pub push_enabled: bool,
    /// Bytes a second of one device at one node, each way; 0 bounds nothing.
    pub device_rate: u64,
    /// The same of one connection, with all devices that it carries.
    pub link_rate: u64,
    /// New devices an hour from one address, over a long time; 0 bounds nothing.
    pub registrations_per_hour: u32,
    /// The same at once.
    pub registrations_burst: u32,
    /// Connections and unfinished requests of one address at one node; 0 bounds nothing.
    pub max_connections_per_address: u32,
    /// Messages of one sender that may wait for others, everywhere together; 0 bounds nothing.
    pub max_sender_messages: u32,
    /// What they may take; 0 bounds nothing.
    pub max_sender_bytes: u64,
    /// What files of one sender may take, everywhere together; 0 bounds nothing.
    pub max_sender_file_bytes: u64,
    /// How far the time may be off that a client sends.
    pub max_timestamp_skew: Duration,
    /// What tells that a device on WebSocket has a message.
    pub acknowledgement: Acknowledgement,
    /// Whether some devices have others: see [`Relay::quota`](crate::Relay::quota).
    pub has_quota_overrides: bool,
}

/// Those of a cluster whose operator says nothing.
impl Default for ClientPolicy {
    fn default() -> Self {
        const DAY: Duration = Duration::from_secs(24 * 60 * 60);
        Self {
            max_content_bytes: DEFAULT_MAX_CONTENT_BYTES,
            // The contract's 30 days.
            default_ttl: 30 * DAY,
            max_ttl: 90 * DAY,
            // A phone sends below 10/s, a gateway with 100 devices behind it below 1,000/s: this stops
            // only a client that runs wild.
            requests_per_second: 2_000,
            requests_burst: 10_000,
            dedup_window: Duration::from_secs(60 * 60),
            max_mailbox_messages: 10_000,
            max_mailbox_bytes: 64 * 1024 * 1024,
            registration: RegistrationPolicy::Open,
            files_enabled: true,
            ephemeral_frames_enabled: true,
            push_enabled: true,
            device_rate: 0,
            link_rate: 0,
            // A family, a few friends or a small office; a school's or a proxy's has more.
            registrations_per_hour: 20,
            registrations_burst: 10,
            // Two hundred people behind one address, each with a phone.
            max_connections_per_address: 200,
            max_sender_messages: 5_000,
            max_sender_bytes: 64 * 1024 * 1024,
            // Two of the largest.
            max_sender_file_bytes: 4 * 1024 * 1024 * 1024,
            // Phones without network time are minutes off, seldom more.
            max_timestamp_skew: Duration::from_secs(300),
            acknowledgement: Acknowledgement::Pong,
            has_quota_overrides: false,
        }
    }
}
