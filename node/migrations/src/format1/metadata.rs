//! Converts the metadata group, of which only the cluster settings differ between the formats.

use bytes::Bytes;
use heliograph_storage::MAX_VALUE_BYTES;
use rmpv::Value;

use super::{
    Result,
    RowError::Malformed,
    output::Output,
    values::{self, Shape as _, array},
};

/// The key of the topology's first part. The key of each later part ends with its number.
const TOPOLOGY_KEY: &[u8] = b"\xff\xfftopology";
const MIB: u64 = 1024 * 1024;
/// The settings that format 2 fixes or derives from other settings, with their defaults.
const REMOVED_SETTINGS: [(&str, u64); 5] = [
    ("new-device-share", 50),
    ("registrations-burst", 10),
    ("requests-burst", 10_000),
    ("unregistered-messages", 32),
    ("unregistered-size", MIB),
];

/// Returns the settings that format 2 has added, with their defaults. A cluster stores each
/// setting, so that a later release can change a default without changing existing clusters.
///
/// Format 1 kept Mosaic's policies in the configuration file, which no backup has. A server that was
/// in use gets the strictest policies, because the defaults would open a private server.
fn added_settings(has_mosaic_data: bool) -> [(&'static str, Value); 7] {
    let (users, inbox) =
        if has_mosaic_data { ("allowlist", "private") } else { ("everyone", "public") };
    [
        ("guests-per-user", 0.into()),
        ("mosaic-anonymous-retention", (30 * 24 * 60 * 60 * 1000_u64).into()),
        ("mosaic-anonymous-size", (1024 * MIB).into()),
        ("mosaic-inbox", inbox.into()),
        ("mosaic-roles", array!["outbox", "inbox", "encryption"]),
        ("mosaic-sender-size", (16 * MIB).into()),
        ("mosaic-users", users.into()),
    ]
}

/// The encoded topology, which is smaller than 16 MiB.
#[derive(Debug, Default)]
pub(super) struct Topology(Vec<u8>);

impl Topology {
    /// Appends the row if it is a part of the topology, and returns whether it is.
    pub(super) fn add_row(&mut self, key: &[u8], row: &[u8]) -> bool {
        let is_part = key.starts_with(TOPOLOGY_KEY);
        if is_part {
            self.0.extend_from_slice(row);
        }
        is_part
    }

    /// Returns the names of the removed settings that an operator has changed.
    pub(super) fn changed_removed_settings(&self) -> Result<Vec<&'static str>> {
        let mut topology = values::decode(&self.0)?;
        let settings = stored_settings(&mut topology)?;
        let is_changed = |(name, default): &(&str, u64)| {
            let mut settings = settings.iter();
            settings
                .any(|(key, value)| key.as_str() == Some(name) && value.as_u64() != Some(*default))
        };
        Ok(REMOVED_SETTINGS.into_iter().filter(is_changed).map(|(name, _)| name).collect())
    }

    /// Writes the topology in format 2. It keeps the desired state, which a restore replaces.
    pub(super) fn convert(self, has_mosaic_data: bool, output: &Output) -> Result<()> {
        let mut topology = values::decode(&self.0)?;
        let is_known = |(key, _): &(Value, Value)| {
            REMOVED_SETTINGS.iter().all(|(name, _)| key.as_str() != Some(name))
        };
        let settings = stored_settings(&mut topology)?;
        settings.retain(is_known);
        settings.extend(added_settings(has_mosaic_data).map(|(name, value)| (name.into(), value)));
        // extensions.replaced_settings
        entries(topology.fields(7)?[6].items()?.get_mut(6).ok_or(Malformed)?)?.retain(is_known);
        let bytes = values::write(&self.0[..1], &topology);
        for (number, part) in (0..=u8::MAX).zip(bytes.chunks(MAX_VALUE_BYTES)) {
            let suffix = if number == 0 { &[][..] } else { &[number] };
            output.put(&[TOPOLOGY_KEY, suffix].concat(), Bytes::copy_from_slice(part))?;
        }
        Ok(())
    }
}

/// Returns the entries of `settings.stored`.
fn stored_settings(topology: &mut Value) -> Result<&mut Vec<(Value, Value)>> {
    entries(&mut topology.fields(7)?[4].fields(7)?[4])
}

fn entries(map: &mut Value) -> Result<&mut Vec<(Value, Value)>> {
    if let Value::Map(entries) = map { Ok(entries) } else { Err(Malformed) }
}
