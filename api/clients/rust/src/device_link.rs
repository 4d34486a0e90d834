//! Linking of several devices that belong to one person.
//!
//! Each linked device receives copies of the other's messages and decrypts them with the other's
//! key. The devices exchange their keys encrypted with a secret that the relay never sees.

use std::{fmt, str::FromStr, time::Duration};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use heliograph_cluster_api::model::DeviceId;
use heliograph_mosa_wire::devices::{LinkList, LinkRequest, LinkResponse};
use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::{Client, ClientError, CryptoError, DeviceEncryptionKey, DeviceKey, rest::parse};

const PATH: &str = "/api/v1/devices/link";
/// The prefix of every code that links two devices of the same person.
const SCHEME: &str = "heliograph:link/";
/// Length of the secret that the two devices share, in bytes.
const SECRET_BYTES: usize = 32;

/// A code for linking two devices, so that each receives copies of the other's messages. The user
/// passes it from one device to the other as text or a QR code.
///
/// The code has two parts. One is a secret that only the two devices know. The other is issued by
/// the server, can be used once, and is valid for 10 minutes.
#[derive(Clone, PartialEq, Eq)]
pub struct LinkCode {
    code: String,
    secret: [u8; SECRET_BYTES],
}

/// Error returned when a string is not a valid [`LinkCode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid link code: expected a line such as heliograph:link/1a2b-…, as shown by the other \
     device"
)]
pub struct ParseLinkCodeError;

impl fmt::Debug for LinkCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LinkCode(…)")
    }
}

impl fmt::Display for LinkCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}", self.code, URL_SAFE_NO_PAD.encode(self.secret))
    }
}

impl FromStr for LinkCode {
    type Err = ParseLinkCodeError;

    fn from_str(text: &str) -> Result<Self, ParseLinkCodeError> {
        let parts = text.trim().strip_prefix(SCHEME).and_then(|parts| parts.split_once('/'));
        let (code, secret) = parts.ok_or(ParseLinkCodeError)?;
        let secret = URL_SAFE_NO_PAD.decode(secret).ok().and_then(|bytes| bytes.try_into().ok());
        Ok(Self { code: code.to_owned(), secret: secret.ok_or(ParseLinkCodeError)? })
    }
}

/// The role of a device when two devices are linked and exchange their keys. The initiator shows
/// the link code, and the responder reads that code.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LinkRole {
    Initiator,
    Responder,
}

impl LinkCode {
    /// Derives the key with which two devices encrypt their private keys when they are linked. It
    /// comes from the secret in the link code, which only those two devices know.
    fn shared_key(&self) -> DeviceEncryptionKey {
        let name = DeviceId::new("link").expect("the literal is a valid device id");
        DeviceEncryptionKey::new(name, &DeviceKey::from_secret(&self.secret))
    }

    fn wrap_key(&self, role: LinkRole, own_key: &DeviceEncryptionKey) -> String {
        let (shared_key, contact) = (self.shared_key(), own_key.contact());
        let plaintext = [&own_key.private()[..], contact.device.as_str().as_bytes()].concat();
        let ciphertext = shared_key.encrypt(&shared_key.contact(), role.name(), &plaintext);
        STANDARD.encode(ciphertext.expect("a derived public key is valid"))
    }

    fn unwrap_key(
        &self,
        role: LinkRole,
        device: &DeviceId,
        wrapped: &str,
    ) -> Result<DeviceEncryptionKey, CryptoError> {
        let (shared_key, ciphertext) =
            (self.shared_key(), STANDARD.decode(wrapped).map_err(|_| CryptoError)?);
        let plaintext = shared_key.decrypt(&shared_key.contact(), role.name(), &ciphertext)?;
        let (private, name) = plaintext.split_first_chunk().ok_or(CryptoError)?;
        // The relay reported `device`, and the relay is not trusted. Check that `device` equals the
        // device id that was encrypted together with the key.
        match name == device.as_str().as_bytes() {
            true => DeviceEncryptionKey::from_private(device.clone(), private),
            false => Err(CryptoError),
        }
    }
}

impl LinkRole {
    fn name(self) -> &'static str {
        match self {
            Self::Initiator => "shows",
            Self::Responder => "reads",
        }
    }
}

impl Client {
    /// Creates a link code to enter on another device of the same person.
    ///
    /// The device that uses the code gets the private key `own_key`, so the code is a secret.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected.
    ///
    /// # Panics
    /// Panics if the operating system's random number generator fails.
    pub async fn offer_link(
        &self,
        key: &DeviceKey,
        own_key: &DeviceEncryptionKey,
    ) -> Result<LinkCode, ClientError> {
        let mut offer = LinkCode { code: String::new(), secret: [0; SECRET_BYTES] };
        getrandom::fill(&mut offer.secret).expect("the OS random number generator is available");
        match self.post_link(key, own_key, &offer, LinkRole::Initiator).await? {
            LinkResponse::Offered { code, .. } => Ok(LinkCode { code, ..offer }),
            LinkResponse::Linked { .. } => Err(ClientError::InvalidResponse),
        }
    }

    /// Links this device with the device that created `code`, and returns that device's encryption
    /// key.
    ///
    /// This call sends `own_key`, a private key, to the creator of the code. Warn the user and ask
    /// for confirmation first, because an attacker can send the user a code.
    ///
    /// The inner result is an error if the returned key was not encrypted by that device.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `link_invalid` if the code has expired or was already used.
    pub async fn accept_link(
        &self,
        key: &DeviceKey,
        own_key: &DeviceEncryptionKey,
        code: &LinkCode,
    ) -> Result<Result<DeviceEncryptionKey, CryptoError>, ClientError> {
        match self.post_link(key, own_key, code, LinkRole::Responder).await? {
            LinkResponse::Linked { device_id, keys, .. } => {
                Ok(code.unwrap_key(LinkRole::Initiator, &device_id, &keys))
            }
            LinkResponse::Offered { .. } => Err(ClientError::InvalidResponse),
        }
    }

    async fn post_link(
        &self,
        key: &DeviceKey,
        own_key: &DeviceEncryptionKey,
        code: &LinkCode,
        role: LinkRole,
    ) -> Result<LinkResponse, ClientError> {
        let request = LinkRequest {
            code: (role == LinkRole::Responder).then(|| code.code.clone()),
            keys: code.wrap_key(role, own_key),
            public_key: STANDARD.encode(key.public_key()),
            proof: self.ownership_proof(&own_key.contact().device, key).await?,
        };
        self.send_json(Method::POST, PATH, &request).await
    }

    /// Lists the devices that are linked with this device.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected.
    pub async fn linked_devices(&self) -> Result<Vec<DeviceId>, ClientError> {
        let response = self.call_authenticated(Method::GET, PATH, None, Duration::ZERO).await?;
        Ok(parse::<LinkList>(&response)?.links.into_iter().map(|link| link.device_id).collect())
    }

    /// Returns the encryption key of the device that accepted `code`, or `None` if no device has
    /// yet.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected.
    pub async fn poll_link(
        &self,
        code: &LinkCode,
    ) -> Result<Option<DeviceEncryptionKey>, ClientError> {
        let response = self.call_authenticated(Method::GET, PATH, None, Duration::ZERO).await?;
        let links = parse::<LinkList>(&response)?.links;
        let mut keys = links
            .iter()
            .map(|link| code.unwrap_key(LinkRole::Responder, &link.device_id, &link.keys));
        Ok(keys.find_map(Result::ok))
    }

    /// Removes the link with another device, in both directions.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected.
    pub async fn unlink(&self, device: &DeviceId) -> Result<(), ClientError> {
        let device = utf8_percent_encode(device.as_str(), NON_ALPHANUMERIC);
        let path = format!("{PATH}/{device}");
        self.call_authenticated(Method::DELETE, &path, None, Duration::ZERO).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_unwraps_only_with_matching_code_role_and_device() {
        let device = |name| DeviceId::new(name).unwrap();
        let own_key = DeviceEncryptionKey::new(device("phone"), &DeviceKey::generate());
        let code = LinkCode { code: "1a2b-3c4d".into(), secret: [7; SECRET_BYTES] };
        let parsed: LinkCode = format!(" {code}\n").parse().unwrap();
        assert_eq!(parsed, code);
        let wrapped = code.wrap_key(LinkRole::Initiator, &own_key);
        let unwrapped = parsed.unwrap_key(LinkRole::Initiator, &device("phone"), &wrapped).unwrap();
        assert_eq!(unwrapped.contact(), own_key.contact());
        // Check three attacks that the relay could try on the encrypted key: claim that it is from
        // another device, send it back to its sender, and decrypt it with a guessed secret. Each
        // must fail.
        assert!(parsed.unwrap_key(LinkRole::Initiator, &device("mallory"), &wrapped).is_err());
        assert!(parsed.unwrap_key(LinkRole::Responder, &device("phone"), &wrapped).is_err());
        let guessed = LinkCode { secret: [8; SECRET_BYTES], ..code };
        assert!(guessed.unwrap_key(LinkRole::Initiator, &device("phone"), &wrapped).is_err());
        for text in ["", "1a2b-3c4d", "heliograph:link/1a2b", "heliograph:link/1a2b/AAAA"] {
            assert_eq!(text.parse::<LinkCode>(), Err(ParseLinkCodeError), "{text}");
        }
    }
}
