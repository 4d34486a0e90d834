//! Determines a request's origin and client IP address, using the headers of trusted proxies.

use std::net::IpAddr;

use http::{HeaderMap, HeaderName, header, uri::Authority};

use crate::{ForwardingHeader, Scheme, Subnet};

static FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
static FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// The scheme and host that the client used for its request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestOrigin {
    /// Whether the client connected with TLS.
    pub scheme: Scheme,
    /// The host, including the port if it is not the scheme's default.
    pub host: String,
}

/// The proxies that a listener trusts, and the header that they set.
#[derive(Clone, Copy)]
pub(crate) struct Proxies<'a> {
    pub(crate) networks: &'a [Subnet],
    pub(crate) header: ForwardingHeader,
}

impl Proxies<'_> {
    fn contains(self, address: IpAddr) -> bool {
        Subnet::any_contains(self.networks, address)
    }

    /// Returns the values that the proxies reported, starting with the nearest proxy. The values
    /// come from the parameter `key` of `Forwarded`, or from the header `x_forwarded`.
    fn values<'h>(
        self,
        headers: &'h HeaderMap,
        key: &'static str,
        x_forwarded: &'static HeaderName,
    ) -> impl Iterator<Item = Option<&'h str>> + use<'h> {
        let is_rfc7239 = self.header == ForwardingHeader::Forwarded;
        let lines = if is_rfc7239 {
            headers.get_all(header::FORWARDED)
        } else {
            headers.get_all(x_forwarded)
        };
        let elements =
            lines.into_iter().rev().flat_map(|line| split_backward(line.as_bytes(), b','));
        elements.map(move |element| if is_rfc7239 { parameter(element?, key) } else { element })
    }

    /// Returns the address that the outermost trusted proxy reported, and the number of proxies
    /// behind that proxy. Returns `None` if the request does not have the header.
    fn outermost_report(self, headers: &HeaderMap) -> Option<(Option<IpAddr>, usize)> {
        let mut report = None;
        for (depth, value) in self.values(headers, "for", &FORWARDED_FOR).enumerate() {
            let address = value.and_then(parse_address);
            report = Some((address, depth));
            if !address.is_some_and(|address| self.contains(address)) {
                break;
            }
        }
        report
    }
}

/// Returns the origin of a request that `peer` sent to a listener with the given `scheme`.
///
/// Forwarding headers are used only if `peer` is a trusted proxy. In a list, the value of the
/// outermost trusted proxy is used, because the values before it come from the client.
pub(crate) fn request_origin(
    headers: &HeaderMap,
    scheme: Scheme,
    peer: Option<IpAddr>,
    proxies: Proxies<'_>,
) -> RequestOrigin {
    let (mut forwarded_scheme, mut forwarded_host) = (None, None);
    if peer.is_some_and(|peer| proxies.contains(peer)) {
        let (_, depth) = proxies.outermost_report(headers).unwrap_or_default();
        let value = |key, name| proxies.values(headers, key, name).take(depth + 1).last().flatten();
        forwarded_scheme = value("proto", &FORWARDED_PROTO);
        forwarded_host = value("host", &FORWARDED_HOST);
    }
    let scheme = match forwarded_scheme {
        Some(proto) if proto.eq_ignore_ascii_case("https") => Scheme::Tls,
        Some(proto) if proto.eq_ignore_ascii_case("http") => Scheme::Plaintext,
        _ => scheme,
    };
    let host = forwarded_host.filter(|host| is_host(host));
    let host =
        host.or_else(|| headers.get(header::HOST)?.to_str().ok().filter(|host| is_host(host)));
    RequestOrigin { scheme, host: host.unwrap_or("localhost").to_owned() }
}

/// Returns the client's IP address by following the forwarding headers backward through trusted
/// proxies.
///
/// Returns `None` if the address is unknown. This happens if an untrusted peer sends forwarding
/// headers, or if a proxy does not identify the client.
pub(crate) fn client_ip(headers: &HeaderMap, peer: IpAddr, proxies: Proxies<'_>) -> Option<IpAddr> {
    if proxies.contains(peer)
        && let Some((address, _)) = proxies.outermost_report(headers)
    {
        return address;
    }
    // The clients of a misconfigured proxy must not get the access rights of the proxy's address.
    let names = [&header::FORWARDED, &FORWARDED_FOR, &FORWARDED_HOST, &FORWARDED_PROTO];
    (!names.iter().any(|name| headers.contains_key(*name))).then_some(peer)
}

/// Returns the IP address to use for rate limiting, and a flag that tells whether the client is
/// ambiguous. The client is ambiguous if the request came through a trusted proxy whose headers do
/// not clearly identify the client.
///
/// All such requests from one proxy share one rate limit. The proxy's own requests have a separate
/// limit, so its clients cannot use that limit up.
pub(crate) fn rate_limit_ip(
    headers: &HeaderMap,
    peer: IpAddr,
    proxies: Proxies<'_>,
) -> (IpAddr, bool) {
    match client_ip(headers, peer, proxies) {
        Some(client_ip) => (client_ip, false),
        None => (peer, proxies.contains(peer)),
    }
}

/// Splits `text` at each `separator` outside a quoted string, and returns the last part first. A
/// part that is not UTF-8 yields `None`.
///
/// Proxies append to the client's text, so an open quote or an invalid byte from the client cannot
/// change how their parts are read.
fn split_backward(text: &[u8], separator: u8) -> impl Iterator<Item = Option<&str>> {
    let (mut index, mut is_quoted) = (text.len(), false);
    let parts = text.rsplit(move |byte| {
        index -= 1;
        if *byte == b'"' {
            is_quoted = !is_quoted || text[..index].ends_with(b"\\");
        }
        *byte == separator && !is_quoted
    });
    parts.map(|part| std::str::from_utf8(part).ok().map(str::trim))
}

/// Parses an address from a forwarding header. IPv6 may be in brackets, and a port is optional.
fn parse_address(text: &str) -> Option<IpAddr> {
    let in_brackets = text.strip_prefix('[').and_then(|text| text.split(']').next());
    let host = in_brackets.unwrap_or(text);
    let before_port = || host.rsplit_once(':').and_then(|(address, _)| address.parse().ok());
    host.parse().ok().or_else(before_port)
}

/// Returns a parameter's value from one element of `Forwarded`.
fn parameter<'a>(element: &'a str, name: &str) -> Option<&'a str> {
    split_backward(element.as_bytes(), b';').flatten().find_map(|pair| {
        let (key, value) = pair.split_once('=')?;
        key.trim().eq_ignore_ascii_case(name).then(|| value.trim().trim_matches('"'))
    })
}

fn is_host(text: &str) -> bool {
    text.parse::<Authority>().is_ok() && !text.contains('@')
}

/// Fuzz target: checks that no text from a client changes what a trusted proxy reports about it.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(input: &[u8]) {
    if http::HeaderValue::from_bytes(input).is_err() {
        return;
    }
    let networks: [Subnet; 1] = ["10.0.0.0/8".parse().expect("the subnet is valid")];
    let (peer, client) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([192, 0, 2, 1]));
    let resolve = |header: ForwardingHeader, prefix: &[u8], suffixes: [&str; 4]| {
        let names = [&header::FORWARDED, &FORWARDED_FOR, &FORWARDED_PROTO, &FORWARDED_HOST];
        let mut headers = HeaderMap::new();
        for (name, suffix) in names.into_iter().zip(suffixes) {
            let value = http::HeaderValue::from_bytes(&[prefix, suffix.as_bytes()].concat());
            headers.insert(name, value.expect("both parts are valid in a header"));
        }
        let proxies = Proxies { networks: &networks, header };
        let origin = request_origin(&headers, Scheme::Plaintext, Some(peer), proxies);
        (client_ip(&headers, peer, proxies), origin)
    };
    for header in [ForwardingHeader::Forwarded, ForwardingHeader::XForwardedFor] {
        let (_, origin) = resolve(header, input, [""; 4]);
        assert!(!origin.host.contains(['/', '?', '#', '@', '"', '<', ' ']));
        let appended =
            [", for=192.0.2.1;proto=https;host=a.org", ", 192.0.2.1", ", https", ", a.org"];
        let origin = RequestOrigin { scheme: Scheme::Tls, host: "a.org".to_owned() };
        assert_eq!(resolve(header, input, appended), (Some(client), origin));
    }
    // A proxy copies the client's `Host` header into a quoted string.
    let host = String::from_utf8_lossy(input).replace('\\', "\\\\").replace('"', "\\\"");
    let element = format!("for=192.0.2.1;host=\"{host}\"");
    assert_eq!(resolve(ForwardingHeader::Forwarded, element.as_bytes(), [""; 4]).0, Some(client));
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::{
        ForwardingHeader::{Forwarded, XForwardedFor},
        *,
    };

    const PROXY: &str = "127.0.0.1";
    const FOR: &str = "x-forwarded-for";
    const PROTO: &str = "x-forwarded-proto";
    const HOST: &str = "x-forwarded-host";

    /// Returns the client's address, or `None` if it is ambiguous, and the request's origin.
    fn resolve(
        header: ForwardingHeader,
        peer: &str,
        lines: &[(&'static str, &str)],
    ) -> (Option<String>, (Scheme, String)) {
        let mut headers = HeaderMap::new();
        for (name, value) in lines.iter().chain(&[("host", "node-1:8443")]) {
            // The character 'ÿ' becomes the byte 0xff, which is not valid UTF-8.
            let value: Vec<u8> = value.chars().map(|c| c as u8).collect();
            headers.append(*name, HeaderValue::from_bytes(&value).unwrap());
        }
        let networks = ["127.0.0.0/8", "10.0.0.0/8"].map(|subnet| subnet.parse().unwrap());
        let (proxies, peer) = (Proxies { networks: &networks, header }, peer.parse().unwrap());
        let (address, is_ambiguous) = rate_limit_ip(&headers, peer, proxies);
        let origin = request_origin(&headers, Scheme::Plaintext, Some(peer), proxies);
        ((!is_ambiguous).then(|| address.to_string()), (origin.scheme, origin.host))
    }

    fn direct() -> (Scheme, String) {
        (Scheme::Plaintext, "node-1:8443".to_owned())
    }

    fn tls(host: &str) -> (Scheme, String) {
        (Scheme::Tls, host.to_owned())
    }

    #[test]
    fn only_configured_header_is_trusted() {
        let rfc7239 = ("forwarded", "for=192.0.2.1;Proto=https;host=\"a.org:444\"");
        let both = [rfc7239, (FOR, "192.0.2.2"), (PROTO, "https"), (HOST, "b.org")];
        assert_eq!(resolve(Forwarded, PROXY, &both), (Some("192.0.2.1".into()), tls("a.org:444")));
        assert_eq!(resolve(XForwardedFor, PROXY, &both), (Some("192.0.2.2".into()), tls("b.org")));
        assert_eq!(resolve(Forwarded, PROXY, &both[1..]), (None, direct()));
        assert_eq!(resolve(XForwardedFor, PROXY, &both[..1]), (None, direct()));
        for header in [Forwarded, XForwardedFor] {
            assert_eq!(resolve(header, "192.0.2.3", &both), (Some("192.0.2.3".into()), direct()));
        }
    }

    #[test]
    fn untrusted_proxy_does_not_lend_its_address_to_clients() {
        let headers = HeaderMap::from_iter([(FORWARDED_FOR.clone(), "10.0.0.1".parse().unwrap())]);
        let proxies = Proxies { networks: &[], header: XForwardedFor };
        assert_eq!(client_ip(&headers, PROXY.parse().unwrap(), proxies), None);
    }

    #[test]
    fn origin_comes_from_outermost_trusted_proxy() {
        let origin = |lines: &[_]| resolve(XForwardedFor, PROXY, lines).1;
        let hops = (FOR, "10.0.0.9, 192.0.2.9, 10.0.0.3");
        assert_eq!(origin(&[hops, (PROTO, "https"), (HOST, "evil, a.org, b.org")]), tls("a.org"));
        assert_eq!(origin(&[(PROTO, "http, https")]), tls("node-1:8443"));
        assert_eq!(origin(&[(PROTO, "gopher"), (HOST, "a@b c/d")]), direct());
        assert_eq!(origin(&[("host", "me@there")]).1, "localhost");
        let chain = "host=evil, for=1.2.3.4;proto=https;host=a.org, for=10.0.0.1;host=b.org";
        assert_eq!(resolve(Forwarded, PROXY, &[("forwarded", chain)]).1, tls("a.org"));
    }

    #[test]
    fn client_ip_is_first_hop_outside_trusted_proxies() {
        for (lines, expected) in [
            (&[][..], Some(PROXY)),
            (&[(FOR, "1.1.1.1, 192.0.2.9, 10.0.0.3")], Some("192.0.2.9")),
            (&[(FOR, "10.0.0.4")], Some("10.0.0.4")),
            (&[(FOR, "\"\u{ff}, 192.0.2.9")], Some("192.0.2.9")),
            (&[(FOR, "1.1.1.1"), (FOR, "192.0.2.9")], Some("192.0.2.9")),
            (&[(FOR, "1.1.1.1, unknown")], None),
            (&[(PROTO, "https")], None),
        ] {
            assert_eq!(resolve(XForwardedFor, PROXY, lines).0.as_deref(), expected, "{lines:?}");
        }
    }

    #[test]
    fn quoted_text_from_client_cannot_forge_address() {
        for value in [
            r#"for="[2001:db8::7]:4711";proto=https, for=10.0.0.3:80"#,
            r#"for=1.1.1.1;x=", for="[2001:db8::7]""#,
            r#"for="[2001:db8::7]";host="a,for=1.1.1.1""#,
            r#"for="[2001:db8::7]";host="a;for=1.1.1.1;\"""#,
        ] {
            let (client, _) = resolve(Forwarded, PROXY, &[("forwarded", value)]);
            assert_eq!(client.as_deref(), Some("2001:db8::7"), "{value}");
        }
    }
}
