//! Bootstrap entries, which list a user's servers or a server's addresses.
//!
//! Each entry is a short text in the BitTorrent DHT (BEP 44), signed by the user or server that it
//! describes.

use std::{collections::BTreeSet, fmt, str::FromStr};

use ed25519_dalek::{Signature, Signer as _};
use serde::{
    Deserialize, Serialize,
    de::{IntoDeserializer as _, value::Error},
};

use crate::{MalformedMessage, PublicKey, SecretKey, array_at};

/// Maximum length of a bootstrap text.
pub const MAX_BOOTSTRAP_BYTES: usize = 983;
/// Maximum number of servers that fit in one bootstrap text.
const MAX_SERVERS: usize = 16;

/// The type of a bootstrap entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum BootstrapKind {
    /// Lists a user's servers.
    User,
    /// Lists a server's addresses.
    Server,
}

impl BootstrapKind {
    /// Returns the BEP 44 salt, which distinguishes the user and server entries of one key.
    pub fn salt(self) -> &'static str {
        match self {
            Self::User => "mub25",
            Self::Server => "msb24",
        }
    }
}

/// A signed bootstrap entry, as stored in the DHT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bootstrap {
    /// Whether the entry describes a user or a server.
    pub kind: BootstrapKind,
    /// Public key of the entry's owner.
    pub key: PublicKey,
    /// Sequence number, which increases with each update. The highest number wins.
    pub seq: i64,
    /// The list of servers or addresses, in text form.
    pub text: String,
    /// Standard Ed25519 signature of this DHT entry, made with the secret key for `key`.
    pub signature: [u8; 64],
}

impl Bootstrap {
    /// Creates a bootstrap entry signed with `key`.
    pub fn sign(key: &SecretKey, kind: BootstrapKind, seq: i64, text: String) -> Self {
        let signature = key.0.sign(&signing_input(kind, seq, &text)).to_bytes();
        Self { kind, key: key.public_key(), seq, text, signature }
    }

    /// Encodes the entry as the payload of a [`Kind::BOOTSTRAP`](crate::Kind::BOOTSTRAP) record,
    /// which asks a server to publish it.
    ///
    /// The layout is the sequence number (8 bytes, big-endian), the signature (64 bytes) and the
    /// text.
    pub fn to_payload(&self) -> Vec<u8> {
        [&self.seq.to_be_bytes()[..], &self.signature, self.text.as_bytes()].concat()
    }

    /// Parses and verifies a user's bootstrap entry from a record payload.
    ///
    /// # Errors
    /// Returns [`MalformedMessage`] if the payload is malformed, is too long or is not signed by
    /// `key`.
    pub fn from_payload(key: PublicKey, payload: &[u8]) -> Result<Self, MalformedMessage> {
        let text = payload.get(72..).filter(|text| text.len() <= MAX_BOOTSTRAP_BYTES);
        let text =
            text.and_then(|text| str::from_utf8(text).ok()).ok_or(MalformedMessage)?.to_owned();
        let (seq, signature) = (i64::from_be_bytes(array_at(payload, 0)), array_at(payload, 8));
        let message = signing_input(BootstrapKind::User, seq, &text);
        let verifying_key = key.verifying_key().ok_or(MalformedMessage)?;
        let verified = verifying_key.verify_strict(&message, &Signature::from_bytes(&signature));
        verified.map_err(|_| MalformedMessage)?;
        Ok(Self { kind: BootstrapKind::User, key, seq, text, signature })
    }
}

/// Builds the bytes to sign, as defined in BEP 44.
fn signing_input(kind: BootstrapKind, seq: i64, text: &str) -> Vec<u8> {
    let salt = kind.salt();
    format!("4:salt{}:{salt}3:seqi{seq}e1:v{}:{text}", salt.len(), text.len()).into_bytes()
}

/// A service that a Mosaic server provides for its users. Each role stores a different group of
/// records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServerRole {
    /// The server stores the records that its users publish.
    Outbox,
    /// The server stores public records that other authors address to its users, such as replies.
    Inbox,
    /// The server stores private records that are sent to its users, and serves them only to the
    /// recipients.
    Encryption,
}

impl ServerRole {
    /// All server roles. In a user's server list in the DHT, each role is one bit, in this order
    /// from the lowest bit.
    pub const ALL: [Self; 3] = [Self::Outbox, Self::Inbox, Self::Encryption];

    fn bit(self) -> u8 {
        1 << self as u8
    }
}

impl fmt::Display for ServerRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl FromStr for ServerRole {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::deserialize(text.into_deserializer())
    }
}

/// A server in a user's bootstrap entry, with its roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerUsage {
    /// The server's public key.
    pub server: PublicKey,
    /// The roles (outbox, inbox, encryption) that the user wants this server to perform.
    pub roles: BTreeSet<ServerRole>,
}

impl ServerUsage {
    /// Formats a user's bootstrap text. List preferred servers first, because only the first 16
    /// fit.
    pub fn format_list(servers: &[Self]) -> String {
        let lines = servers.iter().take(MAX_SERVERS);
        let lines = lines.map(|Self { server, roles }| {
            let bits: u8 = roles.iter().map(|role| role.bit()).sum();
            format!("\n{bits} {server}")
        });
        format!("U{}", lines.collect::<String>())
    }

    /// Parses the servers in a user's bootstrap text. Skips invalid lines.
    ///
    /// # Errors
    /// Returns [`MalformedMessage`] if the first line is not `U`.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, MalformedMessage> {
        let parse_line = |line: &str| {
            let (roles, server) = line.split_once(' ')?;
            let bits: u8 = roles.parse().ok().filter(|bits| (1..=7).contains(bits))?;
            let roles = ServerRole::ALL.into_iter().filter(|role| bits & role.bit() != 0).collect();
            Some(Self { server: server.parse().ok()?, roles })
        };
        Ok(body_lines(text, "U")?.filter_map(parse_line).take(MAX_SERVERS).collect())
    }
}

/// Formats a server's bootstrap text from its URLs, in order of preference.
pub fn format_server_urls(urls: &[String]) -> String {
    urls.iter().fold("S".to_owned(), |text, url| format!("{text}\n{url}"))
}

/// Parses the URLs in a server's bootstrap text.
///
/// # Errors
/// Returns [`MalformedMessage`] if the first line is not `S`.
pub fn parse_server_urls(text: &str) -> Result<Vec<String>, MalformedMessage> {
    Ok(body_lines(text, "S")?.map(str::to_owned).collect())
}

fn body_lines<'a>(
    text: &'a str,
    header: &str,
) -> Result<impl Iterator<Item = &'a str>, MalformedMessage> {
    let mut lines = text.lines();
    if lines.next() == Some(header) { Ok(lines) } else { Err(MalformedMessage) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bootstrap_texts_round_trip() {
        let (first, second) =
            (SecretKey::new(&[1; 32]).public_key(), SecretKey::new(&[2; 32]).public_key());
        let servers = [(first, ServerRole::ALL.into()), (second, [ServerRole::Outbox].into())];
        let servers = servers.map(|(server, roles)| ServerUsage { server, roles });
        let text = ServerUsage::format_list(&servers);
        assert_eq!(text, format!("U\n7 {first}\n1 {second}"));
        assert_eq!(ServerUsage::parse_list(&text), Ok(servers.to_vec()));
        let with_bad_lines = format!(
            "U\n0 {first}\n9 {first}\nx\n2 {}",
            first.to_string().replace("mopub", "mosrv")
        );
        assert_eq!(
            ServerUsage::parse_list(&with_bad_lines),
            Ok(vec![ServerUsage { server: first, roles: [ServerRole::Inbox].into() }])
        );
        assert!(
            ServerUsage::format_list(&vec![servers[0].clone(); 20]).len() <= MAX_BOOTSTRAP_BYTES
        );
        let urls = ["mosaic://a.org".to_owned(), "mosaicwss://a.org".to_owned()];
        let text = format_server_urls(&urls);
        assert_eq!(
            (parse_server_urls(&text), ServerUsage::parse_list(&text)),
            (Ok(urls.to_vec()), Err(MalformedMessage))
        );
    }

    #[test]
    fn payload_requires_valid_user_signature() {
        let key = SecretKey::new(&[1; 32]);
        let bootstrap = Bootstrap::sign(&key, BootstrapKind::User, 5, "U".into());
        let payload = bootstrap.to_payload();
        assert_eq!(Bootstrap::from_payload(key.public_key(), &payload), Ok(bootstrap));
        let other = SecretKey::new(&[2; 32]).public_key();
        for (key, invalid) in [
            (other, &payload[..]),
            (key.public_key(), &payload[..72]),
            (key.public_key(), &payload[..40]),
            (key.public_key(), &[&payload[..], &[b'x'; 1000]].concat()),
        ] {
            assert_eq!(Bootstrap::from_payload(key, invalid), Err(MalformedMessage));
        }
    }
}
