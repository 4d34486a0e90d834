//! `heliograph cluster certificates`: shows certificate expiry and configures automatic renewal.

use std::path::Path;

use anyhow::Context as _;
use heliograph_client::AdminClient;
use heliograph_cluster_api::admin::{CertificateExpiry, NodeNumber};
use serde::Serialize;

use super::{args::CertificatesArgs, client::ClusterClient, render::format_expiry};
use crate::{
    cli::{
        console::{print_done, print_result},
        init_tls::CLUSTER_CA,
        table::format_table,
    },
    clock,
    exit::{ExitError, ExitReason, OrExit as _},
    fs_util,
    pki::ca::{CertificateAuthority, CertifiedKeyPem, UNTRUSTED_CA_PROBLEM},
};

/// The JSON output of `cluster certificates`.
#[derive(Serialize)]
struct CertificatesOutput {
    nodes: Vec<NodeCertificates>,
    are_renewed: bool,
}

#[derive(Serialize)]
struct NodeCertificates {
    node: NodeNumber,
    certificates: Vec<CertificateExpiry>,
}

/// Prints the expiry of each node's certificates, or stores or deletes the CA used for automatic
/// renewal.
pub(super) async fn run(args: &CertificatesArgs) -> Result<(), ExitError> {
    let client = ClusterClient::from_args(&args.admin)?;
    let output = args.admin.output;
    if let Some(dir) = &args.store_ca {
        let CertifiedKeyPem { certificate, key } =
            load_cluster_ca(dir).or_exit(ExitReason::Configuration)?;
        client.call(async |api| api.store_ca(&certificate, &key).await).await?;
        print_done(
            output,
            "nodes now renew their peer certificates automatically, months before they expire",
        );
        return Ok(());
    }
    if args.delete_ca {
        client.call(AdminClient::delete_ca).await?;
        print_done(
            output,
            "automatic renewal is disabled; renew the certificates with `heliograph init-tls \
             --dir . --renew` in the directory that holds the CA",
        );
        return Ok(());
    }
    let (status, has_ca) = (client.status().await?, client.call(AdminClient::has_ca).await?);
    let (now, mut rows) = (clock::now_secs(), Vec::new());
    for node in &status.nodes {
        let row = |kind, expiry| vec![node.id.to_string(), kind, expiry];
        for CertificateExpiry { kind, not_after } in &node.certificates {
            rows.push(row(kind.to_string(), format_expiry(*not_after, now)));
        }
        if node.certificates.is_empty() {
            rows.push(row("-".into(), "unknown".into()));
        }
    }
    let are_renewed =
        has_ca && !status.alarms.iter().any(|alarm| alarm.detail.contains(UNTRUSTED_CA_PROBLEM));
    let advice = match are_renewed {
        true => "nodes renew their peer certificates automatically",
        false => {
            "renew the certificates with `heliograph init-tls --dir . --renew` in the directory \
             that holds the CA, or use --store-ca to renew peer certificates automatically; a \
             server that was set up with --domain renews its certificates by itself"
        }
    };
    let text = format_table(["NODE", "CERTIFICATE", "EXPIRY"], rows) + advice;
    let nodes = status.nodes.into_iter();
    let nodes = nodes.map(|it| NodeCertificates { node: it.id, certificates: it.certificates });
    print_result(output, &CertificatesOutput { nodes: nodes.collect(), are_renewed }, text);
    Ok(())
}

/// Loads and validates the cluster CA that `init-tls` created in `dir`.
fn load_cluster_ca(dir: &Path) -> anyhow::Result<CertifiedKeyPem> {
    let read = |extension: &str| fs_util::read_pem(&dir.join(format!("{CLUSTER_CA}.{extension}")));
    let pair = CertifiedKeyPem { certificate: read("crt")?, key: read("key")? };
    CertificateAuthority::load(&pair).with_context(|| {
        format!("{} does not contain a valid certificate authority", dir.display())
    })?;
    Ok(pair)
}
