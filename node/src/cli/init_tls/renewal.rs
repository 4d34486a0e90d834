//! New certificates for a cluster that runs: of its nodes, by the same authorities, and of the
//! authorities themselves, whose successors are trusted beside them for as long as it takes.

use std::{fs, path::Path, time::Duration};

use super::{
    CLIENT_CA, CLUSTER_CA, InitTlsError, io_error, node_file_stems, read_cluster_file, read_file,
    sign_with_existing_cas,
};
use crate::{
    cli::console::outln,
    fs_util::{self, FileMode},
    pki::{
        NodeSpec,
        ca::{CertificateAuthority, CertifiedKeyPem, Validity},
        certificate,
    },
};

/// Divides the certificates of a PEM file.
const PEM_END_MARKER: &str = "-----END CERTIFICATE-----";

/// Signs every node in `dir` anew, for the names it had; answers which.
pub(crate) fn renew(dir: &Path, validity: Validity) -> Result<Vec<u16>, InitTlsError> {
    let ids = list_node_ids(dir)?;
    let spec = |id: &u16| {
        let [_, https] = node_file_stems(*id);
        let hosts = certificate::hosts(read_file(&dir.join(format!("{https}.crt")))?.as_bytes())?;
        Ok(NodeSpec { id: *id, hosts })
    };
    let specs = ids.iter().map(spec).collect::<Result<Vec<_>, InitTlsError>>()?;
    sign_with_existing_cas(dir, &specs, validity, replace_pair)?;
    Ok(ids)
}

/// Makes a successor of each authority. Their files hold all from then on: whoever reads them believes what any of
/// them has signed, also where this was repeated before a node was signed anew.
pub(crate) fn rotate_cas(dir: &Path, now: Duration) -> Result<(), InitTlsError> {
    let cluster_name = hex::encode(read_cluster_file(dir)?.cluster_id);
    for (file, kind) in [(CLUSTER_CA, "cluster"), (CLIENT_CA, "client")] {
        let current = read_file(&dir.join(format!("{file}.crt")))?;
        // A name of its own: some clients look for an authority by its name alone.
        let name = format!("{} {kind} CA {}", &cluster_name[..8], now.as_secs());
        let (_, new_ca) = CertificateAuthority::create(&name, now)?;
        let certificate = format!("{}{current}", new_ca.certificate);
        replace_pair(dir, file, &CertifiedKeyPem { certificate, key: new_ca.key })?;
    }
    Ok(())
}

/// Ends the trust in the authorities that had a successor.
pub(crate) fn retire_old_cas(dir: &Path) -> Result<(), InitTlsError> {
    for file in [CLUSTER_CA, CLIENT_CA] {
        let path = dir.join(format!("{file}.crt"));
        let current = first_pem_certificate(&read_file(&path)?);
        fs_util::write_atomic(&path, current.as_bytes(), FileMode::Public)
            .map_err(io_error(&path))?;
    }
    Ok(())
}

/// The first certificate of a PEM file.
pub(crate) fn first_pem_certificate(pem: &str) -> String {
    let end = pem.find(PEM_END_MARKER).map_or(pem.len(), |offset| offset + PEM_END_MARKER.len());
    format!("{}\n", &pem[..end])
}

/// The nodes that were signed in `dir`.
fn list_node_ids(dir: &Path) -> Result<Vec<u16>, InitTlsError> {
    let mut ids = Vec::new();
    for entry in fs::read_dir(dir).map_err(io_error(dir))? {
        let name = entry.map_err(io_error(dir))?.file_name();
        let id = name.to_str().and_then(|name| name.strip_prefix("node-")?.strip_suffix(".crt"));
        ids.extend(id.and_then(|id| id.parse::<u16>().ok()));
    }
    ids.sort_unstable();
    Ok(ids)
}

/// The key first: who is interrupted in between repeats it.
fn replace_pair(dir: &Path, name: &str, pair: &CertifiedKeyPem) -> Result<(), InitTlsError> {
    let (key, certificate) = (dir.join(format!("{name}.key")), dir.join(format!("{name}.crt")));
    fs_util::write_atomic(&key, pair.key.as_bytes(), FileMode::Private).map_err(io_error(&key))?;
    fs_util::write_atomic(&certificate, pair.certificate.as_bytes(), FileMode::Public)
        .map_err(io_error(&certificate))
}

pub(crate) fn print_renewed(dir: &Path, nodes: &[u16]) {
    outln!("Signed anew in {}: {} nodes and their client ports.", dir.display(), nodes.len());
    outln!(
        "\nNext, one node after the other: copy the .crt and .key of its node-ID and node-ID-https to it,"
    );
    outln!(
        "  with the package by `sudo install -g heliograph -m 640 -t /etc/heliograph FILES`, then kill -HUP"
    );
    outln!("  its process (`sudo systemctl reload heliograph`). Nobody is disconnected.");
}

pub(crate) fn print_rotated(dir: &Path) {
    outln!("{} holds new authorities. The old ones are trusted beside them.", dir.display());
    outln!("\nNext, in this order, each step on all nodes before the following:");
    outln!(
        "  1. copy cluster-ca.crt to every node, kill -HUP its process; give clients client-ca.crt"
    );
    outln!("  2. heliograph init-tls --dir {} --renew, and what it says", dir.display());
    outln!("  3. heliograph init-tls --dir {} --retire-authorities", dir.display());
}

pub(crate) fn print_retired(dir: &Path) {
    outln!("The authority files in {} hold the present authorities alone.", dir.display());
    outln!("\nNext: copy cluster-ca.crt to every node and kill -HUP its process.");
}
