//! The settings that operators change while a cluster runs: the one list of them, with how people write their values.

use serde::{Deserialize, Serialize};

use crate::{Size, Subnet};

/// Who may register a device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RegistrationPolicy {
    /// Everybody; the first key of a device id holds it.
    #[default]
    Open,
    /// Everybody who proves the private key by a signature.
    Signed,
    /// Whom an operator has invited: `heliograph devices invite`.
    Invite,
    /// Nobody.
    Closed,
}

/// What tells that a device on WebSocket has a message, unless it says otherwise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Acknowledgement {
    /// The Pong to the Ping after it, or the device's own acknowledgement once it sends one.
    #[default]
    Pong,
    /// The device's own alone. Needed behind a proxy that answers Pings itself.
    Explicit,
}

/// A setting out of its bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{setting}` must be {bounds}")]
pub struct SettingError {
    /// Which, as operators name it.
    pub setting: &'static str,
    /// What it may be.
    pub bounds: &'static str,
}

/// Makes [`Setting`] of its variants, each with its name, and the module below that reads and writes its values.
macro_rules! settings {
    ($($(#[doc = $about:literal])+ $variant:ident($value:ty) = $name:literal in $unit:ident;)+) => {
        /// A setting with its new value. In JSON and in the registry it is the variant's name and the plain value.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum Setting {
            $($(#[doc = $about])+ $variant($value),)+
        }

        impl Setting {
            /// All names, each with what it is.
            pub const ALL: &[(&str, &str)] = &[$(($name, concat!($($about),+))),+];

            /// Its name.
            pub fn name(&self) -> &'static str {
                match self { $(Self::$variant(_) => $name,)+ }
            }

            /// Reads a value as people write it; `None` for a name that is none.
            ///
            /// # Errors
            /// Where it is no such value. Whether it is within its bounds, the cluster knows.
            pub fn parse(name: &str, text: &str) -> Option<Result<Self, SettingError>> {
                Some(match name {
                    $($name => $unit::read(text)
                        .map(Self::$variant)
                        .ok_or(SettingError { setting: $name, bounds: $unit::EXPECTED }),)+
                    _ => return None,
                })
            }

            /// Its value as people write it.
            pub fn text(&self) -> String {
                match self { $(Self::$variant(value) => $unit::write(value.clone()),)+ }
            }
        }
    };
}

settings! {
    /// The content of a message
    MessageBytes(u64) = "message-size" in size;
    /// How long a message waits where its sender says nothing
    TtlDefaultMs(u64) = "ttl-default" in time;
    /// How long a sender may let it wait
    TtlMaxMs(u64) = "ttl-max" in time;
    /// Requests and frames a second of one device at one node, over a long time
    RequestsPerSecond(u32) = "requests-per-second" in number;
    /// The same at once
    RequestsBurst(u32) = "requests-burst" in number;
    /// Who may register: open, signed, invite or closed
    Registration(RegistrationPolicy) = "registration" in admission;
    /// Whether the gateway takes files
    Files(bool) = "files" in switch;
    /// Whether it carries calls: live frames that are never stored
    LiveFrames(bool) = "live-frames" in switch;
    /// Whether it wakes devices that sleep
    Push(bool) = "push" in switch;
    /// Bytes a second of one device at one node, each way
    DeviceRate(u64) = "device-rate" in size_or_none;
    /// Bytes a second of one connection with all devices that it carries, each way
    LinkRate(u64) = "link-rate" in size_or_none;
    /// New devices an hour from one address, over a long time
    RegistrationsPerHour(u32) = "registrations-per-hour" in number_or_none;
    /// The same at once
    RegistrationsBurst(u32) = "registrations-burst" in number;
    /// Connections and unfinished requests of one address at one node
    ConnectionsByAddress(u32) = "connections-by-address" in number_or_none;
    /// Messages that may wait in a mailbox
    MailboxMessages(u32) = "mailbox-messages" in number;
    /// What they may take together
    MailboxBytes(u64) = "mailbox-size" in size;
    /// How much of a mailbox one sender may fill, in hundredths
    SenderShare(u8) = "sender-share" in number;
    /// How much of it all together who registered within the last day
    NewcomersShare(u8) = "newcomers-share" in number;
    /// Messages that may wait for an id that nobody registered
    UnregisteredMessages(u32) = "unregistered-messages" in number;
    /// What they may take together
    UnregisteredBytes(u64) = "unregistered-size" in size;
    /// Messages of one sender that may wait for others, everywhere together
    SenderMessages(u32) = "sender-messages" in number_or_none;
    /// What they may take together
    SenderBytes(u64) = "sender-size" in size_or_none;
    /// What files of one sender may take, everywhere together
    SenderFileBytes(u64) = "sender-files-size" in size_or_none;
    /// How much of all disks those may fill who registered within the last day, in hundredths
    NewcomersRoom(u8) = "newcomers-room" in number;
    /// Networks where many people share an address: it may do a hundred times as much
    SharedNetworks(Vec<Subnet>) = "shared-networks" in networks;
    /// Networks from which nobody registers or connects
    BannedNetworks(Vec<Subnet>) = "banned-networks" in networks;
    /// How far the time may be off that a client sends
    TimestampSkewMs(u64) = "timestamp-skew" in time;
    /// What tells that a device on WebSocket has a message: pong or explicit
    Acknowledgement(Acknowledgement) = "acknowledgement" in acknowledgement;
    /// STUN servers, by which calls find their way
    StunUrls(Vec<String>) = "stun-urls" in urls;
    /// TURN servers, which carry calls where there is none
    TurnUrls(Vec<String>) = "turn-urls" in urls;
    /// Time for which REST still returns a message that only an early WebSocket Pong confirmed
    PongRetentionMs(u64) = "pong-retention" in time;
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

/// 0 bounds nothing.
const NONE: &str = "none";

mod size_or_none {
    use super::{NONE, size};

    pub(super) const EXPECTED: &str = "a size such as 64KiB or 2MiB, or none";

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

    pub(super) const EXPECTED: &str = "a whole number, or none";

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
    use super::Acknowledgement;

    pub(super) const EXPECTED: &str = "pong or explicit";

    pub(super) fn read(text: &str) -> Option<Acknowledgement> {
        match text {
            "pong" => Some(Acknowledgement::Pong),
            "explicit" => Some(Acknowledgement::Explicit),
            _ => None,
        }
    }

    pub(super) fn write(acknowledgement: Acknowledgement) -> String {
        match acknowledgement {
            Acknowledgement::Pong => "pong",
            Acknowledgement::Explicit => "explicit",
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
        // In days, as people write it: months have no certain length.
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

    pub(super) const EXPECTED: &str = "open, signed, invite or closed";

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
        found.expect("each has its word").0.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_through_text() {
        let network = |text: &str| text.parse::<Subnet>().unwrap();
        let cases = [
            ("message-size", "32KiB", Setting::MessageBytes(32 << 10)),
            ("ttl-default", "1day12h", Setting::TtlDefaultMs(36 * 3_600_000)),
            ("files", "off", Setting::Files(false)),
            ("registration", "invite", Setting::Registration(RegistrationPolicy::Invite)),
            ("device-rate", "none", Setting::DeviceRate(0)),
            ("link-rate", "64KiB", Setting::LinkRate(64 << 10)),
            ("connections-by-address", "none", Setting::ConnectionsByAddress(0)),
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
