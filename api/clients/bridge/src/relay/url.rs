//! Parsing and validation of relay URLs.

use std::{fmt, net::IpAddr, str::FromStr};

use tokio_tungstenite::tungstenite::http::Uri;

/// Default path of a relay's MQTT-over-WebSocket endpoint.
const DEFAULT_PATH: &str = "/mqtt";

/// A relay URL, such as `wss://relay.example.org`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RelayUrl {
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) is_tls: bool,
    path: String,
}

/// The error returned when a string is not a valid relay URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected a URL such as wss://relay.example.org, or ws://10.0.0.2:8080 on a private network"
)]
pub(crate) struct InvalidRelayUrl;

impl FromStr for RelayUrl {
    type Err = InvalidRelayUrl;

    fn from_str(text: &str) -> Result<Self, InvalidRelayUrl> {
        let url: Uri = text.trim().parse().map_err(|_| InvalidRelayUrl)?;
        // Accept HTTP schemes too, because users copy the URL from their browser.
        let is_tls = match url.scheme_str() {
            Some("wss" | "https") => true,
            Some("ws" | "http") => false,
            _ => return Err(InvalidRelayUrl),
        };
        let host = url.host().filter(|host| !host.is_empty()).ok_or(InvalidRelayUrl)?.to_owned();
        if url.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            return Err(InvalidRelayUrl);
        }
        let port = url.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let path = if url.path() == "/" { DEFAULT_PATH } else { url.path() }.to_owned();
        Ok(Self { host, port, is_tls, path })
    }
}

impl RelayUrl {
    /// Returns the host without the brackets that surround an IPv6 address.
    pub(super) fn bare_host(&self) -> &str {
        self.host.trim_start_matches('[').trim_end_matches(']')
    }
}

impl fmt::Display for RelayUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port, is_tls, path } = self;
        let scheme = if *is_tls { "wss" } else { "ws" };
        match (is_tls, port) {
            (true, 443) | (false, 80) => write!(f, "{scheme}://{host}{path}"),
            _ => write!(f, "{scheme}://{host}:{port}{path}"),
        }
    }
}

/// Returns `true` if a password may be sent to `address` without TLS. This covers loopback,
/// private, link-local and carrier-grade NAT addresses, which VPNs also use.
pub(super) fn is_private(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(v4) => {
            let [first, second, ..] = v4.octets();
            let is_shared = first == 100 && (64..128).contains(&second);
            v4.is_loopback() || v4.is_private() || v4.is_link_local() || is_shared
        }
        IpAddr::V6(v6) => v6.is_loopback() || v6.is_unique_local() || v6.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relay_urls_are_parsed_and_normalized() {
        for (text, expected) in [
            ("wss://relay.example.org", "wss://relay.example.org/mqtt"),
            ("https://relay.example.org/", "wss://relay.example.org/mqtt"),
            ("wss://relay.example.org:8443/radios", "wss://relay.example.org:8443/radios"),
            ("ws://10.0.0.2:8080", "ws://10.0.0.2:8080/mqtt"),
            ("ws://[::1]:8080", "ws://[::1]:8080/mqtt"),
        ] {
            let address: RelayUrl = text.parse().unwrap();
            assert_eq!(address.to_string(), expected);
            assert_eq!(expected.parse(), Ok(address));
        }
        for invalid in
            ["", "relay.example.org", "mqtt://a", "wss://", "wss://a b", "wss://me:secret@a"]
        {
            assert_eq!(invalid.parse::<RelayUrl>(), Err(InvalidRelayUrl), "{invalid}");
        }
        assert_eq!("ws://[::1]".parse::<RelayUrl>().unwrap().bare_host(), "::1");
    }

    #[test]
    fn private_and_public_addresses_are_distinguished() {
        let is_private_ip = |text: &str| is_private(text.parse().unwrap());
        for private in [
            "127.0.0.1",
            "10.1.2.3",
            "192.168.1.1",
            "100.64.0.1",
            "::1",
            "fd00::1",
            "::ffff:10.0.0.1",
        ] {
            assert!(is_private_ip(private), "{private}");
        }
        for public in ["1.1.1.1", "100.128.0.1", "2001:db8::1", "::ffff:1.1.1.1"] {
            assert!(!is_private_ip(public), "{public}");
        }
    }
}
