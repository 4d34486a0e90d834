//! The audience of a packet, which also applies to everything that the relay learns from it.
//!
//! The relay has the keys of private channels, and its gateways overhear packets for other nodes.
//! It may route with all of that knowledge, but any stranger can create an account. Each packet
//! therefore gets an [`Audience`] when it is decoded, and its content is handled in one of 3 ways:
//!
//! - Content for [`Audience::Everyone`] is stored as plain values that any account may see.
//! - A name for a smaller audience is a [`PrivateName`], which only that audience can retrieve.
//! - A position or a measurement for a smaller audience is not decoded.

use serde::{Deserialize, Serialize};

use crate::channel_catalog::ChannelNumber;

/// Maximum number of audiences for which a radio's name is stored. A radio has at most 8 channels,
/// and usually announces itself on one of them.
const MAX_PRIVATE_NAMES: usize = 8;

/// The recipients for which the sender meant a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Audience {
    /// A broadcast on a public channel, whose sender allows the upload to the Internet.
    Everyone,
    /// A broadcast on a public channel, whose sender has "OK to MQTT" off.
    RadiosInRange,
    /// A broadcast on a channel with a secret key.
    Channel(ChannelNumber),
    /// A packet for the node with this number, on any channel or encrypted end to end.
    Node(u32),
    /// A text for a gateway in plaintext mode, which stands in for the web users.
    PlaintextGateway,
    /// A broadcast that the relay cannot decrypt.
    Unknown,
}

impl Audience {
    /// Returns `true` for a broadcast on a public channel, with or without "OK to MQTT".
    pub(crate) fn is_public_broadcast(self) -> bool {
        matches!(self, Self::Everyone | Self::RadiosInRange)
    }
}

/// The names that a radio announced on a private channel or to one node. They are empty if the
/// radio has "OK to MQTT" off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PrivateName {
    audience: Audience,
    long_name: String,
    short_name: String,
}

impl PrivateName {
    pub(crate) fn new(audience: Audience, long_name: String, short_name: String) -> Self {
        Self { audience, long_name, short_name }
    }
}

/// The latest [`PrivateName`] of a radio for each audience, most recent first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PrivateNames(Vec<PrivateName>);

impl PrivateNames {
    /// Stores `name`. If the list is full, a name for one node is dropped before that of a channel.
    pub(crate) fn insert(&mut self, name: PrivateName) {
        self.0.retain(|other| other.audience != name.audience);
        if self.0.len() >= MAX_PRIVATE_NAMES {
            let oldest = self.0.iter().rposition(|it| matches!(it.audience, Audience::Node(_)));
            self.0.remove(oldest.unwrap_or(self.0.len() - 1));
        }
        self.0.insert(0, name);
    }

    /// Returns the long name and the short name that the radio announced to `audience`.
    pub(crate) fn get(&self, audience: Audience) -> Option<(String, String)> {
        let name = self.0.iter().find(|name| name.audience == audience)?;
        Some((name.long_name.clone(), name.short_name.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_for_single_nodes_do_not_displace_name_for_channel() {
        let (mut names, channel) = (PrivateNames::default(), Audience::Channel(ChannelNumber(1)));
        for audience in [channel].into_iter().chain((0..50).map(Audience::Node)) {
            names.insert(PrivateName::new(audience, "Hut".into(), "H".into()));
        }
        assert_eq!(names.0.len(), MAX_PRIVATE_NAMES);
        let audiences = [channel, Audience::Node(49), Audience::Node(0), Audience::Everyone];
        assert_eq!(audiences.map(|it| names.get(it).is_some()), [true, true, false, false]);
    }
}
