//! The PROXY protocol, with which a layer-4 load balancer reports a client's address.
//!
//! The load balancer sends a header before the client's first byte. Version 1 of the header is a
//! line of text, and version 2 is binary. See
//! <https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use heliograph_log_throttle::LogThrottle;
use metrics::counter;
use ppp::{PartialResult as _, v1, v2};
use tokio::{
    io::AsyncReadExt as _,
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::{ProxyProtocolConfig, Subnet, metrics::PROXY_HEADER_FAILURES};

/// Maximum size of a header. With TLVs (extension fields), real headers have a few hundred bytes.
const MAX_HEADER_BYTES: usize = 4096;
/// Maximum size of a version 1 header, as the specification defines it.
const MAX_V1_HEADER_BYTES: usize = 107;
const V1_PREFIX: &[u8] = b"PROXY ";
/// Timeout for the header. The specification asks for at least 3 s, to cover a TCP retransmission.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before checking an incomplete header again. Load balancers send a header in one segment,
/// so this is rare. Polling leaves the client's bytes in the socket, where TLS expects them.
const INCOMPLETE_HEADER_DELAY: Duration = Duration::from_millis(20);
/// Minimum interval between two warnings about headers.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The reason that a connection from a load balancer is closed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum HeaderError {
    #[error("the connection does not start with a header")]
    Missing,
    #[error("the header is malformed")]
    Malformed,
    #[error("the header is longer than {MAX_HEADER_BYTES} bytes")]
    TooLong,
    #[error("no complete header arrived within {HEADER_TIMEOUT:?}")]
    Timeout,
}

#[derive(Debug, PartialEq, Eq)]
struct Header {
    length: usize,
    /// `None` if the load balancer connects for itself, as in a health check.
    client: Option<IpAddr>,
}

/// Reads the headers on one listener.
pub(crate) struct HeaderReader {
    config: ProxyProtocolConfig,
    warning: LogThrottle,
}

impl HeaderReader {
    /// Creates the reader for the listener that is configured with the address `listen`.
    pub(crate) fn new(config: &ProxyProtocolConfig, listen: SocketAddr) -> Self {
        let is_enabled = config.listeners.contains(&listen);
        let config = if is_enabled { config.clone() } else { ProxyProtocolConfig::default() };
        Self { config, warning: LogThrottle::new(WARNING_INTERVAL) }
    }

    /// Returns `true` if `peer` is a load balancer that may send a header.
    pub(crate) fn trusts(&self, peer: IpAddr) -> bool {
        Subnet::any_contains(&self.config.trusted_networks, peer)
    }

    /// Removes the header from a connection of the load balancer `peer`, and returns the client's
    /// address. Returns `None` if the connection must be closed.
    pub(crate) async fn client_address(&self, tcp: &mut TcpStream, peer: IpAddr) -> Option<IpAddr> {
        let header = timeout(HEADER_TIMEOUT, peek_header(tcp)).await;
        match header.unwrap_or(Some(Err(HeaderError::Timeout)))? {
            Ok(Header { length, client }) => {
                tcp.read_exact(&mut vec![0; length]).await.ok()?;
                Some(client.map_or(peer, |client| client.to_canonical()))
            }
            Err(HeaderError::Missing) if self.config.is_optional => Some(peer),
            Err(error) => {
                self.record_failure(peer, &error);
                None
            }
        }
    }

    fn record_failure(&self, peer: IpAddr, error: &HeaderError) {
        counter!(PROXY_HEADER_FAILURES).increment(1);
        // Some load balancers send the header only with the client's first byte, so any idle client
        // can cause a timeout.
        if *error != HeaderError::Timeout
            && let Some(suppressed) = self.warning.admit()
        {
            tracing::warn!(
                load_balancer = %peer,
                %error,
                suppressed,
                "closed a connection without a valid PROXY protocol header; enable the protocol on \
                 the load balancer, or remove its address from `proxy-protocol.trusted-networks`"
            );
        }
    }
}

/// Waits for a complete header without consuming it. Returns `None` if the connection closes first,
/// as it does in a TCP health check.
async fn peek_header(tcp: &TcpStream) -> Option<Result<Header, HeaderError>> {
    // Allocate the buffer only when data has arrived.
    tcp.readable().await.ok()?;
    let mut buffer = vec![0; MAX_HEADER_BYTES];
    loop {
        let length = tcp.peek(&mut buffer).await.ok().filter(|length| *length > 0)?;
        if let Some(result) = parse(&buffer[..length]).transpose() {
            return Some(result);
        }
        sleep(INCOMPLETE_HEADER_DELAY).await;
    }
}

/// Parses the header at the start of `bytes`. Returns `None` if more bytes are needed.
fn parse(bytes: &[u8]) -> Result<Option<Header>, HeaderError> {
    let may_start_with = |prefix: &[u8]| bytes.starts_with(prefix) || prefix.starts_with(bytes);
    if may_start_with(v2::PROTOCOL_PREFIX) {
        parse_v2(bytes)
    } else if may_start_with(V1_PREFIX) {
        parse_v1(bytes)
    } else {
        Err(HeaderError::Missing)
    }
}

fn parse_v1(bytes: &[u8]) -> Result<Option<Header>, HeaderError> {
    let Some(end) = bytes.iter().take(MAX_V1_HEADER_BYTES).position(|byte| *byte == b'\n') else {
        return if bytes.len() < MAX_V1_HEADER_BYTES {
            Ok(None)
        } else {
            Err(HeaderError::Malformed)
        };
    };
    let header = v1::Header::try_from(&bytes[..=end]).map_err(|_| HeaderError::Malformed)?;
    let client = match header.addresses {
        v1::Addresses::Tcp4(addresses) => Some(addresses.source_address.into()),
        v1::Addresses::Tcp6(addresses) => Some(addresses.source_address.into()),
        v1::Addresses::Unknown => None,
    };
    Ok(Some(Header { length: end + 1, client }))
}

fn parse_v2(bytes: &[u8]) -> Result<Option<Header>, HeaderError> {
    let header = match v2::Header::try_from(bytes) {
        Ok(header) => header,
        Err(error) if !error.is_incomplete() => return Err(HeaderError::Malformed),
        Err(_) if bytes.len() >= MAX_HEADER_BYTES => return Err(HeaderError::TooLong),
        Err(_) => return Ok(None),
    };
    let client = match (header.command, header.addresses) {
        (v2::Command::Proxy, v2::Addresses::IPv4(it)) => Some(it.source_address.into()),
        (v2::Command::Proxy, v2::Addresses::IPv6(it)) => Some(it.source_address.into()),
        _ => None,
    };
    Ok(Some(Header { length: header.len(), client }))
}

/// Fuzz target: checks that the result does not depend on how many bytes have arrived, and that a
/// header is accepted exactly when its last byte arrives.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(input: &[u8]) {
    let bytes = &input[..input.len().min(MAX_HEADER_BYTES)];
    let first = (1..=bytes.len()).find_map(|end| Some((end, parse(&bytes[..end]).transpose()?)));
    let Some((end, result)) = first else {
        return assert!(bytes.len() < MAX_HEADER_BYTES, "a full buffer must give a result");
    };
    if let Ok(header) = &result {
        assert_eq!(header.length, end);
    }
    assert_eq!(parse(bytes), result.map(Some));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tokio::{io::AsyncWriteExt as _, net::TcpListener};

    use super::*;

    /// The addresses and ports of a connection from 192.0.2.1 in a version 2 header.
    const V2_IPV4: [u8; 12] = [192, 0, 2, 1, 10, 0, 0, 1, 0, 9, 1, 187];

    fn v2_header(command: u8, family: u8, payload: &[u8]) -> Vec<u8> {
        let length = u16::try_from(payload.len()).unwrap().to_be_bytes();
        [v2::PROTOCOL_PREFIX, &[0x20 | command, family], &length, payload].concat()
    }

    #[test]
    fn header_is_parsed_only_when_complete_and_excludes_client_data() {
        let with_tlv = [&V2_IPV4[..], &[0xea, 0, 3, 1, b'\n', 3]].concat();
        let ipv6 = [&[0x20, 1, 0xd, 0xb8][..], &[0; 32]].concat();
        for (header, client) in [
            (b"PROXY TCP4 192.0.2.1 10.0.0.1 9 443\r\n".to_vec(), Some("192.0.2.1")),
            (b"PROXY TCP6 2001:db8::1 ::1 9 443\r\n".to_vec(), Some("2001:db8::1")),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (b"PROXY UNKNOWN 192.0.2.1 10.0.0.1 9 443\r\n".to_vec(), None),
            (v2_header(1, 0x11, &V2_IPV4), Some("192.0.2.1")),
            (v2_header(1, 0x11, &with_tlv), Some("192.0.2.1")),
            (v2_header(1, 0x21, &ipv6), Some("2001:db8::")),
            (v2_header(1, 0, &[]), None),
            // The addresses in a LOCAL header must be ignored.
            (v2_header(0, 0x11, &V2_IPV4), None),
        ] {
            for length in 1..header.len() {
                assert_eq!(parse(&header[..length]), Ok(None), "{header:?} cut at {length}");
            }
            let client = client.map(|client| client.parse().unwrap());
            let parsed = parse(&[&header[..], b"\x16\xff\r\n"].concat());
            assert_eq!(parsed, Ok(Some(Header { length: header.len(), client })));
        }
    }

    #[test]
    fn invalid_headers_are_rejected() {
        let oversized = v2_header(1, 0, &[0; MAX_HEADER_BYTES]);
        for (bytes, error) in [
            (&b"\x16"[..], HeaderError::Missing),
            (b"POST / HTTP/1.1\r\n", HeaderError::Missing),
            (b"PROXY TCP4 192.0.2.1\r\n", HeaderError::Malformed),
            (b"PROXY TCP4 ::1 ::1 9 443\r\n", HeaderError::Malformed),
            (&[V1_PREFIX, &[b'x'; MAX_V1_HEADER_BYTES]].concat(), HeaderError::Malformed),
            (&v2_header(2, 0x11, &V2_IPV4), HeaderError::Malformed),
            (&v2_header(1, 0x21, &V2_IPV4), HeaderError::Malformed),
            (&oversized[..MAX_HEADER_BYTES], HeaderError::TooLong),
        ] {
            assert_eq!(parse(bytes), Err(error), "{bytes:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_header_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut sender = TcpStream::connect(address).await.unwrap();
        sender.write_all(b"PROXY TCP4 192").await.unwrap();
        let (mut tcp, peer) = listener.accept().await.unwrap();
        let reader = HeaderReader::new(&ProxyProtocolConfig::default(), address);
        let result = timeout(2 * HEADER_TIMEOUT, reader.client_address(&mut tcp, peer.ip())).await;
        assert_eq!(result, Ok(None));
    }

    proptest! {
        #[test]
        fn parser_never_panics_or_reads_past_its_input(
            prefix in prop::sample::select(vec![V1_PREFIX, b"PROXY TCP4 ", v2::PROTOCOL_PREFIX]),
            rest in prop::collection::vec(any::<u8>(), 0..200),
        ) {
            let bytes = [prefix, &rest].concat();
            if let Ok(Some(header)) = parse(&bytes) {
                prop_assert!(header.length <= bytes.len());
            }
        }
    }
}
