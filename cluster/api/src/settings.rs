//! Settings that operators can change at run time, with the text format of their values.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Size, Subnet};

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
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{setting}` must be {bounds}")]
pub struct SettingError {
    /// The setting's name, as operators write it.
    pub setting: &'static str,
    /// A description of the allowed values.
    pub bounds: &'static str,
}

/// Defines [`Setting`] from a list of variants, each with its name and the module that parses and
/// formats its value.
macro_rules! settings {
    ($(
        $(#[doc = $about:literal])+
        $(#[serde(rename = $stored:literal)])?
        $variant:ident($value:ty) = $name:literal in $unit:ident;
    )+) => {
        /// A setting and its value. JSON and the metadata group store the raw value under the
        /// variant's serialized name, which must never change.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum Setting {
            $($(#[doc = $about])+ $(#[serde(rename = $stored)])? $variant($value),)+
        }

        impl Setting {
            /// The name and description of every runtime setting, as `(name, description)` pairs.
            pub const ALL: &[(&str, &str)] = &[$(($name, concat!($($about),+))),+];

            /// Returns the setting's name, as operators write it.
            pub fn name(&self) -> &'static str {
                match self { $(Self::$variant(_) => $name,)+ }
            }

            /// Parses a value for the setting `name`. Returns `None` if the name is unknown.
            ///
            /// Also accepts the deprecated names in [`Setting::RENAMED`].
            ///
            /// # Errors
            /// Returns [`SettingError`] if the text is malformed. The cluster checks the value's
            /// range later.
            pub fn parse(name: &str, text: &str) -> Option<Result<Self, SettingError>> {
                Some(match Self::replacement_for(name).unwrap_or(name) {
                    $($name => $unit::read(text)
                        .map(Self::$variant)
                        .ok_or(SettingError { setting: $name, bounds: $unit::EXPECTED }),)+
                    _ => return None,
                })
            }

            /// Formats the value in the syntax that [`Setting::parse`] accepts.
            pub fn text(&self) -> String {
                match self { $(Self::$variant(value) => $unit::write(value.clone()),)+ }
            }
        }
    };
}

settings! {
    /// Maximum size of a message's content
    MessageBytes(u64) = "message-size" in size;
    /// Time to live of a message whose sender does not specify one
    #[serde(rename = "ttl-default-ms")]
    DefaultTtlMs(u64) = "default-ttl" in time;
    /// Maximum time to live that a sender may request
    #[serde(rename = "ttl-max-ms")]
    MaxTtlMs(u64) = "max-ttl" in time;
    /// Sustained rate limit for requests and frames, per device and node
    RequestsPerSecond(u32) = "requests-per-second" in number;
    /// Number of requests that a device may send in a burst before the rate limit applies
    RequestsBurst(u32) = "requests-burst" in number;
    /// Registration policy for new devices: open, signed, invite or closed
    Registration(RegistrationPolicy) = "registration" in admission;
    /// Allow file uploads
    Files(bool) = "files" in switch;
    /// Forward audio and video call frames, which are never stored
    #[serde(rename = "live-frames")]
    EphemeralFrames(bool) = "ephemeral-frames" in switch;
    /// Send push notifications to offline devices
    Push(bool) = "push" in switch;
    /// Bandwidth limit per device, node and direction, in bytes per second
    #[serde(rename = "device-rate")]
    DeviceBandwidth(u64) = "device-bandwidth" in size_or_none;
    /// Bandwidth limit per connection and direction, in bytes per second
    #[serde(rename = "link-rate")]
    ConnectionBandwidth(u64) = "connection-bandwidth" in size_or_none;
    /// Sustained rate limit for new devices per IP address, per hour
    RegistrationsPerHour(u32) = "registrations-per-hour" in number_or_none;
    /// Number of devices that an IP address may register in a burst before the rate limit applies
    RegistrationsBurst(u32) = "registrations-burst" in number;
    /// Maximum connections and unfinished requests per IP address and node
    #[serde(rename = "connections-by-address")]
    ConnectionsPerAddress(u32) = "connections-per-address" in number_or_none;
    /// Maximum number of messages in a mailbox
    MailboxMessages(u32) = "mailbox-messages" in number;
    /// Maximum total size of the messages in a mailbox
    MailboxBytes(u64) = "mailbox-size" in size;
    /// Percentage of a mailbox's capacity that one sender may fill
    SenderShare(u8) = "sender-share" in number;
    /// Percentage of a mailbox's capacity that all senders under a day old may fill together
    #[serde(rename = "newcomers-share")]
    NewDeviceShare(u8) = "new-device-share" in number;
    /// Maximum number of pending messages for an unregistered device id
    UnregisteredMessages(u32) = "unregistered-messages" in number;
    /// Maximum total size of the pending messages for an unregistered device id
    UnregisteredBytes(u64) = "unregistered-size" in size;
    /// Maximum number of pending messages from one sender, across all mailboxes
    SenderMessages(u32) = "sender-messages" in number_or_none;
    /// Maximum total size of one sender's pending messages
    SenderBytes(u64) = "sender-size" in size_or_none;
    /// Maximum total size of one sender's files
    SenderFileBytes(u64) = "sender-files-size" in size_or_none;
    /// Percentage of disk space that all devices under a day old may fill together
    #[serde(rename = "newcomers-room")]
    NewDeviceDiskShare(u8) = "new-device-disk-share" in number;
    /// Networks in which many users share an IP address, which gets 100 times the usual limits
    SharedNetworks(Vec<Subnet>) = "shared-networks" in networks;
    /// Networks from which clients cannot register or connect
    BannedNetworks(Vec<Subnet>) = "banned-networks" in networks;
    /// Maximum difference between a client's timestamp and the server's clock
    TimestampSkewMs(u64) = "timestamp-skew" in time;
    /// How WebSocket clients acknowledge messages: pong (by the reply to a Ping) or explicit
    Acknowledgement(AckPolicy) = "acknowledgement" in acknowledgement;
    /// STUN servers that calls use for NAT traversal
    StunUrls(Vec<String>) = "stun-urls" in urls;
    /// TURN servers that relay calls if no direct connection is possible
    TurnUrls(Vec<String>) = "turn-urls" in urls;
    /// Time for which REST still returns a message that only an automatic WebSocket Pong confirmed
    PongRetentionMs(u64) = "pong-retention" in time;
}

impl Setting {
    /// Settings that were renamed after release 0.2, as `(deprecated, current)`.
    pub const RENAMED: &[(&str, &str)] = &[
        ("connections-by-address", "connections-per-address"),
        ("device-rate", "device-bandwidth"),
        ("link-rate", "connection-bandwidth"),
        ("live-frames", "ephemeral-frames"),
        ("newcomers-room", "new-device-disk-share"),
        ("newcomers-share", "new-device-share"),
        ("ttl-default", "default-ttl"),
        ("ttl-max", "max-ttl"),
    ];

    /// Returns the current name of a setting if `name` is deprecated.
    pub fn replacement_for(name: &str) -> Option<&'static str> {
        Self::RENAMED.iter().find(|(old, _)| *old == name).map(|(_, new)| *new)
    }
}

mod size {
    use super::Size;

    pub(super) const EXPECTED: &str = "a size such as 64KiB or 2MiB";

    pub(super) fn read(text: &str) -> Option<u64> {
        text.parse::<Size>().ok().map(Size::bytes)
    }

    pub(super) fn write(bytes: u64) -> String {
        Size(bytes).to_string()
    }
}

/// The text for an empty list, or for a limit of 0, which means unlimited.
const NONE: &str = "none";

mod size_or_none {
    use super::{NONE, size};

    pub(super) const EXPECTED: &str = "a size such as 64KiB or 2MiB, or `none` for no limit";

    pub(super) fn read(text: &str) -> Option<u64> {
        if text == NONE { Some(0) } else { size::read(text) }
    }

    pub(super) fn write(bytes: u64) -> String {
        if bytes == 0 { NONE.to_owned() } else { size::write(bytes) }
    }
}

mod number {
    pub(super) const EXPECTED: &str = "a whole number";

    pub(super) fn read<T: std::str::FromStr>(text: &str) -> Option<T> {
        text.parse().ok()
    }

    pub(super) fn write(number: impl ToString) -> String {
        number.to_string()
    }
}

mod number_or_none {
    use super::{NONE, number};

    pub(super) const EXPECTED: &str = "a whole number, or `none` for no limit";

    pub(super) fn read(text: &str) -> Option<u32> {
        if text == NONE { Some(0) } else { number::read(text) }
    }

    pub(super) fn write(number: u32) -> String {
        if number == 0 { NONE.to_owned() } else { number::write(number) }
    }
}

mod networks {
    use super::{NONE, Subnet};

    pub(super) const EXPECTED: &str = "networks such as 203.0.113.0/24,2001:db8::/32, or none";

    pub(super) fn read(text: &str) -> Option<Vec<Subnet>> {
        match text {
            NONE => Some(Vec::new()),
            text => text.split(',').map(|network| network.trim().parse().ok()).collect(),
        }
    }

    pub(super) fn write(networks: Vec<Subnet>) -> String {
        let texts: Vec<_> = networks.iter().map(Subnet::to_string).collect();
        if texts.is_empty() { NONE.to_owned() } else { texts.join(",") }
    }
}

mod urls {
    use super::NONE;

    pub(super) const EXPECTED: &str = "addresses such as stun:a.example:3478, or none";

    pub(super) fn read(text: &str) -> Option<Vec<String>> {
        let urls = text.split(',').filter(|_| text != NONE);
        Some(urls.map(|url| url.trim().to_owned()).collect())
    }

    pub(super) fn write(urls: Vec<String>) -> String {
        if urls.is_empty() { NONE.to_owned() } else { urls.join(",") }
    }
}

mod acknowledgement {
    use super::AckPolicy;

    pub(super) const EXPECTED: &str = "pong or explicit";

    pub(super) fn read(text: &str) -> Option<AckPolicy> {
        match text {
            "pong" => Some(AckPolicy::Pong),
            "explicit" => Some(AckPolicy::Explicit),
            _ => None,
        }
    }

    pub(super) fn write(acknowledgement: AckPolicy) -> String {
        match acknowledgement {
            AckPolicy::Pong => "pong",
            AckPolicy::Explicit => "explicit",
        }
        .to_owned()
    }
}

mod time {
    use std::time::Duration;

    pub(super) const EXPECTED: &str = "a time such as 90s, 12h or 30days";
    const DAY_MS: u64 = 24 * 60 * 60 * 1000;

    pub(super) fn read(text: &str) -> Option<u64> {
        u64::try_from(humantime::parse_duration(text).ok()?.as_millis()).ok()
    }

    pub(super) fn write(ms: u64) -> String {
        // Use days as the largest unit, because months vary in length.
        match ms / DAY_MS {
            days @ 2.. if ms.is_multiple_of(DAY_MS) => format!("{days}days"),
            _ => humantime::format_duration(Duration::from_millis(ms)).to_string().replace(' ', ""),
        }
    }
}

mod switch {
    pub(super) const EXPECTED: &str = "on or off";

    pub(super) fn read(text: &str) -> Option<bool> {
        match text {
            "on" => Some(true),
            "off" => Some(false),
            _ => None,
        }
    }

    pub(super) fn write(is_on: bool) -> String {
        if is_on { "on" } else { "off" }.to_owned()
    }
}

mod admission {
    use super::RegistrationPolicy;

    pub(super) const EXPECTED: &str = "one of open, signed, invite or closed";

    const NAMES: [(&str, RegistrationPolicy); 4] = [
        ("open", RegistrationPolicy::Open),
        ("signed", RegistrationPolicy::Signed),
        ("invite", RegistrationPolicy::Invite),
        ("closed", RegistrationPolicy::Closed),
    ];

    pub(super) fn read(text: &str) -> Option<RegistrationPolicy> {
        NAMES.iter().find(|(name, _)| *name == text).map(|(_, admission)| *admission)
    }

    pub(super) fn write(admission: RegistrationPolicy) -> String {
        let found = NAMES.iter().find(|(_, candidate)| *candidate == admission);
        found.expect("NAMES lists every registration policy").0.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::de::IgnoredAny;

    use super::*;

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
            assert_eq!(Setting::parse(name, text), Some(Ok(setting)));
        }
        assert_eq!(Setting::parse("colour", "red"), None);
    }

    #[test]
    fn renamed_settings_keep_deprecated_and_serialized_names() {
        for (old, new) in Setting::RENAMED {
            let mut parsed = ["7", "7KiB", "7s", "on"].into_iter().filter_map(|text| {
                let setting = Setting::parse(old, text).unwrap();
                assert_eq!(Some(&setting), Setting::parse(new, text).as_ref());
                setting.ok()
            });
            let setting = parsed.next().unwrap();
            assert_eq!(setting.name(), *new);
            let bytes = rmp_serde::to_vec(&setting).unwrap();
            let map: BTreeMap<String, IgnoredAny> = rmp_serde::from_slice(&bytes).unwrap();
            let serialized_name = map.keys().next().unwrap();
            assert_eq!(serialized_name.trim_end_matches("-ms"), *old);
        }
    }

    #[test]
    fn parse_error_describes_expected_format() {
        let error_message =
            |name, text| Setting::parse(name, text).unwrap().unwrap_err().to_string();
        assert_eq!(error_message("files", "maybe"), "`files` must be on or off");
        assert_eq!(
            error_message("message-size", "32"),
            "`message-size` must be a size such as 64KiB or 2MiB"
        );
        assert_eq!(error_message("sender-share", "256"), "`sender-share` must be a whole number");
    }
}
