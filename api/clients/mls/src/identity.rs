//! The identity of an MLS leaf, and this device's signing key.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ed25519_dalek::{Signer as _, SigningKey};
use heliograph_roster::{Digest, Key, LinkProof, Roster, is_valid_id};
use openmls::prelude::{BasicCredential, Credential, CredentialWithKey, SignatureScheme};
use openmls_traits::signatures::{Signer, SignerError};
use serde::{Deserialize, Serialize};

use crate::{bytes::Bytes, error::Error};

/// The user and the device that an MLS leaf claims. Only a roster confirms the claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// The identity in the leaf's basic credential.
    pub(crate) user: Key,
    /// The leaf's signature key.
    pub(crate) device: Key,
}

impl Identity {
    pub(crate) fn from_leaf(credential: &Credential, signature_key: &[u8]) -> Option<Self> {
        let credential = BasicCredential::try_from(credential.clone()).ok()?;
        let user = Key(credential.identity().try_into().ok()?);
        Some(Self { user, device: Key(signature_key.try_into().ok()?) })
    }

    pub(crate) fn to_credential(self) -> CredentialWithKey {
        CredentialWithKey {
            credential: BasicCredential::new(self.user.0.to_vec()).into(),
            signature_key: self.device.0.to_vec().into(),
        }
    }

    pub(crate) fn is_listed(&self, roster: &Roster) -> bool {
        roster.is_listed(&self.user, &self.device)
    }
}

/// The private Ed25519 key of this device.
pub(crate) struct DeviceKey(pub(crate) SigningKey);

impl DeviceKey {
    /// Checks the secret and the id that an app has passed.
    pub(crate) fn parse(secret: &[u8], id: &str) -> Result<Self, Error> {
        let key = SigningKey::try_from(secret).ok().filter(|_| is_valid_id(id));
        key.map(Self).ok_or(Error::InvalidArgument("the device's id or secret is invalid"))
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

/// An invitation link: the id of a group, and the secret with which a guest signs itself in.
pub(crate) struct GroupLink {
    pub(crate) group: Digest,
    /// The digest of the record that created the link. Its signer vouches for the records before it.
    pub(crate) creation: Digest,
    pub(crate) secret: SigningKey,
}

impl GroupLink {
    const PREFIX: &str = "heliograph:group/v1/";

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (group, rest) = text.trim().strip_prefix(Self::PREFIX)?.split_once('/')?;
        let (creation, secret) = rest.split_once('/')?;
        let secret = Bytes::from(URL_SAFE_NO_PAD.decode(secret).ok()?);
        Some(Self {
            group: group.parse().ok()?,
            creation: creation.parse().ok()?,
            secret: SigningKey::try_from(&*secret).ok()?,
        })
    }

    /// Returns the `guest_proof` with which the device with this key registers.
    pub(crate) fn guest_proof(&self, device: &DeviceKey) -> Bytes {
        let proof = LinkProof::new(&self.secret, &self.group, &Key::of(&device.0));
        [&self.group.0[..], &proof.encode()].concat().into()
    }

    pub(crate) fn to_text(&self) -> String {
        let secret = URL_SAFE_NO_PAD.encode(self.secret.as_bytes());
        format!("{}{}/{}/{secret}", Self::PREFIX, self.group, self.creation)
    }
}

impl std::str::FromStr for GroupLink {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let reason = "an invitation link starts with heliograph:group/v1/";
        Self::parse(text).ok_or(Error::InvalidArgument(reason))
    }
}
