//! Checks each TURN server by reserving a relay address with the node's secret (RFC 8656).

use std::{
    io,
    net::{IpAddr, Ipv4Addr, ToSocketAddrs as _, UdpSocket},
    time::Duration,
};

use heliograph_server::Subnet;
use md5::{Digest as _, Md5};
use ring::hmac;

use super::{FIX_CONFIGURATION, Finding, Problem};
use crate::{
    clock,
    config::Config,
    frontends::{self, TurnSecret},
};

/// Time to wait for each response, and the number of attempts, because UDP may lose a packet.
const TIMEOUT: Duration = Duration::from_secs(1);
const ATTEMPTS: usize = 3;
/// Lifetime of the check's credentials. It allows for a server whose clock is ahead.
const CREDENTIAL_SECS: u64 = 60 * 60;

/// The constants of STUN (RFC 8489) and TURN messages.
const MAGIC_COOKIE: [u8; 4] = [0x21, 0x12, 0xa4, 0x42];
const HEADER_BYTES: usize = 20;
const ALLOCATE: u16 = 0x03;
const REFRESH: u16 = 0x04;
const USERNAME: u16 = 0x06;
const MESSAGE_INTEGRITY: u16 = 0x08;
const ERROR_CODE: u16 = 0x09;
const LIFETIME: u16 = 0x0d;
const REALM: u16 = 0x14;
const NONCE: u16 = 0x15;
const XOR_RELAYED_ADDRESS: u16 = 0x16;
const REQUESTED_TRANSPORT: u16 = 0x19;
const UDP: [u8; 4] = [17, 0, 0, 0];

/// Checks the servers in `urls`, which is the cluster setting `turn-urls`.
pub(super) fn run_checks(config: &Config, urls: &[String]) -> Vec<Finding> {
    let check = |url: &String| {
        let Some(server) = url.strip_prefix("turn:").filter(|it| !it.ends_with("=tcp")) else {
            let advice = "test the server with `turnutils_uclient`";
            return Err(Problem::skipped(format!("{url} does not use UDP"), advice));
        };
        let Ok(Some(secret)) = frontends::load_turn_secret(config) else {
            return Err(Problem::skipped(
                "cannot load `calls.turn-secret-file`",
                FIX_CONFIGURATION,
            ));
        };
        allocate(server.trim_end_matches("?transport=udp"), &secret).map_err(|error| {
            let advice = "start coturn, and open its UDP port in the firewall";
            Problem::warning(format!("{url} does not respond: {error}"), advice)
        })
    };
    urls.iter().map(|url| Finding::judge("turn", check(url), |it| judge(url, it))).collect()
}

fn judge(url: &str, allocation: Result<IpAddr, u16>) -> Result<String, Problem> {
    match allocation {
        Ok(address)
            if address.is_loopback() || Subnet::any_contains(&Subnet::private(), address) =>
        {
            Err(Problem::warning(
                format!("{url} relays from the private address {address}"),
                format!("behind NAT, set `external-ip=PUBLIC_IP/{address}` in turnserver.conf"),
            ))
        }
        Ok(address) => Ok(format!("{url} accepts the secret and relays from {address}")),
        Err(401) => Err(Problem::warning(
            format!("{url} rejects the secret"),
            "set coturn's `static-auth-secret` to the content of `calls.turn-secret-file`",
        )),
        Err(code) => Err(Problem::warning(
            format!("{url} refuses to relay, with error {code}"),
            "see `journalctl -u coturn` on that server",
        )),
    }
}

/// Reserves and releases an IPv4 relay address. Returns that address, or the server's error code.
fn allocate(server: &str, secret: &TurnSecret) -> io::Result<Result<IpAddr, u16>> {
    let addresses =
        server.to_socket_addrs().or_else(|_| format!("{server}:3478").to_socket_addrs());
    // Phones need IPv4, so prefer it.
    let server = addresses?.min_by_key(|it| it.is_ipv6()).ok_or(io::ErrorKind::NotFound)?;
    let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let transport = (REQUESTED_TRANSPORT, &UDP[..]);
    let challenge = request(&socket, &encode(ALLOCATE, &[transport], None))?;
    let [realm, nonce] = [REALM, NONCE].map(|kind| attribute(&challenge, kind).unwrap_or_default());
    let user = format!("{}:doctor", clock::now_secs() + CREDENTIAL_SECS);
    let key = Md5::digest([user.as_bytes(), realm, secret.password(&user).as_bytes()].join(&b':'));
    let authenticated = |method, first| {
        let attributes = [first, (USERNAME, user.as_bytes()), (REALM, realm), (NONCE, nonce)];
        request(&socket, &encode(method, &attributes, Some(&key)))
    };
    let response = authenticated(ALLOCATE, transport)?;
    if let Some(&[_, _, _, _, a, b, c, d]) = attribute(&response, XOR_RELAYED_ADDRESS) {
        // If the release fails, the reservation expires after 10 minutes.
        let _ = authenticated(REFRESH, (LIFETIME, &[0; 4]));
        let address = u32::from_be_bytes([a, b, c, d]) ^ u32::from_be_bytes(MAGIC_COOKIE);
        return Ok(Ok(Ipv4Addr::from(address).into()));
    }
    match attribute(&response, ERROR_CODE) {
        Some(&[_, _, class, number, ..]) => Ok(Err(u16::from(class & 7) * 100 + u16::from(number))),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Encodes a request. With a `key`, the request ends with its HMAC.
fn encode(method: u16, attributes: &[(u16, &[u8])], key: Option<&[u8]>) -> Vec<u8> {
    let length = |bytes: usize| u16::try_from(bytes).unwrap_or(u16::MAX).to_be_bytes();
    let append = |message: &mut Vec<u8>, kind: u16, value: &[u8]| {
        message.extend([&kind.to_be_bytes(), &length(value.len()), value].concat());
        message.resize(message.len().next_multiple_of(4), 0);
    };
    let transaction_id = &clock::since_epoch().as_nanos().to_le_bytes()[..12];
    let mut message = [&method.to_be_bytes()[..], &[0; 2], &MAGIC_COOKIE, transaction_id].concat();
    attributes.iter().for_each(|(kind, value)| append(&mut message, *kind, value));
    // The length includes the attribute with the HMAC, which has 24 bytes.
    let body_bytes = message.len() - HEADER_BYTES + key.map_or(0, |_| 24);
    message[2..4].copy_from_slice(&length(body_bytes));
    if let Some(key) = key {
        let mac = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key), &message);
        append(&mut message, MESSAGE_INTEGRITY, mac.as_ref());
    }
    message
}

/// Sends `message`, and returns the attributes of the response with the same transaction id.
fn request(socket: &UdpSocket, message: &[u8]) -> io::Result<Vec<u8>> {
    let mut buffer = [0; 1500];
    for _ in 0..ATTEMPTS {
        socket.send(message)?;
        if let Ok(length @ HEADER_BYTES..) = socket.recv(&mut buffer)
            && buffer[4..HEADER_BYTES] == message[4..HEADER_BYTES]
        {
            return Ok(buffer[HEADER_BYTES..length].to_vec());
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

fn attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    while let Some((&[a, b, c, d], rest)) = attributes.split_first_chunk() {
        let length = usize::from(u16::from_be_bytes([c, d]));
        if u16::from_be_bytes([a, b]) == wanted {
            return rest.get(..length);
        }
        attributes = rest.get(length.next_multiple_of(4)..)?;
    }
    None
}
