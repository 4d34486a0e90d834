//! Cluster-wide limits and permissions for clients.
//!
//! The policy is set when the cluster is bootstrapped. Operators can change parts of it at run
//! time.

use std::time::Duration;

use crate::{
    AckPolicy, RegistrationPolicy,
    settings::{DEFAULT_DEDUP_WINDOW_MS, defaults},
};

/// The limits and permissions that frontends report to clients and enforce.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientPolicy {
    /// Maximum size of a message's content, in bytes.
    pub max_content_bytes: usize,
    /// Time to live (TTL) of a message whose sender does not specify one.
    pub default_ttl: Duration,
    /// Maximum time to live (TTL) that a sender may request.
    pub max_ttl: Duration,
    /// Sustained rate limit for requests and frames, per device and node.
    pub requests_per_second: u32,
    /// Number of requests that a device may send in a burst before `requests_per_second` applies.
    pub requests_burst: u32,
    /// Time for which a message id is remembered to detect duplicates.
    pub dedup_window: Duration,
    /// Maximum number of messages in a mailbox.
    pub max_mailbox_messages: u32,
    /// Maximum total size of the messages in a mailbox, in bytes.
    pub max_mailbox_bytes: u64,
    /// Maximum total size of the files that wait for an unregistered device id, in bytes.
    pub max_unregistered_bytes: u64,
    /// Percentage of a recipient's quota that all new devices together may use.
    pub new_devices_percent: u8,
    /// The policy for registering new devices.
    pub registration: RegistrationPolicy,
    /// Whether clients may upload files.
    pub files_enabled: bool,
    /// Whether the relay forwards ephemeral frames: live data, such as call audio, that is never
    /// stored.
    pub ephemeral_frames_enabled: bool,
    /// Whether offline devices receive push notifications.
    pub push_enabled: bool,
    /// Bandwidth limit per device, node and direction, in bytes per second. 0 means unlimited.
    pub device_rate: u64,
    /// Bandwidth limit per connection and direction, shared by all its devices, in bytes per
    /// second. 0 means unlimited.
    pub link_rate: u64,
    /// Sustained rate limit for new devices per IP address. 0 means unlimited.
    pub registrations_per_hour: u32,
    /// Number of devices that one IP address may register in a burst before
    /// `registrations_per_hour` applies.
    pub registrations_burst: u32,
    /// Maximum number of connections and unfinished requests per IP address and node. 0 means
    /// unlimited.
    pub max_connections_per_address: u32,
    /// Maximum number of pending messages from one sender, across all mailboxes. 0 means unlimited.
    pub max_sender_messages: u32,
    /// Maximum total size of one sender's pending messages, in bytes. 0 means unlimited.
    pub max_sender_bytes: u64,
    /// Maximum total size of one sender's files, in bytes. 0 means unlimited.
    pub max_sender_file_bytes: u64,
    /// Maximum difference between a client's timestamp and the server's clock.
    pub max_timestamp_skew: Duration,
    /// The way in which WebSocket clients acknowledge messages.
    pub acknowledgement: AckPolicy,
    /// Whether any device has a quota override. See [`NodeInfo::quota`](crate::NodeInfo::quota).
    pub has_quota_overrides: bool,
}

/// The policy that applies if the operator configures nothing.
impl Default for ClientPolicy {
    fn default() -> Self {
        Self {
            max_content_bytes: usize::try_from(defaults::MESSAGE_SIZE).unwrap_or(usize::MAX),
            default_ttl: Duration::from_millis(defaults::DEFAULT_TTL),
            max_ttl: Duration::from_millis(defaults::MAX_TTL),
            requests_per_second: defaults::REQUESTS_PER_SECOND,
            requests_burst: defaults::REQUESTS_BURST,
            dedup_window: Duration::from_millis(DEFAULT_DEDUP_WINDOW_MS),
            max_mailbox_messages: defaults::MAILBOX_MESSAGES,
            max_mailbox_bytes: defaults::MAILBOX_SIZE,
            max_unregistered_bytes: defaults::UNREGISTERED_SIZE,
            new_devices_percent: defaults::NEW_DEVICE_SHARE,
            registration: defaults::REGISTRATION,
            files_enabled: defaults::FILES,
            ephemeral_frames_enabled: defaults::EPHEMERAL_FRAMES,
            push_enabled: defaults::PUSH,
            device_rate: defaults::DEVICE_BANDWIDTH,
            link_rate: defaults::CONNECTION_BANDWIDTH,
            registrations_per_hour: defaults::REGISTRATIONS_PER_HOUR,
            registrations_burst: defaults::REGISTRATIONS_BURST,
            max_connections_per_address: defaults::CONNECTIONS_PER_ADDRESS,
            max_sender_messages: defaults::SENDER_MESSAGES,
            max_sender_bytes: defaults::SENDER_SIZE,
            max_sender_file_bytes: defaults::SENDER_FILES_SIZE,
            max_timestamp_skew: Duration::from_millis(defaults::TIMESTAMP_SKEW),
            acknowledgement: defaults::ACKNOWLEDGEMENT,
            has_quota_overrides: false,
        }
    }
}
