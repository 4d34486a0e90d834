//! Carries the CA that clients trust from a cluster to its backup, and on to the restored cluster.

use std::path::Path;

use anyhow::Context as _;

use super::{
    args::{CreateArgs, RestoreCaArgs},
    source,
};
use crate::{
    cli::{
        console::{self, outln},
        init_tls::{self, CLIENT_CA, CLUSTER_CA},
    },
    clock,
    config::Config,
    data_dir::check_user,
    exit::{ExitError, ExitReason, OrExit as _, exit_error},
    pki::ca::{CertificateAuthority, CertifiedKeyPem},
    server_dir::ServerDir,
};

/// Returns the client CA for a backup of the cluster `cluster_id`: the CA in `--client-ca-dir`, or
/// else the CA of the server on this machine, if that server belongs to the cluster.
pub(super) fn find(
    args: &CreateArgs,
    cluster_id: &str,
) -> Result<Option<CertifiedKeyPem>, ExitError> {
    let local_dir = || {
        let server = args.admin.context.data_dir.clone().map(ServerDir::new);
        let server = server.or_else(ServerDir::find).filter(ServerDir::has_config)?;
        let cluster = init_tls::read_cluster_file(&server.tls_dir()).ok()?;
        (hex::encode(cluster.cluster_id) == cluster_id).then(|| server.tls_dir())
    };
    let Some(dir) = args.client_ca_dir.clone().or_else(local_dir) else { return Ok(None) };
    let read = || -> anyhow::Result<_> {
        let pair = init_tls::read_pair(&dir, CLIENT_CA)?;
        CertificateAuthority::load(&pair)?;
        Ok(Some(pair))
    };
    read()
        .with_context(|| format!("cannot back up the client CA in {}", dir.display()))
        .or_exit(ExitReason::Configuration)
}

/// Gives a server of `serve --domain` the client CA from its backup. Does nothing for other nodes,
/// whose certificates the operator installs.
pub(super) fn restore_for_server(
    config: &Config,
    client_ca: Option<&CertifiedKeyPem>,
) -> Result<(), ExitError> {
    match (ServerDir::of(config), client_ca) {
        (Some(server), Some(client_ca)) => install(&server.tls_dir(), client_ca)?,
        (Some(server), None) if config.acme.names.is_empty() => {
            console::print_stderr(format_args!(
                "the backup contains no client CA, so clients must now trust {}",
                server.tls_dir().join("client-ca.crt").display()
            ));
        }
        _ => {}
    }
    Ok(())
}

/// Runs `heliograph backup restore-ca`.
pub(super) fn restore(args: &RestoreCaArgs) -> Result<(), ExitError> {
    let (_, manifest, keys) = source::read_manifest_and_keys(&args.source)?;
    let client_ca = keys
        .client_ca
        .context(
            "the backup contains no client CA, because it was taken without --client-ca-dir: give \
             the new client-ca.crt to the clients",
        )
        .or_exit(ExitReason::Configuration)?;
    // The backed-up cluster may have rotated its CA since, and its clients then reject the old CA.
    let cluster = init_tls::read_cluster_file(&args.dir).or_exit(ExitReason::Configuration)?;
    let key_file = args.dir.join(format!("{CLIENT_CA}.key"));
    if hex::encode(cluster.cluster_id) == manifest.cluster_id && key_file.exists() {
        return Err(exit_error!(
            Configuration,
            "{} belongs to the cluster that the backup was taken from, and may be newer than the \
             backup. Choose the --dir of the new cluster, or move that file away",
            key_file.display()
        ));
    }
    install(&args.dir, &client_ca)?;
    outln!("Restored the CA in {}. Clients that trust this CA need no change.", args.dir.display());
    Ok(())
}

fn install(dir: &Path, client_ca: &CertifiedKeyPem) -> Result<(), ExitError> {
    check_user(&dir.join(format!("{CLUSTER_CA}.key"))).or_exit(ExitReason::Configuration)?;
    init_tls::replace_client_ca(dir, client_ca, clock::since_epoch())
        .with_context(|| format!("cannot restore the client CA in {}", dir.display()))
        .or_exit(ExitReason::Configuration)
}
