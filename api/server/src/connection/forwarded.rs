//! Determines a request's origin and client IP address, using the headers of trusted proxies.

use std::net::IpAddr;

use http::{HeaderMap, HeaderName, header, uri::Authority};

use crate::{Scheme, Subnet};

static FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
static FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// The scheme and host that the client used for its request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// Whether the client connected with TLS.
    pub scheme: Scheme,
    /// The host, including the port if it is not the scheme's default.
    pub host: String,
}

/// Returns the origin of a request that `peer` sent to a listener with the given `scheme`.
///
/// Forwarding headers are used only if `peer` is a trusted proxy. `Forwarded` (RFC 7239) takes
/// precedence over `X-Forwarded-Proto` and `X-Forwarded-Host`. In a list, the first value is used,
/// because it comes from the proxy closest to the client.
pub(crate) fn request_origin(
    headers: &HeaderMap,
    scheme: Scheme,
    peer: Option<IpAddr>,
    trusted: &[Subnet],
) -> Origin {
    let first = |name: &HeaderName| {
        let value = headers.get(name)?.to_str().ok()?;
        value.split(',').next().map(str::trim)
    };
    let is_trusted = peer.is_some_and(|peer| Subnet::any_contains(trusted, peer));
    let (mut forwarded_scheme, mut forwarded_host) = (None, None);
    if is_trusted {
        let forwarded = first(&header::FORWARDED).unwrap_or_default();
        forwarded_scheme = parameter(forwarded, "proto").or_else(|| first(&FORWARDED_PROTO));
        forwarded_host = parameter(forwarded, "host").or_else(|| first(&FORWARDED_HOST));
    }
    let scheme = match forwarded_scheme {
        Some(proto) if proto.eq_ignore_ascii_case("https") => Scheme::Tls,
        Some(proto) if proto.eq_ignore_ascii_case("http") => Scheme::Plaintext,
        _ => scheme,
    };
    let host = forwarded_host.filter(|host| is_host(host));
    let host = host.or_else(|| first(&header::HOST).filter(|host| is_host(host)));
    Origin { scheme, host: host.unwrap_or("localhost").to_owned() }
}

/// Returns the client's IP address by following the forwarding headers backward through trusted
/// proxies.
///
/// Returns `None` if the address is unknown. This happens if an untrusted peer sends forwarding
/// headers, or if a proxy does not identify the client.
pub(crate) fn client_ip(headers: &HeaderMap, peer: IpAddr, trusted: &[Subnet]) -> Option<IpAddr> {
    let forwarded = elements(headers, &header::FORWARDED);
    let forwarded = forwarded.map(|element| element.and_then(|text| parameter(text, "for")));
    let lists = [forwarded.collect(), elements(headers, &FORWARDED_FOR).collect::<Vec<_>>()];
    let lists = lists.iter().filter(|list| !list.is_empty());
    let mut clients = lists.map(|list| first_untrusted_hop(list, peer, trusted));
    let Some(client_ip) = clients.next() else {
        return (!has_any(headers, [&FORWARDED_HOST, &FORWARDED_PROTO])).then_some(peer);
    };
    // A proxy sets either `Forwarded` or `X-Forwarded-For`, and may pass on a value that the client
    // forged in the other header. If both headers are present, they must therefore name the same
    // client.
    clients.all(|other| other == client_ip).then_some(client_ip).flatten()
}

/// Returns the IP address to use for rate limiting, and a flag that tells whether the client is
/// ambiguous. The client is ambiguous if the request came through a trusted proxy whose headers do
/// not clearly identify the client.
///
/// An attacker can cause this on purpose. All such requests from one proxy therefore share one rate
/// limit. The proxy's own requests have a separate limit, so the attacker cannot use that limit up.
pub(crate) fn rate_limit_ip(
    headers: &HeaderMap,
    peer: IpAddr,
    trusted: &[Subnet],
) -> (IpAddr, bool) {
    match client_ip(headers, peer, trusted) {
        Some(client_ip) => (client_ip, false),
        None => (peer, Subnet::any_contains(trusted, peer)),
    }
}

fn has_any(headers: &HeaderMap, names: [&HeaderName; 2]) -> bool {
    names.iter().any(|name| headers.contains_key(*name))
}

/// Returns the comma-separated elements of a header across all of its lines.
///
/// An element that is not UTF-8 yields `None`. A client's invalid element therefore cannot hide the
/// elements that a proxy appended.
fn elements<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = Option<&'a str>> {
    let lines = headers.get_all(name).iter();
    let elements = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    elements.map(|element| std::str::from_utf8(element).ok().map(str::trim))
}

fn first_untrusted_hop(hops: &[Option<&str>], peer: IpAddr, trusted: &[Subnet]) -> Option<IpAddr> {
    let mut client_ip = peer;
    for hops in hops.iter().rev() {
        if !Subnet::any_contains(trusted, client_ip) {
            return (client_ip != peer).then_some(client_ip);
        }
        client_ip = hops.and_then(parse_address)?;
    }
    Some(client_ip)
}

/// Parses an address from a forwarding header. IPv6 may be in brackets, and a port is optional.
fn parse_address(text: &str) -> Option<IpAddr> {
    let in_brackets = text.strip_prefix('[').and_then(|text| text.split(']').next());
    let host = in_brackets.unwrap_or(text);
    let before_port = || host.rsplit_once(':').and_then(|(address, _)| address.parse().ok());
    host.parse().ok().or_else(before_port)
}

/// Returns a parameter's value from one element of `Forwarded`. The parameters used here never
/// contain a semicolon.
fn parameter<'a>(element: &'a str, name: &str) -> Option<&'a str> {
    element.split(';').find_map(|pair| {
        let (key, value) = pair.split_once('=')?;
        key.trim().eq_ignore_ascii_case(name).then(|| value.trim().trim_matches('"'))
    })
}

fn is_host(text: &str) -> bool {
    text.parse::<Authority>().is_ok() && !text.contains('@')
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    const PROXY: &str = "127.0.0.1";

    fn origin(headers: &[(&'static str, &str)], peer: &str) -> (Scheme, String) {
        let mut map = HeaderMap::new();
        map.insert("host", "node-1:8443".parse().unwrap());
        for (name, value) in headers {
            map.insert(*name, value.parse().unwrap());
        }
        let peer = peer.parse().ok();
        let Origin { scheme, host } =
            request_origin(&map, Scheme::Plaintext, peer, &Subnet::LOOPBACK);
        (scheme, host)
    }

    #[test]
    fn origin_uses_forwarded_headers_from_trusted_proxy() {
        let tls = |host: &str| (Scheme::Tls, host.to_owned());
        let x_forwarded =
            [("x-forwarded-proto", "https"), ("x-forwarded-host", "relay.example.org")];
        assert_eq!(origin(&x_forwarded, PROXY), tls("relay.example.org"));
        let chain = [("x-forwarded-proto", "https, http"), ("x-forwarded-host", "a.org, b.org")];
        assert_eq!(origin(&chain, PROXY), tls("a.org"));
        let rfc7239 = "for=1.2.3.4;Proto=https;host=\"a.org:444\", for=10.0.0.1;host=b.org";
        assert_eq!(origin(&[("forwarded", rfc7239), x_forwarded[1]], PROXY), tls("a.org:444"));
        assert_eq!(origin(&[("x-forwarded-proto", "https")], PROXY), tls("node-1:8443"));
    }

    #[test]
    fn origin_ignores_untrusted_or_malformed_headers() {
        let direct = (Scheme::Plaintext, "node-1:8443".to_owned());
        let x_forwarded =
            [("x-forwarded-proto", "https"), ("x-forwarded-host", "evil.example.org")];
        assert_eq!(origin(&x_forwarded, "192.0.2.1"), direct);
        assert_eq!(origin(&x_forwarded, "unknown"), direct);
        let malformed = [("x-forwarded-proto", "gopher"), ("x-forwarded-host", "a@b c/d")];
        assert_eq!(origin(&malformed, PROXY), direct);
        assert_eq!(origin(&[("host", "me@there")], PROXY).1, "localhost");
    }

    #[test]
    fn client_ip_is_first_hop_outside_trusted_proxies() {
        let client = |headers: &[(&'static str, &str)], peer: &str| {
            let mut map = HeaderMap::new();
            for (name, value) in headers {
                // The character 'ÿ' becomes the byte 0xff, which is not valid UTF-8.
                let value: Vec<u8> = value.chars().map(|c| c as u8).collect();
                map.append(*name, HeaderValue::from_bytes(&value).unwrap());
            }
            let trusted = ["127.0.0.0/8", "10.0.0.0/8"].map(|subnet| subnet.parse().unwrap());
            let client = client_ip(&map, peer.parse().unwrap(), &trusted);
            client.map(|client| client.to_string())
        };
        let expect_ip = |address: &str| Some(address.to_owned());
        let x_forwarded = |list| [("x-forwarded-for", list)];
        assert_eq!(client(&[], "192.0.2.1"), expect_ip("192.0.2.1"));
        assert_eq!(client(&x_forwarded("192.0.2.9"), "127.0.0.1"), expect_ip("192.0.2.9"));
        assert_eq!(
            client(&x_forwarded("1.1.1.1, 192.0.2.9, 10.0.0.3"), "127.0.0.1"),
            expect_ip("192.0.2.9")
        );
        assert_eq!(client(&x_forwarded("10.0.0.4"), "127.0.0.1"), expect_ip("10.0.0.4"));
        assert_eq!(
            client(&x_forwarded("192.0.2.9"), "192.0.2.1"),
            None,
            "headers from an untrusted peer should not identify a client"
        );
        assert_eq!(client(&x_forwarded("unknown"), "127.0.0.1"), None);
        let rfc7239 = "for=\"[2001:db8::7]:4711\";proto=https, for=10.0.0.3:80";
        assert_eq!(client(&[("forwarded", rfc7239)], "127.0.0.1"), expect_ip("2001:db8::7"));
        // Simulate a client that sent an invalid `X-Forwarded-For` value, to which the proxy
        // appended the real client address. Check that the server uses the appended address.
        assert_eq!(client(&x_forwarded("\u{ff}, 192.0.2.9"), "127.0.0.1"), expect_ip("192.0.2.9"));
        let lines = [("x-forwarded-for", "10.0.0.1"), ("x-forwarded-for", "192.0.2.9")];
        assert_eq!(client(&lines, "127.0.0.1"), expect_ip("192.0.2.9"));
        let both = [("forwarded", "for=127.0.0.1"), ("x-forwarded-for", "192.0.2.9")];
        assert_eq!(
            client(&both, "127.0.0.1"),
            None,
            "conflicting headers should not identify a client"
        );
        let both = [("forwarded", "for=192.0.2.9"), ("x-forwarded-for", "192.0.2.9")];
        assert_eq!(client(&both, "127.0.0.1"), expect_ip("192.0.2.9"));
        assert_eq!(
            client(&[("x-forwarded-proto", "https")], "127.0.0.1"),
            None,
            "the client should be unknown if the proxy forwards no client address"
        );
    }

    #[test]
    fn ambiguous_client_is_counted_separately_from_proxy() {
        let rate_limit_ip = |headers: &[(&'static str, &str)], peer: &str| {
            let headers = headers.iter().map(|(name, value)| (*name, value.parse().unwrap()));
            let headers = headers.map(|(name, value)| (HeaderName::from_static(name), value));
            rate_limit_ip(&headers.collect(), peer.parse().unwrap(), &Subnet::LOOPBACK)
        };
        let expect_ip = |address: &str| (address.parse::<IpAddr>().unwrap(), false);
        let ambiguous = (expect_ip(PROXY).0, true);
        assert_eq!(
            rate_limit_ip(&[("x-forwarded-for", "192.0.2.9")], PROXY),
            expect_ip("192.0.2.9")
        );
        assert_eq!(
            rate_limit_ip(&[("x-forwarded-for", "192.0.2.9")], "192.0.2.1"),
            expect_ip("192.0.2.1")
        );
        assert_eq!(rate_limit_ip(&[("x-forwarded-for", "unknown")], PROXY), ambiguous);
        let both = [("forwarded", "for=1.1.1.1"), ("x-forwarded-for", "192.0.2.9")];
        assert_eq!(rate_limit_ip(&both, PROXY), ambiguous);
        assert_eq!(
            rate_limit_ip(&[], PROXY),
            expect_ip(PROXY),
            "a request that the proxy itself makes should count toward the limit of the proxy's \
             address"
        );
        assert_eq!(rate_limit_ip(&[("x-forwarded-proto", "https")], PROXY), ambiguous);
    }
}
