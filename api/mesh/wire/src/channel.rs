//! A channel: a name and a key that a group shares. Whoever has the key reads all of it, and can write in
//! everybody's name.

use std::fmt;

use aes::{Aes128, Aes256};
use ctr::{
    Ctr32BE,
    cipher::{KeyIvInit as _, StreamCipher as _},
};
use zeroize::Zeroizing;

use crate::{Data, MalformedPacket, NodeNum};

/// The key that nodes have from the factory; keys of one byte mean it, with that byte less one added to its last.
const DEFAULT_KEY: [u8; 16] = [
    0xd4, 0xf1, 0xbb, 0x3a, 0x20, 0x29, 0x07, 0x59, 0xf0, 0xbc, 0xff, 0xab, 0xcf, 0x4e, 0x69, 0x01,
];

/// A key that is longer than the longest, 32 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a channel's key has at most 32 bytes")]
pub struct KeyTooLong;

/// A channel.
#[derive(Clone)]
pub struct Channel {
    name: String,
    /// None, 16 or 32 bytes.
    key: Zeroizing<Vec<u8>>,
}

impl Channel {
    /// A channel as people enter it in their radio: `key` is what the app shows in Base64, decoded. Where the name
    /// is empty there, it is the one of the radio's preset here, `LongFast` for most.
    ///
    /// # Errors
    /// A key that is too long.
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

    /// Its name, as it stands in topics and envelopes.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// What packets show of it: a hint, since channels can share one.
    pub fn hash(&self) -> u8 {
        self.name.bytes().chain(self.key.iter().copied()).fold(0, |hash, byte| hash ^ byte)
    }

    /// Encrypts what a packet with these numbers carries. No two packets of a node may have one id.
    pub fn encrypt(&self, data: &Data, from: NodeNum, id: u32) -> Vec<u8> {
        let mut bytes = data.to_bytes();
        self.apply_keystream(&mut bytes, from, id);
        bytes
    }

    /// Reads what a packet with these numbers carries.
    ///
    /// # Errors
    /// What was encrypted with another key. A few of those are read as nonsense: nothing tells them apart.
    pub fn decrypt(&self, bytes: &[u8], from: NodeNum, id: u32) -> Result<Data, MalformedPacket> {
        let mut bytes = Zeroizing::new(bytes.to_vec());
        self.apply_keystream(&mut bytes, from, id);
        Data::parse(&bytes)
    }

    /// AES in counter mode: both ways are the same.
    fn apply_keystream(&self, bytes: &mut [u8], from: NodeNum, id: u32) {
        let mut iv = [0; 16];
        iv[..4].copy_from_slice(&id.to_le_bytes());
        iv[8..12].copy_from_slice(&from.0.to_le_bytes());
        match self.key.len() {
            0 => {}
            16 => Ctr32BE::<Aes128>::new_from_slices(&self.key, &iv)
                .expect("the lengths are right")
                .apply_keystream(bytes),
            _ => Ctr32BE::<Aes256>::new_from_slices(&self.key, &iv)
                .expect("the lengths are right")
                .apply_keystream(bytes),
        }
    }
}

/// Its key reaches no log.
impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Channel(…)")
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
