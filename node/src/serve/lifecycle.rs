//! Node startup, main loop and shutdown.

use std::{future::Future, sync::Arc, time::Duration};

use anyhow::Context as _;
use heliograph_cluster::{Node, NodeFailure, StartError};
use heliograph_cluster_api::ClusterServices;
use heliograph_server::{Server, ServerStartError};
use heliograph_storage::{Keyring, LogStore};
use heliograph_tasks::Supervisor;
use heliograph_transport::{Network as _, QuicNetwork};
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{
    ballast::Ballast,
    certificate_reload::CertificateMonitor,
    certificate_renewal,
    certificates::Certificates,
    cluster_config::serving_cluster_config,
    data_location,
    disk_recovery::{self, DiskProbe},
    host::LocalHost,
    join_status, listeners, safe_stop,
    self_issued::IssuerWatch,
    shutdown_budget::ShutdownBudget,
    stamps,
    startup_events::{self, Observer},
    startup_files::{self, RestartCheck, StartupFiles},
    stores, systemd,
};
use crate::{
    config::{Config, ShutdownSection},
    data_dir::DataDir,
    exit::{ExitError, ExitReason, OrExit as _, exit_error},
    frontends,
    signals::{SignalEvent, Signals},
    telemetry,
};

/// Interval at which a node logs why it is not ready.
const NOT_READY_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// After this many warnings that the node is not ready, the node tells systemd that startup is
/// complete anyway. The first node of a cluster cannot become ready without its peers, which may be
/// started only after it.
const WARNINGS_BEFORE_NOTIFY_READY: u32 = 3;
/// Maximum time for shutting down after the node has failed. It can be short, because accepted
/// messages are safe even without a clean shutdown.
const FAILURE_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// A running node.
struct RunningNode {
    node: Node,
    network: Arc<QuicNetwork>,
    certificates: Arc<CertificateMonitor>,
    /// The certificates that the listeners present.
    tls: Certificates,
    issuers: IssuerWatch,
    keys: Keyring,
    log: Arc<dyn LogStore>,
    server: Server,
    /// The token that tells the server and the background tasks to stop. It is canceled when the
    /// node shuts down.
    shutdown: CancellationToken,
    /// The task that sends message traces to the OpenTelemetry collector, if tracing is enabled.
    trace_exporter: Option<Supervisor>,
    /// Keeps the data directory locked while any component may write to it.
    data_dir: Arc<DataDir>,
}

/// Maximum time to wait for pending traces to be exported during shutdown.
const TRACE_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why the node's main loop ended and the node stopped serving requests.
enum StopCause {
    /// The node must shut down, because it received a signal or its parent process exited.
    ShutdownRequested,
    /// The node stopped because of the given fatal error.
    Failed(NodeFailure),
    /// The disk failed and now works again, so the process must restart.
    DiskRecovered {
        /// How many times in a row the node has already restarted after a disk failure.
        restarts: u32,
    },
}

/// Whether the process exits or restarts itself after the node has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExitAction {
    /// The process exits without restarting.
    Exit,
    /// The process restarts itself with `exec`, because its data in memory may not match the disk
    /// after a disk error, or because it must erase its data.
    Reexec {
        /// How many times in a row the node has already restarted after a disk failure.
        restarts: u32,
    },
}

/// The parts of the `serve` command that a running node calls.
pub(super) struct Hooks<'a> {
    /// Applies the log level in the configuration file.
    pub(super) reload_log_level: &'a dyn Fn(),
    pub(super) observer: Observer<'a>,
    pub(super) restart: RestartCheck,
}

/// Runs the node until a shutdown signal arrives, the parent process exits, or the node fails.
pub(super) async fn run(
    config: &Config,
    recorder: PrometheusHandle,
    parent: &CancellationToken,
    hooks: &Hooks<'_>,
) -> Result<ExitAction, ExitError> {
    let mut signals = Signals::listen()?;
    let started = Instant::now();
    match start_and_serve(config, recorder, &mut signals, parent, hooks).await {
        Err(failure) if is_store_failure(&failure) => {
            tracing::error!(%failure, "storage failed, restarting as soon as the disk is healthy");
            let restarts = disk_recovery::restart_count(started.elapsed());
            tokio::select! {
                biased; // Do not restart a node that was told to stop.
                () = wait_for_shutdown_request(&mut signals, parent) => Ok(ExitAction::Exit),
                () = DiskProbe::new(config, restarts).wait_until_healthy() => {
                    Ok(ExitAction::Reexec { restarts })
                }
            }
        }
        result => result,
    }
}

async fn start_and_serve(
    config: &Config,
    recorder: PrometheusHandle,
    signals: &mut Signals,
    parent: &CancellationToken,
    hooks: &Hooks<'_>,
) -> Result<ExitAction, ExitError> {
    let running = tokio::select! {
        biased; // If a shutdown is requested while the node is still starting, cancel the startup and exit.
        () = wait_for_shutdown_request(signals, parent) => return Ok(ExitAction::Exit),
        running = start(config, recorder) => running?,
    };
    let acme = running.certificates.acme.as_ref();
    let cause = tokio::select! {
        biased; // Never report that the node is serving after it was told to stop.
        cause = serve(&running, config, signals, parent, hooks) => cause,
        never = startup_events::report(&running.node, acme, config, hooks.observer) => match never {},
        never = join_status::watch(&running.node, &config.node.data_dir) => match never {},
        never = stamps::convert_after_upgrade(&running.node, &running.data_dir) => match never {},
        never = running.renew_self_issued(config) => match never {},
        never = running.certificates.peers.watch(&running.network) => match never {},
    };
    let network = Arc::clone(&running.network);
    let action = finish(running, cause, config, signals).await;
    // Close the peer network even if stopping the node timed out, so that the peers see this node
    // exit. The call takes effect immediately, and its future only waits for confirmation.
    drop(network.shutdown());
    action
}

/// Stops the node in the way that `cause` requires.
async fn finish(
    running: RunningNode,
    cause: StopCause,
    config: &Config,
    signals: &mut Signals,
) -> Result<ExitAction, ExitError> {
    match cause {
        StopCause::ShutdownRequested => {
            let ShutdownSection { timeout, delay, max_wait } = config.shutdown;
            tracing::info!(?delay, ?timeout, "shutting down");
            systemd::notify_stopping();
            let stop = async {
                tokio::time::sleep(delay).await;
                safe_stop::wait(&*running.node.admin(), config.node.id, max_wait).await;
                running.stop(config).await;
            };
            let stopped = signals.unless_shutdown(stop).await;
            stopped
                .ok_or_else(|| exit_error!(Interrupted, "shutdown aborted by a second signal"))?;
            tracing::info!("stopped");
            Ok(ExitAction::Exit)
        }
        StopCause::DiskRecovered { restarts } => {
            tracing::info!("disk recovered, restarting");
            running.shutdown.cancel();
            // Stop the server for clients before stopping the Raft node. While it stops, the server
            // redirects its clients to other nodes, which serve them during this restart.
            let close = async {
                running.server.stopped().await;
                running.node.shutdown(Duration::ZERO).await;
            };
            stop_quickly(close).await;
            Ok(ExitAction::Reexec { restarts })
        }
        StopCause::Failed(failure) => {
            running.shutdown.cancel();
            stop_quickly(running.node.shutdown(Duration::ZERO)).await;
            if failure == NodeFailure::DataObsolete {
                tracing::warn!("the cluster does not need the local data, restarting to erase it");
                running.data_dir.erase_at_next_start().or_exit(ExitReason::DataDirectory)?;
                return Ok(ExitAction::Reexec { restarts: 0 });
            }
            Err(map_node_failure(failure))
        }
    }
}

async fn start(config: &Config, recorder: PrometheusHandle) -> Result<RunningNode, ExitError> {
    let (version, data_dir) = (env!("CARGO_PKG_VERSION"), config.node.data_dir.display());
    tracing::info!(version, node = config.node.id, %data_dir, "starting");
    // Load the files first, so that a mistake appears early and leaves the data directory unchanged.
    let StartupFiles { certificates: tls, acme, frontends, .. } =
        startup_files::load(config, data_location::serving_intent(config))?;
    let frontends = frontends.into_list(config, recorder.clone(), telemetry::write_audit_line);
    let owned_config = config.clone();
    let data_dir = disk_recovery::open_when_healthy(config, move || {
        data_location::open_data_dir(&owned_config)
    })
    .await?;
    // The certificates may have expired while the server was switched off.
    certificate_renewal::renew_with_local_ca(config);
    let issuers = IssuerWatch::new(config);
    let identity = tls.reload_peer(config).or_exit(ExitReason::Configuration)?;
    tls.reload_https(config).or_exit(ExitReason::Configuration)?;
    let network = listeners::bind_network(config, identity)?;
    let (storage, hooks, dir) = (config.storage.clone(), config.test_hooks, Arc::clone(&data_dir));
    let stores = disk_recovery::open_when_healthy(config, move || {
        stores::open_stores(&storage, &hooks, &dir)
    })
    .await?;
    let certificates = Arc::new(CertificateMonitor::new(acme.clone()));
    certificates.read(config).or_exit(ExitReason::Configuration)?;
    let mut cluster = serving_cluster_config(config)?;
    cluster.may_bootstrap = data_dir.may_create_cluster;
    cluster.entity_handlers =
        frontends::entity_handlers(&frontends).or_exit(ExitReason::Configuration)?;
    cluster.host = Arc::new(LocalHost::new(&config.node.data_dir, Arc::clone(&certificates)));
    let shutdown = CancellationToken::new();
    let traces =
        telemetry::traces::spawn_exporter(&config.traces, config.node.id, shutdown.clone())
            .context("`traces.collector-url`")
            .or_exit(ExitReason::Configuration)?;
    let (tracer, trace_exporter) = traces.unzip();
    cluster.tracer = tracer;
    let (keys, log) = (stores.keys.clone(), Arc::clone(&stores.log));
    let node = Node::start(cluster, stores, Arc::clone(&network) as _, config.test_hooks.env())
        .await
        .map_err(map_start_error)?;
    let tasks = Supervisor::new(shutdown.clone());
    let state = (Arc::clone(&certificates), node.alarms());
    tasks.spawn_restarting("certificate-monitor", state, |(monitor, alarms)| monitor.run(alarms));
    tasks.spawn_restarting("ballast", Ballast::new(config), Ballast::maintain);
    tasks.spawn_restarting("metrics-upkeep", recorder, telemetry::run_metrics_upkeep);
    let server_config = listeners::server_config(config, &tls, acme.as_ref());
    let server = Server::start(server_config, services(&node), frontends, shutdown.clone());
    let server = server.map_err(|error| map_server_error(error, config))?;
    Ok(RunningNode {
        node,
        network,
        certificates,
        tls,
        issuers,
        keys,
        log,
        server,
        shutdown,
        trace_exporter,
        data_dir,
    })
}

fn services(node: &Node) -> ClusterServices {
    ClusterServices {
        alarms: node.alarms(),
        relay: node.relay(),
        entities: node.entities(),
        blobs: node.blobs(),
        admin: node.admin(),
        env: node.env(),
    }
}

/// Reports why the node is not ready. `warnings` counts the reports, including this one.
fn report_not_ready(node: &Node, warnings: u32) {
    let reason = node.not_ready_reason().unwrap_or("almost ready");
    tracing::warn!(reason, "not ready yet");
    if warnings == WARNINGS_BEFORE_NOTIFY_READY {
        systemd::notify_ready(reason);
    } else {
        systemd::notify_status(reason);
    }
}

/// Runs the node's main loop. The loop handles signals and requests to drain the node, reloads
/// renewed certificates, and reports when the node is ready.
async fn serve(
    running: &RunningNode,
    config: &Config,
    signals: &mut Signals,
    parent: &CancellationToken,
    hooks: &Hooks<'_>,
) -> StopCause {
    let mut becoming_ready = Some(Box::pin(running.ready()));
    let mut disk_recovery = std::pin::pin!(wait_for_disk_recovery(running, config));
    let storage = (&running.keys, &running.log, &running.data_dir);
    let checks = (&*running.certificates, hooks.restart.clone());
    let drift = super::drift::watch(&running.node, config, storage, checks);
    let mut drift = std::pin::pin!(drift);
    let (entities, untrusted) = (running.node.entities(), &running.certificates.is_ca_untrusted);
    let next_renewal =
        || Box::pin(certificate_renewal::wait_for_change(config, &entities, untrusted));
    let mut renewal = next_renewal();
    let (mut next_warning, mut warnings) = (Instant::now() + NOT_READY_LOG_INTERVAL, 0);
    let budget = ShutdownBudget::new(config.shutdown.timeout);
    let (mut is_draining, mut drain) = (false, None);
    loop {
        tokio::select! {
            // Check the events in the order listed. A shutdown signal is then handled before all
            // other events, and a failed node is never reported as ready.
            biased;
            event = signals.recv() => match event {
                SignalEvent::Shutdown => return StopCause::ShutdownRequested,
                SignalEvent::Hangup => {
                    (hooks.reload_log_level)();
                    running.reload_certificates(config);
                }
            },
            () = &mut renewal => {
                running.reload_certificates(config);
                renewal = next_renewal();
            }
            () = parent.cancelled() => return StopCause::ShutdownRequested,
            failure = running.failed() => return StopCause::Failed(failure),
            restarts = &mut disk_recovery => return StopCause::DiskRecovered { restarts },
            never = &mut drift => match never {},
            ready = await_if_some(&mut becoming_ready) => {
                becoming_ready = None;
                if let Err(failure) = ready {
                    return StopCause::Failed(failure);
                }
                tracing::info!(address = %running.server.local_addr(), "ready");
                systemd::notify_ready("ready");
            }
            // An operator asked to drain the node. Move its Raft leaderships and its clients to
            // other nodes, as during a shutdown, but keep its replicas running.
            () = running.node.drain_requested(), if !is_draining => {
                is_draining = true;
                systemd::notify_status("draining");
                running.server.start_drain();
                drain = Some(Box::pin(async {
                    running.node.transfer_leaderships(budget.leadership_transfer).await;
                    running.server.close_connections(budget.connection_drain).await;
                }));
            }
            () = running.node.drain_canceled(), if is_draining => {
                (is_draining, drain) = (false, None);
                running.server.cancel_drain();
                systemd::notify_status("ready");
            }
            () = await_if_some(&mut drain) => {
                drain = None;
                tracing::info!("drained: no leaderships or clients remain");
                systemd::notify_status("drained");
            }
            () = tokio::time::sleep_until(next_warning), if becoming_ready.is_some() => {
                next_warning = Instant::now() + NOT_READY_LOG_INTERVAL;
                warnings += 1;
                report_not_ready(&running.node, warnings);
            }
        }
    }
}

/// Waits until the disk fails and then works again. Returns how many times in a row the node has
/// already restarted after a disk failure.
async fn wait_for_disk_recovery(running: &RunningNode, config: &Config) -> u32 {
    let started = Instant::now();
    let reason = running.node.disk_failed().await;
    tracing::error!(%reason, "disk failed, entering fail-safe mode: clients are served through the other nodes");
    let restarts = disk_recovery::restart_count(started.elapsed());
    DiskProbe::new(config, restarts).wait_until_healthy().await;
    restarts
}

impl RunningNode {
    /// Waits until the node is ready, and records its membership in the data directory.
    async fn ready(&self) -> Result<(), NodeFailure> {
        stamps::record_start(&self.node, &self.data_dir).await;
        self.node.ready().await
    }

    /// Waits for a fatal failure of the cluster node, the peer network or the server.
    async fn failed(&self) -> NodeFailure {
        tokio::select! {
            biased; // Prefer the cluster node's failure, which has more detail.
            failure = self.node.failed() => failure,
            task = self.network.failed() => NodeFailure::TaskFailed(task),
            task = self.server.failed() => NodeFailure::TaskFailed(task),
        }
    }

    /// Reloads the node's TLS certificates. New connections use the reloaded certificates, and
    /// existing connections stay open.
    fn reload_certificates(&self, config: &Config) {
        match self.certificates.reload(config, &self.network, &self.tls) {
            Ok(()) => tracing::info!("reloaded certificates"),
            Err(error) => {
                let failure = format!("{error:#}");
                tracing::error!(%failure, "failed to reload certificate, keeping the previous one")
            }
        }
    }

    /// Issues new certificates whenever that is due, if the node has a CA.
    async fn renew_self_issued(&self, config: &Config) -> std::convert::Infallible {
        loop {
            self.issuers.wait_until_due().await;
            self.reload_certificates(config);
        }
    }

    /// Shuts the node down gracefully.
    ///
    /// Fails readiness checks, transfers leaderships, moves WebSockets to other nodes, finishes
    /// in-flight requests and flushes the stores. If the deadline passes, the process exits anyway.
    /// Accepted messages are already on disk.
    async fn stop(self, config: &Config) {
        let budget = ShutdownBudget::new(config.shutdown.timeout);
        let stop = async {
            // From now on, each HTTP response tells the client that this node is shutting down. The
            // listener stays open, because some load balancers have not noticed the shutdown yet.
            self.server.start_drain();
            self.node.drain(budget.leadership_transfer).await;
            tokio::join!(
                self.server.wait_for_probers(budget.readiness_propagation),
                self.server.close_connections(budget.connection_drain)
            );
            self.shutdown.cancel();
            self.server.stopped().await;
            let has_run_as_member = self.node.topology().is_some() && self.data_dir.is_member();
            self.node.shutdown(budget.node_shutdown).await;
            if has_run_as_member {
                stamps::record_membership(&self.data_dir).await;
            }
            // This is the last chance to write lost key files from memory.
            if let Some(problem) = super::drift::repair_keys(config, &self.keys).await {
                tracing::error!(problem, "storage keys are unusable");
            }
            if let Some(trace_exporter) = self.trace_exporter {
                // Wait only briefly for the last traces to be exported, so that a trace collector
                // that does not respond cannot delay the shutdown.
                let _ = tokio::time::timeout(TRACE_FLUSH_TIMEOUT, trace_exporter.wait()).await;
            }
        };
        if tokio::time::timeout(config.shutdown.timeout, stop).await.is_err() {
            tracing::warn!(
                "shutdown timeout exceeded, exiting anyway; accepted messages are on disk"
            );
        }
    }
}

/// Waits for a shutdown signal or the parent process's exit. Ignores other signals.
async fn wait_for_shutdown_request(signals: &mut Signals, parent: &CancellationToken) {
    signals.unless_shutdown(parent.cancelled()).await;
}

async fn await_if_some<F: Future + Unpin>(future: &mut Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

/// Waits for `stop` for at most [`FAILURE_SHUTDOWN_TIMEOUT`].
async fn stop_quickly(stop: impl Future<Output = ()>) {
    if tokio::time::timeout(FAILURE_SHUTDOWN_TIMEOUT, stop).await.is_err() {
        tracing::warn!("timed out stopping the node");
    }
}

fn map_start_error(error: StartError) -> ExitError {
    match error {
        StartError::Failure(failure) => map_node_failure(failure),
        error => ExitError::new(ExitReason::Configuration, error),
    }
}

fn map_node_failure(failure: NodeFailure) -> ExitError {
    let reason = match failure {
        NodeFailure::DiskLost
        | NodeFailure::JoinRejected(_)
        | NodeFailure::FeaturesMissing { .. } => ExitReason::Cluster,
        _ => ExitReason::RuntimeFailure,
    };
    ExitError::new(reason, failure)
}

fn map_server_error(error: ServerStartError, config: &Config) -> ExitError {
    let ServerStartError::Listen { address, source } = &error else {
        return ExitError::new(ExitReason::Configuration, error);
    };
    listeners::listen_error(config, *address, source)
}

/// Returns `true` if a store failed after it was opened. A restart repairs such a store. This
/// includes corrupt data on a disk that works.
fn is_store_failure(failure: &ExitError) -> bool {
    matches!(failure.error().downcast_ref(), Some(NodeFailure::DiskUnusable { .. }))
}
