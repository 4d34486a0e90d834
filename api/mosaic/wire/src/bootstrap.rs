//! Which servers a user has, and where a server is: short texts in the DHT of BitTorrent, signed by whom they are about
//! (BEP 44).

use std::{collections::BTreeSet, fmt, str::FromStr};

use ed25519_dalek::{Signature, Signer as _};
use serde::{
    Deserialize, Serialize,
    de::{IntoDeserializer as _, value::Error},
};

use crate::{MalformedMessage, PublicKey, SecretKey, array_at};

/// The longest text.
pub const MAX_BOOTSTRAP_BYTES: usize = 983;
/// Servers that one text has room for.
const MAX_SERVERS: usize = 16;

/// What a text is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum BootstrapKind {
    /// Which servers a user has.
    User,
    /// Where a server is.
    Server,
}

impl BootstrapKind {
    /// By which the two are told apart that one key may have.
    pub fn salt(self) -> &'static str {
        match self {
            Self::User => "mub25",
            Self::Server => "msb24",
        }
    }
}

/// A text as it stands there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bootstrap {
    /// What it is about.
    pub kind: BootstrapKind,
    /// Whose it is.
    pub key: PublicKey,
    /// Rises with each new text: the highest one counts.
    pub seq: i64,
    /// The text.
    pub text: String,
    /// By the key, in ordinary Ed25519.
    pub signature: [u8; 64],
}

impl Bootstrap {
    /// Signs a text.
    pub fn sign(key: &SecretKey, kind: BootstrapKind, seq: i64, text: String) -> Self {
        let signature = key.0.sign(&signing_input(kind, seq, &text)).to_bytes();
        Self { kind, key: key.public_key(), seq, text, signature }
    }

    /// What a user hands to a server to be told, which is the payload of a
    /// [`Kind::BOOTSTRAP`](crate::Kind::BOOTSTRAP): number (8 bytes, the highest first), signature (64), text.
    pub fn to_payload(&self) -> Vec<u8> {
        [&self.seq.to_be_bytes()[..], &self.signature, self.text.as_bytes()].concat()
    }

    /// Reads what a user handed to a server.
    ///
    /// # Errors
    /// Where the user has not signed it, or it is too long.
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

/// What is signed (BEP 44).
fn signing_input(kind: BootstrapKind, seq: i64, text: &str) -> Vec<u8> {
    let salt = kind.salt();
    format!("4:salt{}:{salt}3:seqi{seq}e1:v{}:{text}", salt.len(), text.len()).into_bytes()
}

/// What a server is to its users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServerRole {
    /// It keeps what they publish.
    Outbox,
    /// It keeps what others publish for everybody and notify them of.
    Inbox,
    /// It keeps what others write to them, and gives it to nobody else.
    Encryption,
}

impl ServerRole {
    /// All there are, in the order of their bits in users' texts.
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

/// A server that a user has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerUsage {
    /// Its key.
    pub server: PublicKey,
    /// For what.
    pub roles: BTreeSet<ServerRole>,
}

impl ServerUsage {
    /// The text that names these, the preferred ones first, as far as there is room.
    pub fn format_list(servers: &[Self]) -> String {
        let lines = servers.iter().take(MAX_SERVERS);
        let lines = lines.map(|Self { server, roles }| {
            let bits: u8 = roles.iter().map(|role| role.bit()).sum();
            format!("\n{bits} {server}")
        });
        format!("U{}", lines.collect::<String>())
    }

    /// The servers that a user's text names. Lines that nobody understands are passed over.
    ///
    /// # Errors
    /// Where it is no user's text.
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

/// The text that says where a server is: addresses, the preferred ones first.
pub fn format_server_urls(urls: &[String]) -> String {
    urls.iter().fold("S".to_owned(), |text, url| format!("{text}\n{url}"))
}

/// The addresses that a server's text has.
///
/// # Errors
/// Where it is no server's text.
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
