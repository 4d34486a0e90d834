//! The definitions of the cluster settings, which operators can change at run time.
//!
//! Each setting is defined once, in the table in this file. The configuration file, environment
//! variables, `cluster set`, the admin API, the console and the reference page derive from it.

mod allowed;

use std::mem;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::{
    PartialSchema, ToSchema,
    openapi::{RefOr, Schema},
};

pub use self::allowed::{Allowed, Unit};
use self::allowed::{
    DAY,
    Unit::{Bytes, Count, Milliseconds, Percent},
};
use crate::{Subnet, model::MAX_CONTENT_BYTES};

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;
const GIB: u64 = 1024 * MIB;
const SECOND: u64 = 1000;
/// The longest time for which a cluster can keep a message, in milliseconds: one leap year.
pub const MAX_TTL_MS: u64 = 366 * DAY;
/// The default time for which a message id is remembered, in milliseconds. Clients retry well
/// within an hour. The window is not a [`Setting`], because it is fixed when a cluster is formed.
pub const DEFAULT_DEDUP_WINDOW_MS: u64 = 60 * 60 * SECOND;

/// The policy for registering new devices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum RegistrationPolicy {
    /// Any client may register. A device id belongs to the first public key that claims it.
    #[default]
    Open,
    /// Any client that signs the request with its private key may register.
    Signed,
    /// Only clients invited with `heliograph devices invite` may register.
    Invite,
    /// Registration is disabled.
    Closed,
}

/// The default way in which WebSocket clients acknowledge messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AckPolicy {
    /// The server sends a WebSocket Ping after a message, and the client's Pong acknowledges that
    /// message. This applies only until the client starts to send explicit acknowledgements.
    #[default]
    Pong,
    /// A message is acknowledged only when the client sends an explicit acknowledgement. This mode
    /// is required behind a proxy that responds to WebSocket Pings itself.
    Explicit,
}

/// A setting's value is malformed or out of range.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid value `{value}`: `{setting}` must be {allowed}")]
pub struct SettingError {
    /// The setting's name, as operators write it.
    pub setting: &'static str,
    /// The rejected value.
    pub value: String,
    /// A description of the allowed values.
    pub allowed: String,
}

/// Defines [`Setting`], [`defaults`] and [`DEFINITIONS`] from one table.
macro_rules! settings {
    ($(
        $(#[doc = $doc:literal])+
        $variant:ident($type:ty) {
            key: $key:literal,
            default: $constant:ident = $default:expr,
            allowed: $allowed:expr,
        }
    )+) => {
        /// A setting and its value. The admin API and the metadata group store the raw value under
        /// the variant's serialized name, which must never change.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum Setting {
            $($(#[doc = $doc])+ $variant($type),)+
        }

        /// The default of each setting, as a raw value.
        pub mod defaults {
            use super::*;
            $($(#[doc = $doc])+ pub const $constant: $type = $default;)+
        }

        /// The definitions of all settings.
        pub static DEFINITIONS: &[Definition] = &[$(Definition {
            key: $key,
            default: Setting::$variant(defaults::$constant),
            allowed: $allowed,
            doc: &[$($doc),+],
        }),+];
    };
}

// Defaults and ranges are part of the replicated format. The metadata omits some values that equal
// their default, and every replica checks the range when it applies a change. Changing either one
// therefore needs a `Feature`.
settings! {
    /// Maximum size of a message's content
    ///
    /// The WebSocket frame that delivers a message is about 1.4 times as large as the content. Many
    /// clients accept frames only up to 1 MiB, and the default limit keeps frames below that size.
    MessageBytes(u64) {
        key: "limits.message-size",
        default: MESSAGE_SIZE = 720 * KIB,
        allowed: Allowed::range(Bytes, KIB, MAX_CONTENT_BYTES as u64),
    }
    /// Time to live of a message whose sender does not specify one
    ///
    /// It must not exceed `max-ttl`.
    DefaultTtlMs(u64) {
        key: "limits.default-ttl",
        // The MOSA specification prescribes this default.
        default: DEFAULT_TTL = 30 * DAY,
        allowed: Allowed::range(Milliseconds, SECOND, MAX_TTL_MS),
    }
    /// Maximum time to live that a sender may request
    MaxTtlMs(u64) {
        key: "limits.max-ttl",
        default: MAX_TTL = 90 * DAY,
        allowed: Allowed::range(Milliseconds, 60 * SECOND, MAX_TTL_MS),
    }
    /// Sustained rate limit for requests and frames, per device and node
    RequestsPerSecond(u32) {
        key: "limits.requests-per-second",
        // A phone sends fewer than 10 requests per second, and a gateway for 100 devices fewer
        // than 1,000. The default only stops clients that misbehave.
        default: REQUESTS_PER_SECOND = 2_000,
        allowed: Allowed::range(Count, 1, 1_000_000),
    }
    /// Number of requests that a device may send in a burst before the rate limit applies
    RequestsBurst(u32) {
        key: "limits.requests-burst",
        default: REQUESTS_BURST = 10_000,
        allowed: Allowed::range(Count, 1, 1_000_000),
    }
    /// Registration policy for new devices
    ///
    /// With `open`, any client may register an unused device id with its public key. With `signed`,
    /// the client must also prove that it has the private key. `invite` requires an invitation from
    /// `heliograph devices invite`. With `closed`, only an operator can add devices, with
    /// `heliograph devices import`.
    Registration(RegistrationPolicy) {
        key: "client.registration",
        default: REGISTRATION = RegistrationPolicy::Open,
        allowed: Allowed::OneOf(&["open", "signed", "invite", "closed"]),
    }
    /// Allow file uploads
    Files(bool) {
        key: "limits.files",
        default: FILES = true,
        allowed: Allowed::Switch,
    }
    /// Forward audio and video call frames, which are never stored
    EphemeralFrames(bool) {
        key: "limits.ephemeral-frames",
        default: EPHEMERAL_FRAMES = true,
        allowed: Allowed::Switch,
    }
    /// Send push notifications to offline devices
    Push(bool) {
        key: "push.enabled",
        default: PUSH = true,
        allowed: Allowed::Switch,
    }
    /// Bandwidth limit per device, node and direction, in bytes per second
    DeviceBandwidth(u64) {
        key: "limits.device-bandwidth",
        default: DEVICE_BANDWIDTH = 0,
        allowed: Allowed::range_or_unlimited(Bytes, KIB, u64::MAX),
    }
    /// Bandwidth limit per connection and direction, in bytes per second
    ConnectionBandwidth(u64) {
        key: "limits.connection-bandwidth",
        default: CONNECTION_BANDWIDTH = 0,
        allowed: Allowed::range_or_unlimited(Bytes, KIB, u64::MAX),
    }
    /// Sustained rate limit for new devices per IP address, per hour
    ///
    /// This limit treats all addresses in an IPv6 /48 network as one address. It does not apply to
    /// devices that register with an invitation.
    RegistrationsPerHour(u32) {
        key: "limits.registrations-per-hour",
        // The default is enough for a family or a small office.
        default: REGISTRATIONS_PER_HOUR = 20,
        allowed: Allowed::range_or_unlimited(Count, 1, 1_000_000),
    }
    /// Number of devices that an IP address may register in a burst before the rate limit applies
    RegistrationsBurst(u32) {
        key: "limits.registrations-burst",
        default: REGISTRATIONS_BURST = 10,
        allowed: Allowed::range(Count, 1, 1_000_000),
    }
    /// Maximum connections and unfinished requests per IP address and node
    ///
    /// For connections through a trusted proxy, the node counts by the client address that the
    /// proxy reports. If the proxy reports no address, all its clients share one connection limit.
    ConnectionsPerAddress(u32) {
        key: "limits.connections-per-address",
        // The default allows 200 people with one phone each to share an address.
        default: CONNECTIONS_PER_ADDRESS = 200,
        allowed: Allowed::range_or_unlimited(Count, 1, 1_000_000),
    }
    /// Maximum number of messages in a mailbox
    MailboxMessages(u32) {
        key: "limits.mailbox-messages",
        // The default covers a month offline at 1 message every 4 minutes.
        default: MAILBOX_MESSAGES = 10_000,
        allowed: Allowed::range(Count, 100, 100_000),
    }
    /// Maximum total size of the messages in a mailbox
    MailboxBytes(u64) {
        key: "limits.mailbox-size",
        // The default holds about 1,000 messages of the largest size that is stored in a row.
        default: MAILBOX_SIZE = 64 * MIB,
        allowed: Allowed::range(Bytes, MIB, GIB),
    }
    /// Percentage of a mailbox's capacity that one sender may fill
    SenderShare(u8) {
        key: "limits.sender-share",
        default: SENDER_SHARE = 25,
        allowed: Allowed::range(Percent, 1, 100),
    }
    /// Percentage of a mailbox that all senders registered in the last 24 hours may fill together
    NewDeviceShare(u8) {
        key: "limits.new-device-share",
        default: NEW_DEVICE_SHARE = 50,
        allowed: Allowed::range(Percent, 1, 100),
    }
    /// Maximum number of pending messages for an unregistered device id
    ///
    /// Such messages are kept for one day.
    UnregisteredMessages(u32) {
        key: "limits.unregistered-messages",
        default: UNREGISTERED_MESSAGES = 32,
        allowed: Allowed::range(Count, 1, 10_000),
    }
    /// Maximum total size of the pending messages for an unregistered device id
    UnregisteredBytes(u64) {
        key: "limits.unregistered-size",
        default: UNREGISTERED_SIZE = MIB,
        allowed: Allowed::range(Bytes, KIB, 64 * MIB),
    }
    /// Maximum number of pending messages from one sender, across all mailboxes
    ///
    /// The shards exchange their usage counts only once per second. A sender can therefore exceed
    /// this quota, or `sender-size`, by what it sends in one second.
    SenderMessages(u32) {
        key: "limits.sender-messages",
        default: SENDER_MESSAGES = 5_000,
        allowed: Allowed::range_or_unlimited(Count, 100, u64::MAX),
    }
    /// Maximum total size of one sender's pending messages
    SenderBytes(u64) {
        key: "limits.sender-size",
        default: SENDER_SIZE = 64 * MIB,
        allowed: Allowed::range_or_unlimited(Bytes, MIB, u64::MAX),
    }
    /// Maximum total size of one sender's files
    SenderFileBytes(u64) {
        key: "limits.sender-files-size",
        // The default is enough for two files of the maximum size.
        default: SENDER_FILES_SIZE = 4 * GIB,
        allowed: Allowed::range_or_unlimited(Bytes, MIB, u64::MAX),
    }
    /// Percentage of disk space that the clients of one IPv4 address or IPv6 /48 network may fill
    ///
    /// Files and large messages may fill half of this space, and those of one device 25%. The rest
    /// is reserved for small messages. Raise the percentage if most clients share one address. 100
    /// turns off this limit, and the limit on message sizes that applies from 80% disk usage.
    NetworkDiskShare(u8) {
        key: "limits.network-disk-share",
        default: NETWORK_DISK_SHARE = 10,
        allowed: Allowed::range(Percent, 1, 100),
    }
    /// Networks in which each IP address may have 100 times the usual connections and registrations
    SharedNetworks(Vec<Subnet>) {
        key: "limits.shared-networks",
        // This list and the next are limited in length, because every request searches them.
        default: SHARED_NETWORKS = Vec::new(),
        allowed: Allowed::Networks(100),
    }
    /// Networks from which clients cannot register or connect
    BannedNetworks(Vec<Subnet>) {
        key: "limits.banned-networks",
        default: BANNED_NETWORKS = Vec::new(),
        allowed: Allowed::Networks(1_000),
    }
    /// Maximum difference between a client's `X-MOSA-Timestamp` and the server's clock
    TimestampSkewMs(u64) {
        key: "client.timestamp-skew",
        // The MOSA specification prescribes this default.
        default: TIMESTAMP_SKEW = 300 * SECOND,
        allowed: Allowed::range(Milliseconds, SECOND, DAY),
    }
    /// How WebSocket clients acknowledge messages
    ///
    /// With `pong`, a client's reply to a WebSocket Ping acknowledges the messages before that
    /// Ping. With `explicit`, the client must acknowledge each message. Use `explicit` if a proxy
    /// replies to Pings itself.
    Acknowledgement(AckPolicy) {
        key: "client.acknowledgement",
        default: ACKNOWLEDGEMENT = AckPolicy::Pong,
        allowed: Allowed::OneOf(&["pong", "explicit"]),
    }
    /// STUN servers that calls use for NAT traversal
    StunUrls(Vec<String>) {
        key: "calls.stun-urls",
        default: STUN_URLS = Vec::new(),
        allowed: Allowed::Urls("stun"),
    }
    /// TURN servers that relay calls if no direct connection is possible
    ///
    /// Every node also needs `calls.turn-secret-file`.
    TurnUrls(Vec<String>) {
        key: "calls.turn-urls",
        default: TURN_URLS = Vec::new(),
        allowed: Allowed::Urls("turn"),
    }
    /// Time for which the server keeps a message that was acknowledged only by a WebSocket Pong
    PongRetentionMs(u64) {
        key: "limits.pong-retention",
        // Most users open the app again within a day.
        default: PONG_RETENTION = DAY,
        allowed: Allowed::range(Milliseconds, SECOND, MAX_TTL_MS),
    }
}

/// The name, default, allowed values and description of a [`Setting`].
#[derive(Debug)]
pub struct Definition {
    /// The key in the configuration file that sets the value for a new cluster.
    pub key: &'static str,
    /// The setting with its default value.
    pub default: Setting,
    /// The allowed values.
    pub allowed: Allowed,
    /// The lines of the doc comment.
    doc: &'static [&'static str],
}

impl Definition {
    /// Returns the definition of the setting with this name.
    pub fn find(name: &str) -> Option<&'static Self> {
        DEFINITIONS.iter().find(|it| it.name() == name)
    }

    /// Returns the name that `cluster set` uses: the last part of the key, ignoring `.enabled`.
    pub fn name(&self) -> &'static str {
        self.key.trim_end_matches(".enabled").rsplit('.').next().unwrap_or(self.key)
    }

    /// Returns the name that the admin API uses.
    pub fn api_name(&self) -> String {
        self.default.to_json().0
    }

    /// Returns the first line of the description, which has no final period.
    pub fn summary(&self) -> &'static str {
        self.doc[0].trim()
    }

    /// Returns the complete description as Markdown.
    pub fn description(&self) -> String {
        let details = self.doc[1..].iter().flat_map(|line| ["\n", line.trim()]);
        [self.summary(), "."].into_iter().chain(details).collect()
    }

    /// Parses a value of this setting. [`Setting::validate`] checks its range.
    ///
    /// # Errors
    /// Returns a [`SettingError`] if the text is malformed.
    pub fn parse(&self, text: &str) -> Result<Setting, SettingError> {
        let json = self.allowed.parse(text).map(|raw| json!({ self.api_name(): raw }));
        let setting = json.and_then(|json| serde_json::from_value(json).ok());
        setting.ok_or_else(|| self.error(text.to_owned()))
    }

    fn error(&self, value: String) -> SettingError {
        SettingError { setting: self.name(), value, allowed: self.allowed.to_string() }
    }
}

impl Setting {
    /// Returns the setting's definition.
    pub fn definition(&self) -> &'static Definition {
        let variant = mem::discriminant(self);
        let found = DEFINITIONS.iter().find(|it| mem::discriminant(&it.default) == variant);
        found.expect("the macro generates a definition for each variant")
    }

    /// Returns the setting's name, as operators write it.
    pub fn name(&self) -> &'static str {
        self.definition().name()
    }

    /// Returns the raw value, as the admin API represents it.
    pub fn raw(&self) -> Value {
        self.to_json().1
    }

    /// Formats the value in the syntax that [`Definition::parse`] accepts.
    pub fn text(&self) -> String {
        self.definition().allowed.format(&self.raw())
    }

    /// Checks that the value is allowed.
    ///
    /// # Errors
    /// Returns a [`SettingError`] if the value is out of range.
    pub fn validate(&self) -> Result<(), SettingError> {
        let definition = self.definition();
        let is_allowed = definition.allowed.contains(&self.raw());
        if is_allowed { Ok(()) } else { Err(definition.error(self.text())) }
    }

    /// Returns the name and the value of the only field in the setting's JSON object.
    fn to_json(&self) -> (String, Value) {
        let Value::Object(object) = json!(self) else { unreachable!("every variant has a value") };
        object.into_iter().next().expect("serde encodes a variant as an object with one field")
    }
}

impl ToSchema for Setting {}

impl PartialSchema for Setting {
    fn schema() -> RefOr<Schema> {
        let variants = DEFINITIONS.iter().map(|definition| {
            let (name, default) = definition.default.to_json();
            let (description, allowed) = (definition.description(), definition.allowed);
            let mut value = allowed.raw_schema();
            value["description"] = format!("{description}\n\nMust be {allowed}.").into();
            value["examples"] = json!([default]);
            json!({
                "type": "object",
                "title": definition.name(),
                "properties": { &name: value },
                "required": [name],
                "additionalProperties": false,
            })
        });
        let schema = json!({
            "description": "One cluster setting and its value. Write sizes in bytes, durations in \
                milliseconds, and `none` as 0 or as an empty list.",
            "oneOf": Vec::from_iter(variants),
        });
        serde_json::from_value(schema).expect("the schema is valid OpenAPI")
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn parse(name: &str, text: &str) -> Option<Result<Setting, SettingError>> {
        Definition::find(name).map(|definition| definition.parse(text))
    }

    #[test]
    fn values_round_trip_through_text() {
        let network = |text: &str| text.parse::<Subnet>().unwrap();
        let cases = [
            ("message-size", "32KiB", Setting::MessageBytes(32 << 10)),
            ("default-ttl", "1day12h", Setting::DefaultTtlMs(36 * 3_600_000)),
            ("files", "off", Setting::Files(false)),
            ("registration", "invite", Setting::Registration(RegistrationPolicy::Invite)),
            ("device-bandwidth", "none", Setting::DeviceBandwidth(0)),
            ("connection-bandwidth", "64KiB", Setting::ConnectionBandwidth(64 << 10)),
            ("connections-per-address", "none", Setting::ConnectionsPerAddress(0)),
            ("sender-share", "25", Setting::SenderShare(25)),
            ("shared-networks", "none", Setting::SharedNetworks(Vec::new())),
            (
                "shared-networks",
                "203.0.113.0/24,2001:db8::/32",
                Setting::SharedNetworks(vec![network("203.0.113.0/24"), network("2001:db8::/32")]),
            ),
        ];
        for (name, text, setting) in cases {
            assert_eq!((setting.name(), setting.text().as_str()), (name, text));
            assert_eq!(parse(name, text), Some(Ok(setting)));
        }
        assert_eq!(parse("colour", "red"), None);
    }

    #[test]
    fn parse_error_describes_expected_format() {
        let error_message = |name, text| parse(name, text).unwrap().unwrap_err().to_string();
        assert_eq!(
            error_message("files", "maybe"),
            "invalid value `maybe`: `files` must be on or off"
        );
        assert_eq!(
            error_message("message-size", "32"),
            "invalid value `32`: `message-size` must be a size in B, KiB, MiB or GiB, \
             from 1KiB to 1MiB"
        );
        assert_eq!(
            error_message("sender-share", "256"),
            "invalid value `256`: `sender-share` must be a percentage, from 1 to 100"
        );
    }

    #[test]
    fn ice_urls_need_scheme_and_host() {
        let is_valid = |url: &str| Setting::StunUrls(vec![url.to_owned()]).validate().is_ok();
        assert!(is_valid("stun:a.example") && is_valid("stuns:[::1]:1"));
        for url in ["", "stun:", "stuns:", "stun://a", "stunt:a", "turn:a"] {
            assert!(!is_valid(url), "{url}");
        }
    }

    #[test]
    fn openapi_schema_has_raw_names_and_ranges() {
        let schema = json!(<Setting as PartialSchema>::schema());
        let variants = schema["oneOf"].as_array().unwrap();
        assert_eq!(variants.len(), DEFINITIONS.len());
        for (variant, definition) in variants.iter().zip(DEFINITIONS) {
            let actual = &variant["properties"][definition.api_name()];
            for (keyword, expected) in definition.allowed.raw_schema().as_object().unwrap() {
                assert_eq!(&actual[keyword], expected, "{}", definition.key);
            }
        }
        assert_eq!(variants[0]["properties"]["message-bytes"]["maximum"], 1 << 20);
    }
}
