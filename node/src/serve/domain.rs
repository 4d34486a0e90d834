//! The name under which clients reach a single server.

use std::{net::IpAddr, str::FromStr};

use crate::config::{is_host, with_brackets, without_brackets};

/// Name suffixes that are reserved for local use (RFC 6761, 6762 and 8375, and ICANN's
/// `.internal`). No public CA issues certificates for them.
const PRIVATE_SUFFIXES: [&str; 5] = [".localhost", ".local", ".test", ".home.arpa", ".internal"];

/// The value of `serve --domain`: a DNS name in lower case, or an IP address.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub(crate) struct Domain(String);

/// Error returned when the value of `--domain` is not a host name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected a name such as relay.example.org or localhost, without https://, port or wildcard"
)]
pub(crate) struct ParseDomainError;

impl Domain {
    /// Returns the name or address.
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns `true` if the server can order a certificate for this name from a public CA.
    pub(crate) fn is_public(&self) -> bool {
        let is_reserved = PRIVATE_SUFFIXES.iter().any(|suffix| self.0.ends_with(suffix));
        self.0.contains('.') && !is_reserved && self.ip().is_none()
    }

    /// Returns `true` if the name always refers to the client's own machine.
    pub(crate) fn is_localhost(&self) -> bool {
        self.0 == "localhost" || self.0.ends_with(".localhost")
    }

    /// Returns the IP address, if the value is one.
    pub(crate) fn ip(&self) -> Option<IpAddr> {
        self.0.parse().ok()
    }

    /// Returns the HTTPS URL of a port on this host.
    pub(crate) fn url(&self, port: u16) -> String {
        let host = with_brackets(&self.0);
        if port == 443 { format!("https://{host}") } else { format!("https://{host}:{port}") }
    }
}

impl FromStr for Domain {
    type Err = ParseDomainError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let name = without_brackets(text.strip_suffix('.').unwrap_or(text)).to_ascii_lowercase();
        // Use the canonical spelling of an address, as it is read back from a certificate.
        let name = name.parse::<IpAddr>().map_or(name, |address| address.to_string());
        if is_host(&name) { Ok(Self(name)) } else { Err(ParseDomainError) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn domain(text: &str) -> Domain {
        text.parse().unwrap()
    }

    #[test]
    fn parsing_normalizes_names_and_rejects_urls() {
        assert_eq!(domain("Relay.Example.org.").url(443), "https://relay.example.org");
        assert_eq!(domain("0:0::1").url(8443), "https://[::1]:8443");
        for text in ["", "https://a.org", "a.org:443", "*.a.org", "a.org/", "a\".org", "ä.org"] {
            assert_eq!(text.parse::<Domain>(), Err(ParseDomainError), "{text}");
        }
    }

    #[test]
    fn only_names_in_the_public_dns_are_public() {
        assert!(domain("relay.example.org").is_public() && domain("local.org").is_public());
        for text in ["localhost", "pi", "pi.local", "a.home.arpa", "a.internal", "10.0.0.1", "::1"]
        {
            assert!(!domain(text).is_public(), "{text}");
        }
    }
}
