//! Users, their devices, and the credentials that tie a device to a user.
//!
//! A user is named by the id and signing key of its first device. Any device of a user can certify
//! another device. A credential holds the whole chain of certificates, so every member reaches the
//! same verdict on it without asking the relay.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};
use openmls::prelude::{BasicCredential, Credential, CredentialWithKey, SignatureScheme};
use openmls_traits::signatures::{Signer, SignerError};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};

use crate::{bytes::Bytes, error::Error};

/// The longest chain of certificates. A credential then still fits into a key package of 4 KiB.
const MAX_CERTIFICATES: usize = 12;
/// The longest contact link, with an id and a URL whose every byte is percent-encoded.
const MAX_LINK_BYTES: usize = 1300;
/// The relay's limit for device ids and message ids.
const MAX_ID_BYTES: usize = 128;

/// Returns `true` if the text is valid as a device id or a message id.
pub(crate) fn is_valid_id(id: &str) -> bool {
    (1..=MAX_ID_BYTES).contains(&id.len()) && !id.chars().any(char::is_control)
}

/// A contact link, with the parts that groups use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Link {
    pub(crate) text: String,
    pub(crate) id: String,
    /// The Ed25519 public key.
    pub(crate) key: Bytes,
    pub(crate) relay: String,
}

impl Link {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let text = Some(text.trim()).filter(|text| text.len() <= MAX_LINK_BYTES)?;
        let parts: Vec<_> = text.strip_prefix("heliograph:contact/v2/")?.split('/').collect();
        let [id, encryption_key, signing_key, relay] = parts[..] else { return None };
        let decode_text = |part| Some(percent_decode_str(part).decode_utf8().ok()?.into_owned());
        let decode_key = |part| URL_SAFE_NO_PAD.decode(part).ok().filter(|key| key.len() == 32);
        decode_key(encryption_key)?;
        Some(Self {
            text: text.to_owned(),
            id: decode_text(id).filter(|id| is_valid_id(id))?,
            key: decode_key(signing_key)?.into(),
            relay: decode_text(relay).filter(|url| !url.chars().any(char::is_control))?,
        })
    }

    /// Returns `true` if both links have the same id and signing key.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.id == other.id && self.key == other.key
    }
}

impl TryFrom<String> for Link {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Error> {
        Self::parse(&text).ok_or(Error::InvalidContact)
    }
}

impl From<Link> for String {
    fn from(link: Link) -> Self {
        link.text
    }
}

/// The statement of one device that another device belongs to the same user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Certificate {
    device: String,
    key: Bytes,
    signature: Bytes,
}

/// A device and its user. The JSON form is the identity in an MLS basic credential.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    #[serde(rename = "link")]
    pub(crate) user: Link,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    certificates: Vec<Certificate>,
}

impl Identity {
    /// Returns the identity of a user's first device.
    pub(crate) fn first_device(user: Link) -> Self {
        Self { user, certificates: Vec::new() }
    }

    /// Parses the credential of an MLS leaf, without verifying its certificates.
    pub(crate) fn from_leaf(credential: &Credential, signature_key: &[u8]) -> Option<Self> {
        let credential = BasicCredential::try_from(credential.clone()).ok()?;
        let identity: Self = serde_json::from_slice(credential.identity()).ok()?;
        (**identity.key() == *signature_key).then_some(identity)
    }

    pub(crate) fn to_credential(&self) -> CredentialWithKey {
        let json = serde_json::to_vec(self).expect("an identity has only text and bytes");
        CredentialWithKey {
            credential: BasicCredential::new(json).into(),
            signature_key: self.key().to_vec().into(),
        }
    }

    pub(crate) fn device(&self) -> &str {
        self.certificates.last().map_or(&self.user.id, |certificate| &certificate.device)
    }

    /// Returns the device's signing key.
    pub(crate) fn key(&self) -> &Bytes {
        self.certificates.last().map_or(&self.user.key, |certificate| &certificate.key)
    }

    /// Returns the keys from the user's first device to this device. Each key certified the next.
    pub(crate) fn chain(&self) -> impl Iterator<Item = &Bytes> {
        [&self.user.key].into_iter().chain(self.certificates.iter().map(|next| &next.key))
    }

    /// Returns `true` if each certificate was signed by the key before it.
    pub(crate) fn is_authentic(&self) -> bool {
        let verify = |(issuer, certificate): (&Bytes, &Certificate)| {
            let issuer = VerifyingKey::try_from(&**issuer).ok()?;
            let signature = Signature::from_slice(&certificate.signature).ok()?;
            let is_well_formed = certificate.key.len() == 32 && is_valid_id(&certificate.device);
            let text = self.certified_text(&certificate.device, &certificate.key);
            issuer.verify_strict(&text, &signature).ok().filter(|()| is_well_formed)
        };
        self.certificates.len() <= MAX_CERTIFICATES
            && self.chain().zip(&self.certificates).all(|pair| verify(pair).is_some())
    }

    /// Returns the identity of another device of the same user. `signer` is this device's key.
    pub(crate) fn certify(&self, signer: &DeviceKey, device: &Link) -> Result<Self, Error> {
        if self.certificates.len() >= MAX_CERTIFICATES {
            return Err(Error::InvalidArgument(
                "this device is too many steps away from the user's first device. Add the new \
                 device from an older device.",
            ));
        }
        let signature = signer.0.sign(&self.certified_text(&device.id, &device.key));
        let mut identity = self.clone();
        identity.certificates.push(Certificate {
            device: device.id.clone(),
            key: device.key.clone(),
            signature: signature.to_bytes().to_vec().into(),
        });
        Ok(identity)
    }

    /// The first line is neither a relay's name nor an MLS label, so the signature is valid for
    /// nothing else that the key signs.
    fn certified_text(&self, device: &str, key: &[u8]) -> Vec<u8> {
        let names = format!("heliograph device 1\n{}\n{device}\n", self.user.id);
        [names.as_bytes(), &self.user.key, key].concat()
    }
}

/// A user's statement that one of its devices was removed for good.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Revocation {
    /// The signing key of the removed device.
    pub(crate) key: Bytes,
    /// The keys that the removed device had certified, and that stay valid.
    pub(crate) kept: Vec<Bytes>,
}

impl Revocation {
    /// Returns `true` for the removed device, and for devices that it certified afterward.
    pub(crate) fn covers(&self, identity: &Identity) -> bool {
        let successors = identity.chain().skip(1).map(Some).chain([None]);
        identity.chain().zip(successors).any(|(key, next)| {
            *key == self.key && !next.is_some_and(|next| self.kept.contains(next))
        })
    }
}

/// The private Ed25519 key of this device.
pub(crate) struct DeviceKey(SigningKey);

impl DeviceKey {
    pub(crate) fn from_secret(secret: &[u8]) -> Option<Self> {
        SigningKey::try_from(secret).ok().map(Self)
    }

    pub(crate) fn public_key(&self) -> Bytes {
        self.0.verifying_key().as_bytes()[..].into()
    }
}

impl Signer for DeviceKey {
    fn sign(&self, payload: &[u8]) -> Result<Vec<u8>, SignerError> {
        Ok(self.0.sign(payload).to_bytes().to_vec())
    }

    fn signature_scheme(&self) -> SignatureScheme {
        SignatureScheme::ED25519
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device(id: &str) -> (DeviceKey, Link) {
        let key = DeviceKey::from_secret(&Bytes::random(32)).unwrap();
        let public = URL_SAFE_NO_PAD.encode(&*key.public_key());
        let text = format!("heliograph:contact/v2/{id}/{public}/{public}/http%3A%2F%2Fr");
        (key, Link::parse(&text).unwrap())
    }

    #[test]
    fn certificate_is_valid_only_for_its_user_device_and_issuer() {
        let [(alice_key, alice), (eve_key, eve), (_, phone)] =
            ["alice", "eve", "phone"].map(device);
        let first = Identity::first_device(alice);
        let genuine = first.certify(&alice_key, &phone).unwrap();
        assert!(genuine.is_authentic());
        assert_eq!((genuine.device(), genuine.key()), ("phone", &phone.key));

        assert!(!first.certify(&eve_key, &phone).unwrap().is_authentic());
        let changes: [&dyn Fn(&mut Identity); 3] = [
            &|identity| identity.certificates[0].device = "tablet".into(),
            &|identity| identity.certificates[0].key = eve.key.clone(),
            &|identity| identity.user.id = "eve".into(),
        ];
        for change in changes {
            let mut forged = genuine.clone();
            change(&mut forged);
            assert!(!forged.is_authentic());
        }
    }

    #[test]
    fn revocation_covers_later_certificates_of_the_removed_device() {
        let [(key, alice), (_, phone), (_, thief)] = ["alice", "phone", "thief"].map(device);
        let first = Identity::first_device(alice);
        let revocation = Revocation { key: first.key().clone(), kept: vec![phone.key.clone()] };
        assert!(revocation.covers(&first));
        assert!(!revocation.covers(&first.certify(&key, &phone).unwrap()));
        assert!(revocation.covers(&first.certify(&key, &thief).unwrap()));
    }
}
