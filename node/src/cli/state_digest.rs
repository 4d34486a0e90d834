//! `heliograph state-digest`: what a stopped node's replicas hold, for tests that compare replicas.

use std::{io::Write as _, path::PathBuf, sync::Arc};

use anyhow::Context as _;
use clap::Args;
use heliograph_cluster::replica_digests;
use heliograph_storage::{FileBlobStore, SledConfig, SledStore, StateStore};
use serde_json::json;

use crate::{
    exit::{ExitError, ExitReason, OrExit as _},
    serve,
};

/// Arguments of `state-digest`.
#[derive(Debug, Args)]
#[command(after_help = "Replicas of a group that applied the same commands have the same digest. \
    The node must have been stopped cleanly: what it wrote last is then in its state database.")]
pub(crate) struct StateDigestArgs {
    /// The node's data directory
    #[arg(value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
}

/// Runs the command.
pub(crate) fn run(args: &StateDigestArgs) -> Result<(), ExitError> {
    let dir = args.data_dir.join("state");
    // Opening a directory that is not there would make one.
    if !dir.is_dir() {
        let error = anyhow::anyhow!("{} is not a data directory", args.data_dir.display());
        return Err(ExitError::new(ExitReason::DataDirectory, error));
    }
    let keys = serve::open_keyring(&args.data_dir.join("keys"))?;
    let (store, _) = SledStore::open_encrypted(&dir, SledConfig::default(), &keys)
        .context("cannot open the state database")
        .or_exit(ExitReason::DataDirectory)?;
    let store: Arc<dyn StateStore> = store;
    let blobs = FileBlobStore::open_read_only(&args.data_dir.join("blobs"))
        .context("cannot read the pieces of blobs")
        .or_exit(ExitReason::DataDirectory)?;
    let digests = replica_digests(&store, &blobs)
        .context("cannot read the rows")
        .or_exit(ExitReason::DataDirectory)?;
    let mut out = std::io::stdout().lock();
    for replica in digests {
        let line = json!({
            "group": replica.group,
            "applied_index": replica.applied_index,
            "digest": hex::encode(replica.digest),
            "blobs": replica.blobs,
            "lacking": replica.missing_blobs,
        });
        writeln!(out, "{line}").context("cannot write to standard output")?;
    }
    Ok(())
}
