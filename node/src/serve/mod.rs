//! `heliograph serve`: one node of a cluster.
//!
//! - [`args`]: the command line.
//! - [`components`]: opens what a node is made of, each with its own way to fail.
//! - [`parent_watch`]: ends with the process that started it, where that was asked.
//! - [`disk_recovery`]: whether the disk is well, and what is done until it is.
//! - [`drift`]: reports configured values that are not in force.
//! - [`resource_limits`]: what the system allows, and what of it is for clients.
//! - [`certificates`]: until when they are good.
//! - [`systemd`]: tells systemd.
//! - [`certificate_renewal`]: of the node's own.
//! - [`host`]: what operators hear of the machine.
//! - [`lifecycle`]: from the first to the last moment.

mod args;
mod certificate_renewal;
mod certificates;
mod components;
mod disk_recovery;
mod drift;
mod host;
mod lifecycle;
mod parent_watch;
mod resource_limits;
mod systemd;

pub(crate) use args::ServeArgs;
pub(crate) use certificates::certificate_files;
pub(crate) use components::{
    cluster_config, load_identity, open_data_dir, open_keyring, open_keyring_read_only,
    open_stores, validate_files,
};
pub(crate) use resource_limits::max_client_connections;

use std::path::Path;

use anyhow::Context as _;

use crate::{
    config::{self, Config},
    exit::{ExitError, ExitReason, OrExit as _},
    telemetry::{self, metrics},
};

/// Reads the configuration: the file and what overrides it.
pub(crate) fn load_config(path: &Path) -> Result<Config, ExitError> {
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    config::load(path, environment).or_exit(ExitReason::Configuration)
}

/// Runs the command until a signal or a failure ends it.
pub(crate) fn run(args: &ServeArgs) -> Result<(), ExitError> {
    let config = load_config(&args.config)?;
    if args.check {
        components::validate_files(&config)?;
        return Ok(());
    }
    let level = telemetry::init_logging(&config.log);
    let reload_log_level = || match load_config(&args.config) {
        Ok(config) => level.set(&config.log),
        Err(failure) => {
            tracing::error!(%failure, "the configuration cannot be read again: `log.level` stays");
        }
    };
    let config = resource_limits::apply_to_config(config).map_err(ExitError::log)?;
    let recorder = telemetry::init_metrics().context("cannot install the metrics recorder")?;
    metrics::register(crate::clock::since_epoch().as_secs_f64(), config.storage.key_epoch);
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if let Some(count) = config.node.worker_threads {
        runtime.worker_threads(usize::from(count));
    }
    let runtime = runtime.enable_all().thread_name("heliograph").build();
    let runtime = runtime.context("cannot start the runtime")?;
    let parent = args.until_stdin_ends.then(parent_watch::watch).transpose();
    let parent = parent.context("cannot watch standard input")?;
    let result = runtime.block_on(lifecycle::run(&config, recorder, parent, &reload_log_level));
    // What still runs is blocking work that was told to end; it is not waited for.
    runtime.shutdown_background();
    match result {
        Ok(lifecycle::ExitAction::Exit) => Ok(()),
        Ok(lifecycle::ExitAction::Reexec { restarts }) => {
            Err(disk_recovery::reexec(restarts).log())
        }
        Err(failure) => Err(failure.log()),
    }
}
