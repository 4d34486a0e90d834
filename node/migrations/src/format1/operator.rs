//! Converts the operator's entities: certificates, and the time of the last backup.

use rmpv::Value::Nil;

use super::{
    Result,
    shard::Change,
    values::{self, Shape as _, edit_struct},
};

/// Converts a row of the ACME client, and returns its new name. Format 1 had one certificate and
/// one account, and format 2 has one for each configuration.
pub(super) fn convert_acme_row(name: &[u8], row: &[u8]) -> Result<(Vec<u8>, Change)> {
    let mut value = values::decode(row)?;
    let (prefix, identity) = match name {
        b"" => {
            // names, directory_url, requested_at_ms, chain, key, validity_ms, secret_version
            let certificate = value.fields(7)?;
            certificate.remove(2);
            let url = certificate[1].text()?.to_owned();
            let names = certificate[0].items()?.iter().map(|name| name.text());
            ("certificate", format!("{url} {}", names.collect::<Result<Vec<_>>>()?.join(" ")))
        }
        // directory_url, credentials, secret_version, replaced
        b"account" => ("account", format!("{} ", value.fields(4)?.remove(0).text()?)),
        // The lease and the challenges belong to an order of the old cluster.
        _ => return Ok((name.to_vec(), Change::Remove)),
    };
    let name = format!("{prefix}/{}", blake3::hash(identity.as_bytes()));
    Ok((name.into_bytes(), Change::Replace(values::encode_struct(&value))))
}

/// Converts the time of the last backup.
pub(super) fn convert_last_backup(row: &[u8]) -> Result<Change> {
    let row = edit_struct(row, 1, |backup| {
        backup.push(Nil); // foreign_backup
        Ok(())
    });
    row.map(Change::Replace)
}
