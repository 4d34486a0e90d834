//! The `heliograph serve` command, which runs one node of a cluster.
//!
//! - [`args`]: command-line arguments.
//! - [`lifecycle`]: startup, the main loop and shutdown.
//! - [`data_location`]: the place and the owner of the data directory.
//! - [`stores`]: opens the stores in the data directory.
//! - [`listeners`]: binds the peer network, and configures the other listeners.
//! - [`mod@cluster_config`]: builds the configuration of the cluster node.
//! - [`shutdown_budget`]: the time limits for the steps of a shutdown.
//! - [`startup_files`]: loads the files that a start needs, also for the checks of a start.
//! - [`certificates`]: loads the certificates of the listeners.
//! - [`certificate_reload`]: certificate reloading and expiry monitoring.
//! - [`certificate_renewal`]: automatic renewal of the node certificate.
//! - [`ballast`]: keeps spare bytes and inodes for a full disk.
//! - [`disk_limits`]: fits file sizes and reserves to the size of the disk.
//! - [`disk_recovery`]: waits for a failed disk to recover, then restarts the process.
//! - [`domain`]: the value of `--domain`.
//! - [`drift`]: reports configured values that the cluster does not use.
//! - [`host`]: host information for the cluster status.
//! - [`join_status`]: tells `doctor` why the node cannot join.
//! - [`parent_watch`]: shuts down when the parent process exits.
//! - [`resource_limits`]: fits client limits to the available file descriptors and memory.
//! - [`runtime`]: the settings of the Tokio runtime.
//! - [`safe_stop`]: postpones a shutdown while the cluster needs the node.
//! - [`self_issued`]: the certificates that the node issues to itself.
//! - [`stamps`]: records the node's membership and format in the data directory.
//! - [`startup_events`]: reports the steps of startup that an operator waits for.
//! - [`storage_keys`]: opens the keys that encrypt the data on disk.
//! - [`systemd`]: status notifications for systemd.

mod args;
mod ballast;
mod certificate_reload;
mod certificate_renewal;
mod certificates;
mod cluster_config;
mod data_location;
mod disk_limits;
mod disk_recovery;
mod domain;
mod drift;
mod host;
mod join_status;
mod lifecycle;
mod listeners;
mod parent_watch;
mod peer_trust;
mod resource_limits;
mod runtime;
mod safe_stop;
mod self_issued;
#[cfg(test)]
mod self_issued_tests;
mod shutdown_budget;
mod stamps;
mod startup_events;
mod startup_files;
mod storage_keys;
mod stores;
mod systemd;

pub(crate) use args::ServeArgs;
pub(crate) use certificates::{certificate_files, load_identity};
pub(crate) use cluster_config::cluster_config;
pub(crate) use data_location::{data_dir_location, data_dir_owner};
pub(crate) use disk_limits::{DiskLimits, MIN_DISK_BYTES, has_room, measure_disk};
pub(crate) use domain::Domain;
pub(crate) use join_status::join_blocked_reason;
pub(crate) use resource_limits::max_client_connections;
pub(crate) use startup_events::StartupEvent;
pub(crate) use startup_files::{validate_files, validate_files_for};
pub(crate) use storage_keys::{
    WRAPPING_KEY_VARIABLE, open_keyring_offline, open_keyring_read_only, open_memory_keyring,
};
pub(crate) use stores::{open_stores, open_stores_with_keys};

use std::path::Path;

use anyhow::Context as _;

use crate::{
    config::Config,
    exit::{ExitError, ExitReason, OrExit as _},
    outbound_proxy, private_ca,
    telemetry::{self, metrics},
};

/// Loads the configuration file, applies environment overrides, and fits the listen addresses to
/// the host. From then on, the process uses the CAs and the proxy in `[outbound]`.
pub(crate) fn load_config(path: &Path) -> Result<Config, ExitError> {
    let config = startup_files::read_config(path).or_exit(ExitReason::Configuration)?;
    if let Some(path) = &config.outbound.ca_file {
        private_ca::trust(path).context("`outbound.ca-file`").or_exit(ExitReason::Configuration)?;
    }
    let proxies = outbound_proxy::load(&config).or_exit(ExitReason::Configuration)?;
    heliograph_egress::set_proxies(proxies);
    Ok(config)
}

/// Runs `serve --check`, which fails if the files would keep the node from starting.
fn check(config: &Config) -> Result<(), ExitError> {
    let mut warnings = validate_files(config)?;
    let expiries = certificates::read_expiries(config).or_exit(ExitReason::Configuration)?;
    let expired = expiries.iter().filter(|it| it.not_after <= crate::clock::now_secs());
    warnings.extend(expired.map(|it| format!("the {} certificate has expired", it.kind)));
    for warning in warnings {
        heliograph_cli::console::print_stderr(format_args!("warning: {warning}"));
    }
    Ok(())
}

/// Runs the node that `config_file` describes, until it receives a shutdown signal or fails.
pub(crate) fn run(
    args: &ServeArgs,
    config_file: &Path,
    observer: startup_events::Observer<'_>,
) -> Result<(), ExitError> {
    let config = Config { dev_nodes: args.dev_nodes.clone(), ..load_config(config_file)? };
    if args.check {
        return check(&config);
    }
    let restart = startup_files::RestartCheck::new(&config, config_file);
    let level = telemetry::init_logging(&config.log);
    outbound_proxy::log();
    let reload_log_level = || match load_config(config_file) {
        Ok(config) => level.set(&config.log),
        Err(failure) => {
            tracing::error!(%failure, "failed to reload configuration, keeping the current log level");
        }
    };
    let config = resource_limits::apply_to_config(config).map_err(ExitError::log)?;
    let recorder = telemetry::init_metrics().context("cannot install the metrics recorder")?;
    metrics::register(
        crate::clock::since_epoch().as_secs_f64(),
        config.storage.key_rotation_interval,
    );
    let runtime = runtime::builder(config.node.worker_threads.map(usize::from)).build();
    let runtime = runtime.context("cannot start the Tokio runtime")?;
    let parent = args.until_stdin_ends.then(parent_watch::watch).transpose();
    // The default token is never canceled.
    let parent = parent.context("cannot watch standard input")?.unwrap_or_default();
    let hooks = lifecycle::Hooks { reload_log_level: &reload_log_level, observer, restart };
    let result = runtime.block_on(lifecycle::run(&config, recorder, &parent, &hooks));
    // Stop the Tokio runtime without waiting for its remaining blocking tasks, because their work
    // has already been canceled.
    runtime.shutdown_background();
    match result {
        Ok(lifecycle::ExitAction::Exit) => Ok(()),
        Ok(lifecycle::ExitAction::Reexec { restarts }) => {
            Err(disk_recovery::reexec(restarts).log())
        }
        Err(failure) => Err(failure.log()),
    }
}
