//! Converts a node's configuration into the configuration of its cluster node.

use anyhow::Context as _;
use heliograph_cluster as cluster;
use heliograph_cluster_api::JoinToken;
use heliograph_transport::NodeId;

use super::disk_limits::DiskLimits;
use crate::{
    config::Config,
    exit::{ExitError, ExitReason, OrExit as _},
    fs_util,
};

/// Builds the configuration for `heliograph_cluster` from the values in the node's configuration
/// file.
pub(crate) fn cluster_config(config: &Config) -> Result<cluster::Config, ExitError> {
    let cluster_id = config.cluster_id();
    let members = config.cluster.members.iter().map(|member| cluster::InitialMember {
        id: NodeId(member.id),
        address: member.address.clone(),
        zone: member.zone.clone(),
    });
    let members = members.collect();
    let mut cluster = cluster::Config::new(NodeId(config.node.id), cluster_id, members);
    cluster.shards = config.cluster.shards;
    cluster.splits_automatically = config.cluster.split.automatic;
    cluster.replicas = config.cluster.replicas;
    cluster.settings = config.initial_settings();
    cluster.shared_hashes = config.shared_hashes();
    // The initial members serve as seeds if the configuration has no others.
    cluster.seeds = match config.cluster.seeds.is_empty() {
        true => cluster.members.iter().map(|member| member.address.clone()).collect(),
        false => config.cluster.seeds.clone(),
    };
    (cluster.address, cluster.zone) = config.own_address_and_zone();
    cluster.replace_lost_disks = config.cluster.replace_lost_disks;
    cluster.join_token = load_join_token(config)?;
    cluster.replace_after = config.cluster.replace_after;
    cluster.client_url.clone_from(&config.client.websocket_url);
    cluster.key_rotation_interval = config.storage.key_rotation_interval;
    let disk = DiskLimits::new(&config.test_hooks, &config.node.data_dir);
    cluster.min_free_disk_bytes = disk.min_free_bytes;
    cluster.log_segment_bytes = disk.segment_bytes;
    cluster.expiring_clock_jump = config.test_hooks.expiring_clock_jump;
    cluster.scrub.interval = config.test_hooks.scrub_interval;
    cluster.scrub.bytes_per_second = config.test_hooks.scrub_rate.bytes();
    super::resource_limits::fit_checkpoints(&mut cluster.checkpoint);
    cluster.checkpoint.max_age = config.test_hooks.checkpoint_age;
    cluster.checkpoint.max_snapshot_age = config.test_hooks.snapshot_age;
    cluster.checkpoint.snapshot_log_bytes = disk.snapshot_log_bytes;
    cluster.checkpoint.max_unflushed_bytes =
        cluster.checkpoint.max_unflushed_bytes.min(disk.max_unflushed_bytes);
    Ok(cluster)
}

/// Builds the configuration like [`cluster_config()`], but ignores the initial members if there are
/// seeds. Such a node creates a cluster only after `cluster init`.
pub(super) fn serving_cluster_config(config: &Config) -> Result<cluster::Config, ExitError> {
    let mut cluster = cluster_config(config)?;
    if !config.cluster.seeds.is_empty() {
        cluster.members.clear();
    }
    Ok(cluster)
}

/// Loads the join token, if its file is configured and exists.
fn load_join_token(config: &Config) -> Result<Option<JoinToken>, ExitError> {
    let Some(path) = &config.node.join_token_file else { return Ok(None) };
    let context = || format!("`node.join-token-file`: {}", path.display());
    let text = fs_util::if_exists(heliograph_text_file::read(path)).with_context(context);
    let text = text.or_exit(ExitReason::Configuration)?;
    // A missing token file is not an error here. If this node needed a join token, the
    // configuration validation would already have failed.
    let Some(text) = text else {
        tracing::info!(path = %path.display(), "join token file not found, starting without a token");
        return Ok(None);
    };
    text.parse::<JoinToken>().map(Some).with_context(context).or_exit(ExitReason::Configuration)
}
