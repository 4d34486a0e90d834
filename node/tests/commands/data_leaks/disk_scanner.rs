//! Somebody with a node's disk and its keys: opens whatever they open, also what no store knows any more. Written
//! after `docs/reference/`, and not with the code that it judges.
//!
//! A sealed body is a counter, and as many bytes as it had, XORed with what key and counter yield (AES-GCM). To read it
//! takes no more than to know where it may begin: behind the number of its key. What else stands behind such a number
//! yields noise.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use super::canary::Matcher;

/// The largest row and what may stand around it.
const MAX_ROW_BYTES: usize = 70 << 10;
/// More is no entry of the log.
const MAX_ENTRY_BYTES: usize = 8 << 20;
/// A snapshot's header, and each of its blocks but the last.
const SNAPSHOT_HEADER_BYTES: usize = 32;
const SNAPSHOT_BLOCK_BYTES: usize = 65_560;

/// What a disk tells.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ScanResult {
    /// To anybody.
    pub(super) plaintext: BTreeSet<&'static str>,
    /// To who has its keys.
    pub(super) decrypted: BTreeSet<&'static str>,
    /// In which files.
    pub(super) locations: BTreeSet<(&'static str, PathBuf)>,
}

/// The keys in a directory, by number.
pub(super) fn read_keys(dir: &Path) -> BTreeMap<u32, [u8; 32]> {
    let files = list_files(dir).into_iter().filter_map(|path| fs::read(path).ok());
    let keys = files.filter(|file| file.len() == 68 && file.starts_with(b"HELIOKEY"));
    let key = |file: Vec<u8>| {
        let key_id = u32::from_le_bytes(file[12..16].try_into().unwrap());
        (key_id, file[32..64].try_into().unwrap())
    };
    keys.map(key).collect()
}

/// Reads all files of a data directory, with the keys that are in it.
pub(super) fn scan(data_dir: &Path, matcher: &Matcher) -> ScanResult {
    let keys = read_keys(&data_dir.join("keys"));
    assert!(!keys.is_empty(), "{} has no keys", data_dir.display());
    let mut scanner =
        DiskScanner { keys, matcher, blob_keys: BTreeMap::new(), result: ScanResult::default() };
    let (chunks, others): (Vec<_>, Vec<_>) =
        list_files(data_dir).into_iter().partition(|path| path.starts_with(data_dir.join("blobs")));
    for path in others {
        // It may have gone since.
        let Ok(file) = fs::read(&path) else { continue };
        scanner.scan_plaintext(&path, &file);
        scanner.scan_encrypted(&path, &file);
    }
    // Their keys are in rows.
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
    /// Names and keys of blobs.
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
        // MessagePack: 16 bytes, then 32.
        for offset in 0..bytes.len().saturating_sub(51) {
            if bytes[offset..].starts_with(&[0xc4, 16])
                && bytes[offset + 18..].starts_with(&[0xc4, 32])
            {
                let name = bytes[offset + 2..offset + 18].try_into().unwrap();
                self.blob_keys.insert(name, bytes[offset + 20..offset + 52].try_into().unwrap());
            }
        }
    }

    /// Opens whatever can be sealed with a key that there is.
    fn scan_encrypted(&mut self, path: &Path, file: &[u8]) {
        if file.starts_with(b"HELIOSEA") {
            let key_id = u32::from_be_bytes(file[12..16].try_into().unwrap());
            let Some(key) = self.keys.get(&key_id).copied() else { return };
            // A mark may stand on the border of two.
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
            // An entry of the log: its length, the key's number, a checksum.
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
            // A page of rows, or a large one.
            for offset in find_offsets(file, key_id.to_be_bytes()) {
                if let Some(plaintext) = decrypt(&key, &file[offset + 4..], MAX_ROW_BYTES) {
                    self.scan_decrypted(path, &plaintext);
                }
            }
        }
    }

    /// A piece of a blob: header, checksum, and what its own key opens.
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

/// Where four bytes stand.
fn find_offsets(file: &[u8], bytes: [u8; 4]) -> impl Iterator<Item = usize> {
    let found = file.iter().enumerate().filter(move |(_, byte)| **byte == bytes[0]);
    found.map(|(offset, _)| offset).filter(move |offset| file[*offset..].starts_with(&bytes))
}

/// What may be a sealed body of at most so many bytes, as it was.
fn decrypt(key: &[u8; 32], ciphertext: &[u8], length: usize) -> Option<Vec<u8>> {
    let (counter, body) = ciphertext[..ciphertext.len().min(length)].split_first_chunk::<8>()?;
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(counter);
    Some(apply_keystream(key, nonce, body))
}

/// Sealing once more what is sealed takes the seal off.
fn apply_keystream(key: &[u8; 32], nonce: [u8; 12], body: &[u8]) -> Vec<u8> {
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).unwrap());
    let (nonce, mut body) = (Nonce::assume_unique_for_key(nonce), body.to_vec());
    let _tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut body).unwrap();
    body
}
