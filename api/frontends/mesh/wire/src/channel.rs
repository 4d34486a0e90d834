//! Channel encryption with a key shared by a group.
//!
//! Any holder of the key can read all traffic on the channel and impersonate any sender.

use aes::{Aes128, Aes256};
use ctr::{
    Ctr32BE,
    cipher::{KeyIvInit as _, StreamCipher as _},
};
use zeroize::Zeroizing;

use crate::{Data, MalformedPacket, NodeNum};

/// The factory default channel key. A 1-byte key `n` is shorthand for this key with `n - 1` added
/// to its last byte.
const DEFAULT_KEY: [u8; 16] = [
    0xd4, 0xf1, 0xbb, 0x3a, 0x20, 0x29, 0x07, 0x59, 0xf0, 0xbc, 0xff, 0xab, 0xcf, 0x4e, 0x69, 0x01,
];

/// The error returned when a channel key is longer than 32 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("channel key must be at most 32 bytes")]
pub struct KeyTooLong;

/// A Meshtastic channel, consisting of a name and a shared key.
#[derive(Clone, derive_more::Debug)]
// `Debug` redacts the channel to keep its key out of logs.
#[debug("Channel(…)")]
pub struct Channel {
    name: String,
    /// The AES key of 16 or 32 bytes, or empty if the channel is unencrypted.
    key: Zeroizing<Vec<u8>>,
}

impl Channel {
    /// Creates a channel from a radio's settings. `key` is the decoded form of the Base64 key that
    /// the Meshtastic app shows.
    ///
    /// If the name is empty on the radio, pass the name of its modem preset, usually `LongFast`.
    ///
    /// # Errors
    /// Returns [`KeyTooLong`] if `key` is longer than 32 bytes.
    pub fn new(name: &str, key: &[u8]) -> Result<Self, KeyTooLong> {
        let mut expanded = Zeroizing::new(key.to_vec());
        match *key {
            [] | [0] => expanded.clear(),
            [index] => {
                *expanded = DEFAULT_KEY.to_vec();
                expanded[15] = expanded[15].wrapping_add(index - 1);
            }
            _ if key.len() <= 16 => expanded.resize(16, 0),
            _ if key.len() <= 32 => expanded.resize(32, 0),
            _ => return Err(KeyTooLong),
        }
        Ok(Self { name: name.to_owned(), key: expanded })
    }

    /// Returns the channel name used in topics and envelopes.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns `true` if anyone can read the channel, because its key is missing, all zeros or one
    /// of the default keys. The name does not matter, and neither does the notation of the key.
    pub fn is_public(&self) -> bool {
        let is_default = self.key.len() == DEFAULT_KEY.len() && self.key[..15] == DEFAULT_KEY[..15];
        is_default || self.key.iter().all(|byte| *byte == 0)
    }

    /// Returns the 1-byte channel hash that packets carry. Different channels can have the same
    /// hash.
    pub fn hash(&self) -> u8 {
        self.name.bytes().chain(self.key.iter().copied()).fold(0, |hash, byte| hash ^ byte)
    }

    /// Encrypts a packet's payload. `from` and `id` form the nonce, so a node must never reuse a
    /// packet id.
    pub fn encrypt(&self, data: &Data, from: NodeNum, id: u32) -> Vec<u8> {
        let mut bytes = data.to_bytes();
        self.apply_keystream(&mut bytes, from, id);
        bytes
    }

    /// Decrypts the payload of the packet with sender `from` and packet id `id`.
    ///
    /// # Errors
    /// Returns [`MalformedPacket`] if the result is not a valid message, usually because the key is
    /// wrong. The cipher is unauthenticated, so a wrong key occasionally produces garbage instead.
    pub fn decrypt(&self, bytes: &[u8], from: NodeNum, id: u32) -> Result<Data, MalformedPacket> {
        let mut bytes = Zeroizing::new(bytes.to_vec());
        self.apply_keystream(&mut bytes, from, id);
        Data::parse(&bytes)
    }

    /// Applies the AES-CTR keystream, which both encrypts and decrypts.
    fn apply_keystream(&self, bytes: &mut [u8], from: NodeNum, id: u32) {
        let mut iv = [0; 16];
        iv[..4].copy_from_slice(&id.to_le_bytes());
        iv[8..12].copy_from_slice(&from.0.to_le_bytes());
        match self.key.len() {
            0 => {}
            16 => Ctr32BE::<Aes128>::new_from_slices(&self.key, &iv)
                .expect("the key and IV lengths match the cipher")
                .apply_keystream(bytes),
            _ => Ctr32BE::<Aes256>::new_from_slices(&self.key, &iv)
                .expect("the key and IV lengths match the cipher")
                .apply_keystream(bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand_key(psk: &[u8]) -> Vec<u8> {
        Channel::new("", psk).unwrap().key.to_vec()
    }

    #[test]
    fn short_keys_are_expanded() {
        assert_eq!(expand_key(&[1]), DEFAULT_KEY);
        assert_eq!(expand_key(&[3])[..15], DEFAULT_KEY[..15]);
        assert_eq!(expand_key(&[3])[15], 3);
        assert!(expand_key(&[0]).is_empty() && expand_key(&[]).is_empty());
        assert_eq!(expand_key(&[7, 7]), [&[7, 7][..], &[0; 14]].concat());
        assert_eq!(expand_key(&[7; 17]), [&[7; 17][..], &[0; 15]].concat());
        assert_eq!(Channel::new("", &[7; 33]).unwrap_err(), KeyTooLong);
        assert_eq!(Channel::new("LongFast", &[1]).unwrap().hash(), 8);
    }

    #[test]
    fn only_well_known_keys_make_a_channel_public() {
        for key in [&[][..], &[0], &[1], &[255], &DEFAULT_KEY, &expand_key(&[9]), &[0; 32]] {
            assert!(Channel::new("Secret", key).unwrap().is_public(), "{key:?}");
        }
        for key in [&[1, 2][..], &[7; 16], &[DEFAULT_KEY, [7; 16]].concat()] {
            assert!(!Channel::new("LongFast", key).unwrap().is_public(), "{key:?}");
        }
    }

    #[test]
    fn encryption_round_trips_for_every_key_length() {
        let data = Data::text("over the hills");
        for length in [0, 1, 16, 32] {
            let channel = Channel::new("Hikers", &vec![9; length]).unwrap();
            let encrypted = channel.encrypt(&data, NodeNum(7), 8);
            assert_eq!(encrypted == data.to_bytes(), length == 0);
            assert_eq!(channel.decrypt(&encrypted, NodeNum(7), 8).unwrap(), data);
            if length > 0 {
                assert_ne!(channel.decrypt(&encrypted, NodeNum(7), 9), Ok(data.clone()));
                assert_ne!(channel.decrypt(&encrypted, NodeNum(8), 8), Ok(data.clone()));
            }
        }
    }
}
