//! Contact links, with which the Meshtastic apps add a node and its public key to a radio.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use prost::Message;

use crate::{MalformedPacket, User};

/// The start of every contact link. The apps open such links themselves, and a browser does not
/// send the part after `#` to the server.
const URL_PREFIX: &str = "https://meshtastic.org/v/#";

/// The content of a contact link.
#[derive(Clone, PartialEq, Message)]
pub struct SharedContact {
    /// The contact's node number.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The contact's names and public key.
    #[prost(message, optional, tag = "2")]
    pub user: Option<User>,
}

impl SharedContact {
    /// Returns the contact link.
    pub fn to_url(&self) -> String {
        format!("{URL_PREFIX}{}", URL_SAFE_NO_PAD.encode(self.encode_to_vec()))
    }

    /// Parses a contact link.
    ///
    /// # Errors
    /// Returns [`MalformedPacket`] if `url` is not a contact link.
    pub fn from_url(url: &str) -> Result<Self, MalformedPacket> {
        let encoded = url.strip_prefix(URL_PREFIX).ok_or(MalformedPacket)?.trim_end_matches('=');
        let bytes = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| MalformedPacket)?;
        Ok(Self::decode(bytes.as_slice())?)
    }
}
