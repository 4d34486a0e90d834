//! Canaries: unique strings that reveal where client data ends up, in any common encoding.

use std::collections::{BTreeMap, BTreeSet};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD},
};

/// How long a node may keep a canary (a unique marker string in client data) on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retention {
    /// The marker string must never be written to a node's disk.
    Never,
    /// The marker string is part of a request that a node wrote to the Raft log and then rejected.
    /// The string may stay on disk in encrypted form until its encryption key is destroyed.
    Transient,
    /// The marker string is part of a message. It may stay on disk in encrypted form until two
    /// things have happened: the message was acknowledged or canceled, and its encryption key was
    /// destroyed.
    Message,
    /// The marker string is part of a device's registration data. Nodes store it for as long as the
    /// device is registered.
    Device,
}

/// The canaries of a test, indexed by a descriptive name. A canary is a unique marker string that
/// the test puts into client data to detect leaks.
#[derive(Default)]
pub(super) struct Canaries(BTreeMap<&'static str, (Retention, Vec<u8>)>);

impl Canaries {
    /// Creates and returns a unique marker string (canary). The string contains a non-ASCII letter,
    /// so that the test also covers its escaped forms in URLs and JSON.
    pub(super) fn add(&mut self, name: &'static str, retention: Retention) -> String {
        let hash = blake3::hash(name.as_bytes()).to_hex();
        let canary = format!("{}é{}", &hash[..14], &hash[14..30]);
        self.insert(name, retention, &canary);
        canary
    }

    /// Creates and returns a unique marker string (canary) that has only ASCII characters, for
    /// request fields that allow no others.
    pub(super) fn add_ascii(&mut self, name: &'static str, retention: Retention) -> String {
        let canary = blake3::hash(name.as_bytes()).to_hex()[..32].to_owned();
        self.insert(name, retention, &canary);
        canary
    }

    /// Adds an existing string to the marker strings (canaries) that the test searches for. An
    /// example is an API key that the server generated.
    pub(super) fn insert(&mut self, name: &'static str, retention: Retention, canary: &str) {
        let previous = self.0.insert(name, (retention, canary.as_bytes().to_vec()));
        assert!(previous.is_none() && canary.len() >= 16, "{name}");
    }

    /// Returns the names of the canaries (marker strings) that may be stored for the period
    /// `retention`.
    pub(super) fn names_with(&self, retention: Retention) -> BTreeSet<&'static str> {
        let matching = self.0.iter().filter(|(_, (actual, _))| *actual == retention);
        matching.map(|(name, _)| *name).collect()
    }

    /// Builds a `Matcher` that searches for all of the test's marker strings, in plain text and in
    /// encodings such as hex and Base64.
    pub(super) fn matcher(&self) -> Matcher {
        let mut matcher = Matcher { needles: Vec::new(), by_prefix: vec![Vec::new(); 1 << 16] };
        for (name, (_, canary)) in &self.0 {
            for (encoding, needle) in encodings(canary) {
                let prefix = usize::from(u16::from_be_bytes([needle[0], needle[1]]));
                matcher.by_prefix[prefix].push(matcher.needles.len());
                matcher.needles.push((name, encoding, needle));
            }
        }
        matcher
    }
}

/// Returns the marker string `canary` in each encoding that the test searches for, such as hex or
/// Base64. Each result includes the name of its encoding.
fn encodings(canary: &[u8]) -> Vec<(&'static str, Vec<u8>)> {
    let text = str::from_utf8(canary).unwrap();
    let percent = |is_upper: bool| {
        let encode_byte = |byte: &u8| match (byte.is_ascii_alphanumeric(), is_upper) {
            (true, _) => char::from(*byte).to_string(),
            (false, true) => format!("%{byte:02X}"),
            (false, false) => format!("%{byte:02x}"),
        };
        canary.iter().map(encode_byte).collect::<String>()
    };
    let in_json = text.chars().map(|character| match character.is_ascii() {
        true => character.to_string(),
        false => format!("\\u{:04x}", u32::from(character)),
    });
    let numbers: Vec<String> = canary.iter().map(u8::to_string).collect();
    let mut encodings = vec![
        ("in plain text", text.to_owned()),
        ("in hex", hex::encode(canary)),
        ("in uppercase hex", hex::encode_upper(canary)),
        ("percent-encoded", percent(true)),
        ("percent-encoded", percent(false)),
        ("in JSON", in_json.collect()),
        ("escaped", canary.escape_ascii().to_string()),
        ("as decimal bytes", numbers.join(", ")),
    ];
    // Base64 encodes groups of 3 bytes, and the marker string can start at any position in a group.
    // Add a search pattern for each of the three positions.
    for skipped in 0..3 {
        let aligned = &canary[skipped..];
        let aligned = &aligned[..aligned.len() / 3 * 3];
        encodings.push(("in Base64", STANDARD_NO_PAD.encode(aligned)));
        encodings.push(("in Base64", URL_SAFE_NO_PAD.encode(aligned)));
    }
    // Some encodings produce identical text, so remove the duplicates.
    let mut seen = BTreeSet::new();
    encodings.retain(|(_, text)| seen.insert(text.clone()));
    encodings.into_iter().map(|(encoding, text)| (encoding, text.into_bytes())).collect()
}

/// Searches bytes for the test's marker strings (canaries), in plain text and in encodings such as
/// hex and Base64.
pub(super) struct Matcher {
    needles: Vec<(&'static str, &'static str, Vec<u8>)>,
    /// Lookup table that speeds up the search. For each possible pair of bytes, it lists the
    /// indexes of the patterns in `needles` that start with that pair.
    by_prefix: Vec<Vec<usize>>,
}

/// One place in the searched bytes where a marker string (canary) was found.
#[derive(Clone, Copy, Debug)]
pub(super) struct Match {
    pub(super) canary: &'static str,
    pub(super) encoding: &'static str,
    pub(super) offset: usize,
}

impl Matcher {
    /// Returns every place in `bytes` where one of the test's marker strings appears, in any
    /// encoding.
    pub(super) fn find(&self, bytes: &[u8]) -> Vec<Match> {
        let mut found = Vec::new();
        for (offset, pair) in bytes.windows(2).enumerate() {
            for needle in &self.by_prefix[usize::from(u16::from_be_bytes([pair[0], pair[1]]))] {
                let (canary, encoding, text) = &self.needles[*needle];
                if bytes[offset..].starts_with(text) {
                    found.push(Match { canary, encoding, offset });
                }
            }
        }
        found
    }

    /// Returns the lines of `text` that contain one of the test's marker strings. Each line is
    /// prefixed with the marker's name and the encoding in which it was found.
    pub(super) fn matching_lines(&self, text: &[u8]) -> Vec<String> {
        let line = |found: Match| {
            let from = text[..found.offset]
                .iter()
                .rposition(|byte| *byte == b'\n')
                .map_or(0, |offset| offset + 1);
            let end = text[found.offset..].iter().position(|byte| *byte == b'\n');
            let to = end.map_or(text.len(), |length| found.offset + length);
            let (from, to) =
                (from.max(found.offset.saturating_sub(600)), to.min(found.offset + 100));
            let line = String::from_utf8_lossy(&text[from..to]);
            format!("{} {}: {line}", found.canary, found.encoding)
        };
        self.find(text).into_iter().map(line).collect()
    }
}

#[test]
fn matcher_finds_canary_in_every_encoding_without_false_positives() {
    let mut canaries = Canaries::default();
    let (one, other) =
        (canaries.add("one", Retention::Never), canaries.add_ascii("other", Retention::Never));
    let matcher = canaries.matcher();
    let first = |text: &str| matcher.find(text.as_bytes()).first().map(|found| found.canary);
    for before in ["", "x", "xy", "xyz"] {
        let around = format!("{before}{one}, and more");
        let encoded = STANDARD_NO_PAD.encode(&around);
        let bytes = bytes::Bytes::from(around.clone());
        for text in [
            format!("a line of {around}"),
            format!("{encoded}=="),
            encoded.replace('+', "-").replace('/', "_"),
            hex::encode(&around),
            hex::encode_upper(&around),
            format!("{bytes:?}"),
            format!("{:?}", around.as_bytes()),
            around.replace('é', "%C3%A9"),
            around.replace('é', "%c3%a9"),
            around.replace('é', "\\u00e9"),
        ] {
            assert_eq!(first(&text), Some("one"), "{text}");
        }
    }
    assert_eq!(first(&format!("\n{other}")), Some("other"));
    assert_eq!(first(&one[1..]), None);
    let lines = matcher.matching_lines(format!("one\ntwo {other} 2\nthree").as_bytes());
    assert_eq!(lines.len(), 1);
    assert!(lines[0].ends_with(&format!(": two {other} 2")), "{lines:?}");
}
