//! Simulates an attacker who has a node's disk and storage keys.
//!
//! The scanner decrypts everything that the keys can decrypt, including data that the stores have
//! deleted. It is written from `docs/reference/` and shares no code with the storage crate that it
//! checks.
//!
//! An encrypted body is a counter followed by the plaintext XORed with the AES-GCM keystream for
//! that key and counter. Each body follows its key id, so the scanner tries to decrypt after every
//! occurrence of a key id. False matches produce only noise.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use super::canary::Matcher;

/// Size in bytes of the largest row in the state store, including its framing.
const MAX_ROW_BYTES: usize = 70 << 10;
/// Upper bound on the size of a log entry. If the scanner reads a larger length, the bytes at that
/// position are not a log entry.
const MAX_ENTRY_BYTES: usize = 8 << 20;
/// Size of a snapshot's header. Blocks of `SNAPSHOT_BLOCK_BYTES` follow it, and only the last block
/// may be shorter.
const SNAPSHOT_HEADER_BYTES: usize = 32;
const SNAPSHOT_BLOCK_BYTES: usize = 65_560;

/// The test's marker strings (canaries) that were found in a node's data directory.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ScanResult {
    /// Names of the canaries (marker strings) that are readable on disk without any key.
    pub(super) plaintext: BTreeSet<&'static str>,
    /// Names of the canaries (marker strings) that are readable after decrypting with the node's
    /// storage keys.
    pub(super) decrypted: BTreeSet<&'static str>,
    /// The files in which each canary (marker string) was found.
    pub(super) locations: BTreeSet<(&'static str, PathBuf)>,
}

/// Reads the storage keys in a directory and returns them by key id.
pub(super) fn read_keys(dir: &Path) -> BTreeMap<u32, [u8; 32]> {
    let files = list_files(dir).into_iter().filter_map(|path| fs::read(path).ok());
    let keys = files.filter(|file| file.len() == 68 && file.starts_with(b"HELIOKEY"));
    let key = |file: Vec<u8>| {
        let key_id = u32::from_le_bytes(file[12..16].try_into().unwrap());
        (key_id, file[32..64].try_into().unwrap())
    };
    keys.map(key).collect()
}

/// Searches all files of a node's data directory for the test's marker strings. Decrypts the files
/// with the storage keys that are in the same directory.
pub(super) fn scan(data_dir: &Path, matcher: &Matcher) -> ScanResult {
    let keys = read_keys(&data_dir.join("keys"));
    assert!(!keys.is_empty(), "no storage keys found in {}", data_dir.display());
    let mut scanner =
        DiskScanner { keys, matcher, blob_keys: BTreeMap::new(), result: ScanResult::default() };
    let (chunks, others): (Vec<_>, Vec<_>) =
        list_files(data_dir).into_iter().partition(|path| path.starts_with(data_dir.join("blobs")));
    // The ballast files are allocated but never written. Scanning them would keep the node paused.
    for path in others.into_iter().filter(|path| !path.starts_with(data_dir.join("ballast"))) {
        // The file may have been deleted since the directory was listed.
        let Ok(file) = fs::read(&path) else { continue };
        scanner.scan_plaintext(&path, &file);
        scanner.scan_encrypted(&path, &file);
    }
    // Scan the chunk files of large messages and uploads last. Their encryption keys are stored in
    // the other files, so the keys are known only now.
    for path in chunks {
        let Ok(file) = fs::read(&path) else { continue };
        scanner.scan_plaintext(&path, &file);
        scanner.scan_blob_chunk(&path, &file);
    }
    scanner.result
}

fn list_files(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    let paths = entries.flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { list_files(&path) } else { vec![path] }).collect()
}

struct DiskScanner<'a> {
    keys: BTreeMap<u32, [u8; 32]>,
    matcher: &'a Matcher,
    /// The encryption key of each blob (the content of a large message or file) that the scan has
    /// found so far, by blob name.
    blob_keys: BTreeMap<[u8; 16], [u8; 32]>,
    result: ScanResult,
}

impl DiskScanner<'_> {
    fn scan_plaintext(&mut self, path: &Path, file: &[u8]) {
        for found in self.matcher.find(file) {
            self.result.plaintext.insert(found.canary);
            self.result.locations.insert((found.canary, path.to_owned()));
        }
    }

    fn scan_decrypted(&mut self, path: &Path, bytes: &[u8]) {
        for found in self.matcher.find(bytes) {
            self.result.decrypted.insert(found.canary);
            self.result.locations.insert((found.canary, path.to_owned()));
        }
        // Collect the encryption keys of blobs (large messages and files) from the decrypted data.
        // A blob is referenced by a 16-byte name followed by its 32-byte key. Both are MessagePack
        // binary values.
        for offset in 0..bytes.len().saturating_sub(51) {
            if bytes[offset..].starts_with(&[0xc4, 16])
                && bytes[offset + 18..].starts_with(&[0xc4, 32])
            {
                let name = bytes[offset + 2..offset + 18].try_into().unwrap();
                self.blob_keys.insert(name, bytes[offset + 20..offset + 52].try_into().unwrap());
            }
        }
    }

    /// Decrypts every part of `file` that may be encrypted with one of the node's storage keys, and
    /// searches the result for the test's marker strings.
    fn scan_encrypted(&mut self, path: &Path, file: &[u8]) {
        if file.starts_with(b"HELIOSEA") {
            let key_id = u32::from_be_bytes(file[12..16].try_into().unwrap());
            let Some(key) = self.keys.get(&key_id).copied() else { return };
            // Decrypt all blocks of the snapshot file and join them before searching. A marker
            // string may start in one block and end in the next.
            let blocks = file[SNAPSHOT_HEADER_BYTES..].chunks(SNAPSHOT_BLOCK_BYTES);
            let blocks = blocks.flat_map(|block| match decrypt(&key, block, block.len()) {
                Some(mut plaintext) => {
                    plaintext.truncate(plaintext.len().saturating_sub(20));
                    plaintext
                }
                None => Vec::new(),
            });
            self.scan_decrypted(path, &blocks.collect::<Vec<_>>());
            return;
        }
        let keys: Vec<(u32, [u8; 32])> =
            self.keys.iter().map(|(offset, key)| (*offset, *key)).collect();
        for (key_id, key) in keys {
            // Look for encrypted Raft log entries. Each entry starts with its length, the id of its
            // encryption key, and a checksum.
            for offset in find_offsets(file, key_id.to_le_bytes()).filter(|offset| *offset >= 4) {
                let length =
                    u32::from_le_bytes(file[offset - 4..offset].try_into().unwrap()) as usize;
                if length <= MAX_ENTRY_BYTES
                    && let Some(plaintext) =
                        decrypt(&key, &file[(offset + 8).min(file.len())..], length)
                {
                    self.scan_decrypted(path, &plaintext);
                }
            }
            // Look for encrypted data of the state store. Each page of rows, and each large row
            // that is stored alone, starts with the id of its encryption key in big-endian order.
            for offset in find_offsets(file, key_id.to_be_bytes()) {
                if let Some(plaintext) = decrypt(&key, &file[offset + 4..], MAX_ROW_BYTES) {
                    self.scan_decrypted(path, &plaintext);
                }
            }
        }
    }

    /// Decrypts one chunk file of a blob (a large message or file), and searches it for the test's
    /// marker strings. The file consists of a header, a checksum, and data that is encrypted with
    /// the blob's own key.
    fn scan_blob_chunk(&mut self, path: &Path, file: &[u8]) {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let name = name.get(..32).and_then(|name| hex::decode(name).ok()).unwrap_or_default();
        let Ok(name) = <[u8; 16]>::try_from(name) else { return };
        if let (Some(key), Some((nonce, body))) =
            (self.blob_keys.get(&name).copied(), file.get(44..).and_then(<[u8]>::split_first_chunk))
        {
            self.scan_decrypted(path, &apply_keystream(&key, *nonce, body));
        }
    }
}

/// Returns every offset at which `bytes` occurs in `file`.
fn find_offsets(file: &[u8], bytes: [u8; 4]) -> impl Iterator<Item = usize> {
    let found = file.iter().enumerate().filter(move |(_, byte)| **byte == bytes[0]);
    found.map(|(offset, _)| offset).filter(move |offset| file[*offset..].starts_with(&bytes))
}

/// Decrypts up to `length` bytes of `ciphertext`, whose first 8 bytes are the counter for the
/// nonce. Does not verify the AES-GCM authentication tag.
fn decrypt(key: &[u8; 32], ciphertext: &[u8], length: usize) -> Option<Vec<u8>> {
    let (counter, body) = ciphertext[..ciphertext.len().min(length)].split_first_chunk::<8>()?;
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(counter);
    Some(apply_keystream(key, nonce, body))
}

/// Decrypts `body` without verifying its authentication tag. AES-GCM combines the data with a
/// keystream by XOR, so this function decrypts by encrypting the ciphertext a second time.
fn apply_keystream(key: &[u8; 32], nonce: [u8; 12], body: &[u8]) -> Vec<u8> {
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).unwrap());
    let (nonce, mut body) = (Nonce::assume_unique_for_key(nonce), body.to_vec());
    let _tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut body).unwrap();
    body
}
