//! `heliograph state-digest`: prints a digest of each replica on a stopped node, so that tests can
//! compare replicas.

use std::{io::Write as _, path::PathBuf, sync::Arc};

use anyhow::Context as _;
use clap::Args;
use heliograph_cluster::replica_digests;
use heliograph_storage::{FileBlobStore, SledConfig, SledStore, StateStore};

use crate::{
    cli::console::format_json,
    data_dir::{check_format, check_restore_finished, check_user},
    exit::{ExitError, ExitReason, OrExit as _, exit_error},
    serve,
};

/// Arguments of `state-digest`.
#[derive(Debug, Args)]
#[command(
    after_help = "Replicas of a group that have applied the same commands have the same digest. The node \
     must have shut down cleanly, so that its state store contains its latest writes."
)]
pub(crate) struct StateDigestArgs {
    /// Data directory of the stopped node
    #[arg(value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// The node's `storage.key-dir`, if its configuration sets one
    #[arg(long, value_name = "DIR")]
    pub(crate) key_dir: Option<PathBuf>,
    /// File with the key that encrypts the storage keys; needed only if the node's configuration
    /// sets `storage.wrapping-key-file`
    #[arg(long, value_name = "FILE", env = crate::serve::WRAPPING_KEY_VARIABLE)]
    pub(crate) wrapping_key_file: Option<PathBuf>,
}

/// Runs `heliograph state-digest`.
pub(crate) fn run(args: &StateDigestArgs) -> Result<(), ExitError> {
    check_format(&args.data_dir).or_exit(ExitReason::DataDirectory)?;
    let dir = args.data_dir.join("state");
    // Check that the state directory exists before opening the store, because opening the store
    // would create the directory.
    if !dir.is_dir() {
        return Err(exit_error!(
            DataDirectory,
            "{} is not a data directory",
            args.data_dir.display()
        ));
    }
    check_user(&args.data_dir).or_exit(ExitReason::DataDirectory)?;
    check_restore_finished(&args.data_dir).or_exit(ExitReason::DataDirectory)?;
    let keys = serve::find_key_dir(&args.data_dir, args.key_dir.as_ref())?;
    let keys =
        serve::open_keyring_offline(&keys, &args.data_dir, args.wrapping_key_file.as_deref())?;
    let read = || {
        let opened = SledStore::open_encrypted(&dir, SledConfig::default(), &keys);
        let store: Arc<dyn StateStore> = opened.context("cannot open the state store")?.0;
        let blobs = FileBlobStore::open_read_only(&args.data_dir.join("blobs"));
        let blobs = blobs.context("cannot open the blob store")?;
        replica_digests(&store, &blobs).context("cannot read the replicas from the state store")
    };
    let digests = read().or_exit(ExitReason::DataDirectory)?;
    let mut out = std::io::stdout().lock();
    for replica in digests {
        let line = format_json(&replica);
        writeln!(out, "{line}").context("cannot write to standard output")?;
    }
    Ok(())
}
