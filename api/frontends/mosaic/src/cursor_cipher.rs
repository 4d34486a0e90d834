//! Encrypts the positions at which queries continue.
//!
//! A query may stop at a record that the client must not read. A plain position would reveal that
//! record's id and timestamp.

use heliograph_mosaic_wire::Cursor;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use crate::records::rows::RecordPosition;

/// Size of a cursor's header: the nonce, padded so that the cursor is a multiple of 8 bytes. The
/// encrypted position and the authentication tag follow.
const HEADER_BYTES: usize = 16;

/// Converts between record positions and cursors. All nodes derive the same keys.
pub(crate) struct CursorCipher {
    key: LessSafeKey,
    nonce_key: [u8; 32],
}

impl CursorCipher {
    pub(crate) fn new(server_secret: &[u8; 32]) -> Self {
        let key = blake3::derive_key("heliograph mosaic cursor key", server_secret);
        let key = UnboundKey::new(&CHACHA20_POLY1305, &key).expect("the key has 32 bytes");
        let nonce_key = blake3::derive_key("heliograph mosaic cursor nonce", server_secret);
        Self { key: LessSafeKey::new(key), nonce_key }
    }

    /// Returns the cursor for the records after `position`.
    pub(crate) fn encrypt(&self, RecordPosition(mut position): RecordPosition) -> Cursor {
        // The nonce is a keyed hash of the position, so it repeats only with the same plaintext.
        let hash = blake3::keyed_hash(&self.nonce_key, &position);
        let header = &hash.as_bytes()[..HEADER_BYTES];
        let tag = self
            .key
            .seal_in_place_separate_tag(nonce(header), Aad::from(header), &mut position)
            .expect("a position is short enough to encrypt");
        let bytes = [header, &position, tag.as_ref()].concat();
        Cursor(bytes.try_into().expect("a cursor holds a header, a position and a tag"))
    }

    /// Returns the position in a cursor, or `None` if this server did not issue the cursor.
    pub(crate) fn decrypt(&self, Cursor(mut bytes): Cursor) -> Option<RecordPosition> {
        let (header, body) = bytes.split_at_mut(HEADER_BYTES);
        let position = self.key.open_in_place(nonce(header), Aad::from(&*header), body).ok()?;
        RecordPosition::from_key(position)
    }
}

fn nonce(header: &[u8]) -> Nonce {
    Nonce::try_assume_unique_for_key(&header[..NONCE_LEN]).expect("the slice has the right length")
}
