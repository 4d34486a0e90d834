//! Derives from a node's configuration where its data directory is, and who must own it.

use std::sync::Arc;

use heliograph_storage::Owner;

use crate::{
    config::Config,
    data_dir::{DataDir, DataDirError, Intent, Location, NodeKind},
    exit::{ExitError, ExitReason, OrExit as _},
    server_dir::ServerDir,
};

/// Fails if the verdict on the data directory is a refusal. Access errors do not count, because
/// this user may differ from the node's user, and a node waits for a failed disk.
pub(super) fn check_data_dir(config: &Config, intent: Intent) -> Result<(), ExitError> {
    match data_dir_location(config).check(intent) {
        Err(error @ DataDirError::Refused(_)) => {
            Err(ExitError::new(ExitReason::DataDirectory, error))
        }
        _ => Ok(()),
    }
}

/// Opens the data directory for a node that starts.
pub(super) fn open_data_dir(config: &Config) -> Result<Arc<DataDir>, ExitError> {
    DataDir::open(&data_dir_location(config), serving_intent(config))
        .or_exit(ExitReason::DataDirectory)
}

/// Returns the places of the node's files.
pub(crate) fn data_dir_location(config: &Config) -> Location {
    let location = Location::new(&config.node.data_dir, config.storage.key_dir.as_deref());
    let may_need_stamp = ServerDir::of(config).is_some() || !config.cluster.seeds.is_empty();
    if may_need_stamp { location.with_host_stamp() } else { location }
}

/// Returns the node and the cluster to which the data directory must belong.
pub(crate) fn data_dir_owner(config: &Config) -> Owner {
    Owner { node: config.node.id, cluster_id: config.cluster_id() }
}

/// Returns the intent with which the node starts.
pub(super) fn serving_intent(config: &Config) -> Intent {
    let kind = if ServerDir::of(config).is_some() {
        NodeKind::SingleServer
    } else if config.is_dev_node() || !config.cluster.seeds.is_empty() {
        NodeKind::OnCommand
    } else {
        NodeKind::Listed
    };
    Intent::Serve(data_dir_owner(config), kind)
}
