//! The address that a node hands to people, in invitations and in the settings of gateways.
//!
//! The admin API cannot take that address from the request, because operators use another port and
//! often an SSH tunnel.

use std::net::{IpAddr, Ipv4Addr};

use super::certificate_hosts;
use crate::config::{ClientTls, Config, with_brackets};

/// Returns the base URL for clients: `client.public-url`, or else the URL of the client listener.
pub(crate) fn client_url(config: &Config) -> String {
    if let Some(url) = &config.client.public_url {
        return url.trim_end_matches('/').to_owned();
    }
    let host = listener_host(config);
    match (config.client.tls, config.client.listen.port()) {
        (ClientTls::Required, 443) => format!("https://{host}"),
        (ClientTls::Required, port) => format!("https://{host}:{port}"),
        (ClientTls::Off, port) => format!("http://{host}:{port}"),
    }
}

/// Returns the host of the client listener. An IPv6 address has brackets.
pub(super) fn listener_host(config: &Config) -> String {
    let certified = match config.client.tls {
        ClientTls::Required => choose_host(certificate_hosts(config), config.own_host()),
        ClientTls::Off => None,
    };
    let host = certified.unwrap_or_else(|| match config.client.listen.ip() {
        ip if ip.is_unspecified() => Ipv4Addr::LOCALHOST.to_string(),
        ip => ip.to_string(),
    });
    with_brackets(&host)
}

/// Chooses among the hosts of a certificate. The best is a DNS name other than the node's own,
/// because it is probably shared by all nodes and keeps working when this node fails.
fn choose_host(certified: Vec<String>, own: Option<String>) -> Option<String> {
    let usable = certified.into_iter().filter(|host| !host.starts_with('*'));
    usable.min_by_key(|host| (host.parse::<IpAddr>().is_ok(), Some(host) == own.as_ref())).or(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_name_is_preferred_to_own_name_and_ip_address() {
        for (certified, expected) in [
            ("relay-1.example.org relay.example.org", "relay.example.org"),
            ("a.example.org b.example.org", "a.example.org"),
            ("10.0.0.1 relay-1.example.org", "relay-1.example.org"),
            ("10.0.0.1", "10.0.0.1"),
            ("*.example.org", "relay-1.example.org"),
        ] {
            let hosts = certified.split(' ').map(str::to_owned).collect();
            let host = choose_host(hosts, Some("relay-1.example.org".to_owned()));
            assert_eq!(host.as_deref(), Some(expected), "{certified}");
        }
    }
}
