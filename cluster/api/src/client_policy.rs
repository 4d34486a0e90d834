//! Cluster-wide limits and permissions for clients.
//!
//! The policy is set when the cluster is bootstrapped. Operators can change parts of it at run
//! time.

use std::time::Duration;

use crate::{AckPolicy, RegistrationPolicy, model::DEFAULT_MAX_CONTENT_BYTES};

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
        const DAY: Duration = Duration::from_secs(24 * 60 * 60);
        Self {
            max_content_bytes: DEFAULT_MAX_CONTENT_BYTES,
            // The specification of the MOSA client protocol prescribes a default time to live of 30
            // days.
            default_ttl: 30 * DAY,
            max_ttl: 90 * DAY,
            // A phone sends fewer than 10 requests per second, and a gateway for 100 devices sends
            // fewer than 1,000. The default rate limit is higher than both, so it only stops
            // clients that misbehave.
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
            // The default registration rate limit is enough for a family or a small office. The
            // shared IP address of a school or proxy needs a higher limit.
            registrations_per_hour: 20,
            registrations_burst: 10,
            // The default connection limit allows 200 people with one phone each to share an IP
            // address.
            max_connections_per_address: 200,
            max_sender_messages: 5_000,
            max_sender_bytes: 64 * 1024 * 1024,
            // The default file quota of a sender is enough for two files of the maximum size.
            max_sender_file_bytes: 4 * 1024 * 1024 * 1024,
            // The clock of a phone without network time is rarely off by more than a few minutes.
            max_timestamp_skew: Duration::from_secs(300),
            acknowledgement: AckPolicy::Pong,
            has_quota_overrides: false,
        }
    }
}
