//! The task that publishes the condition of this cluster node's gateways: to the cluster, to the
//! log and to a metric.
//!
//! Connections only update their observations in memory. The task writes a report when it changes,
//! so ordinary packets cause no writes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use heliograph_cluster_api::{Feature, entities::Transaction};
use heliograph_log_throttle::LogThrottle;
use heliograph_mesh_wire::api::GatewayDiagnosis;
use heliograph_tasks::Supervisor;
use metrics::gauge;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};

use super::{failed_logins::FailedLogins, observations::Observations};
use crate::{
    channel_catalog::{ChannelCatalog, ChannelNumber},
    cluster::ClusterClient,
    gateways::{
        diagnosis::diagnose_connection,
        link_reports::{self, HEARTBEAT_INTERVAL},
    },
    metrics::MISCONFIGURED_GATEWAYS,
    model::{
        gateway::{PasswordHash, gateway_entity, gateway_list_entity},
        link_report::{FailedLoginRow, FirmwareReport, LinkReport},
    },
    services::Services,
};

/// Minimum time between two rounds of writes. It combines a login and the subscriptions that follow
/// into one write, and limits how often a gateway can cause a write.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of reports that are written at the same time, so that thousands of reconnecting
/// gateways do not delay messages.
const MAX_CONCURRENT_WRITES: usize = 32;
/// Minimum time between two log lines about the same kind of problem.
const LOG_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// The diagnoses that mean a wrong setting, with their metric labels.
const PROBLEMS: [(GatewayDiagnosis, &str); 9] = [
    (GatewayDiagnosis::UnknownChannel, "unknown-channel"),
    (GatewayDiagnosis::WrongKey, "wrong-key"),
    (GatewayDiagnosis::EncryptionOff, "encryption-off"),
    (GatewayDiagnosis::JsonOnly, "json-only"),
    (GatewayDiagnosis::UplinkOff, "uplink-off"),
    (GatewayDiagnosis::DownlinkOff, "downlink-off"),
    (GatewayDiagnosis::NotAdmitted, "not-admitted"),
    (GatewayDiagnosis::AeadMismatch, "aead-mismatch"),
    (GatewayDiagnosis::StrictPolicy, "strict-policy"),
];

/// Reports the condition of the gateways that connect to this process.
pub(crate) struct GatewayReporter {
    cluster: Arc<ClusterClient>,
    channels: Arc<ChannelCatalog>,
    /// Random id of this process.
    process: u64,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    last_connection: u64,
    /// The open connections by id, and the closed ones that are not reported yet. The latter are
    /// bounded, because a login needs a cluster that accepts writes.
    connections: BTreeMap<u64, Connection>,
    failed_logins: FailedLogins,
}

struct Connection {
    gateway: u32,
    observations: Observations,
    /// Whether the observations may differ from `report`.
    is_stale: bool,
    report: LinkReport,
    /// Whether the cluster has stored `report`.
    is_stored: bool,
}

/// A connection's handle for recording observations. Dropping it reports the connection as closed.
pub(super) struct ConnectionObserver {
    reporter: Arc<GatewayReporter>,
    connection: u64,
}

impl ConnectionObserver {
    /// Updates the observations. `update` returns `true` if it changed them.
    pub(super) fn observe(&self, update: impl FnOnce(&mut Observations) -> bool) {
        let mut state = self.reporter.state.lock();
        if let Some(connection) = state.connections.get_mut(&self.connection)
            && update(&mut connection.observations)
        {
            connection.is_stale = true;
            self.reporter.changed.notify_one();
        }
    }
}

impl Drop for ConnectionObserver {
    fn drop(&mut self) {
        self.observe(|observations| !std::mem::replace(&mut observations.base.is_closed, true));
    }
}

impl GatewayReporter {
    /// Creates the reporter and starts its task. `process` must be a random number.
    pub(crate) fn spawn(tasks: &Supervisor, services: &Services, process: u64) -> Arc<Self> {
        let (cluster, channels) = (Arc::clone(&services.cluster), Arc::clone(&services.channels));
        let (state, changed) = Default::default();
        let reporter = Arc::new(Self { cluster, channels, process, state, changed });
        tasks.spawn_restarting("gateway-reporter", Arc::clone(&reporter), Self::run);
        reporter
    }

    /// Starts to observe a new connection. `remembered` holds the channels on which the gateway has
    /// heard radios before.
    pub(super) fn on_login(
        self: &Arc<Self>,
        gateway: u32,
        password_hash: Option<PasswordHash>,
        remembered: BTreeSet<ChannelNumber>,
    ) -> ConnectionObserver {
        let mut state = self.state.lock();
        state.failed_logins.remove(gateway);
        state.last_connection += 1;
        let connection = state.last_connection;
        let (process, connected_at_ms) = (self.process, self.cluster.now_ms());
        let report = LinkReport {
            process,
            connection,
            connected_at_ms,
            password_hash,
            ..Default::default()
        };
        let observations = Observations::new(report.clone(), remembered);
        let entry = Connection { gateway, observations, is_stale: false, report, is_stored: false };
        state.connections.insert(connection, entry);
        self.changed.notify_one();
        ConnectionObserver { reporter: Arc::clone(self), connection }
    }

    /// Records a wrong password for a gateway that has a password. The write happens later, so that
    /// the response time does not reveal which gateways exist.
    pub(super) fn on_failed_login(&self, gateway: u32) {
        if self.state.lock().failed_logins.record(gateway, Instant::now()) {
            self.changed.notify_one();
        }
    }

    /// Runs the task. Never returns.
    async fn run(self: Arc<Self>) {
        let (mut last_heartbeat, warnings) =
            (None, PROBLEMS.map(|_| LogThrottle::new(LOG_INTERVAL)));
        loop {
            // Some diagnoses depend on the time, so the timeout also starts a round.
            let _ = timeout(HEARTBEAT_INTERVAL, self.changed.notified()).await;
            sleep(ROUND_INTERVAL).await;
            self.write_failed_logins().await;
            self.write_reports(&mut last_heartbeat).await;
            self.publish_problems(&warnings);
        }
    }

    /// Updates the report of each connection. Returns the reports that are not stored yet, with
    /// their gateways.
    fn refresh_reports(&self) -> Vec<(u32, LinkReport)> {
        let has_format_3 = self.cluster.has_feature(Feature::Format3);
        let connections = &mut self.state.lock().connections;
        for entry in connections.values_mut().filter(|entry| entry.is_stale) {
            let mut report = entry.observations.report(&self.channels);
            if !has_format_3 {
                report.firmware = FirmwareReport::default();
            }
            entry.is_stored &= report == entry.report;
            (entry.report, entry.is_stale) = (report, false);
        }
        let unstored = connections.values().filter(|entry| !entry.is_stored);
        unstored.map(|entry| (entry.gateway, entry.report.clone())).collect()
    }

    async fn write_reports(&self, last_heartbeat: &mut Option<Instant>) {
        let reports = self.refresh_reports();
        self.send_heartbeat(last_heartbeat).await;
        for batch in reports.chunks(MAX_CONCURRENT_WRITES) {
            join_all(batch.iter().map(|(gateway, report)| self.write_report(*gateway, report)))
                .await;
            self.send_heartbeat(last_heartbeat).await;
        }
    }

    async fn send_heartbeat(&self, last_heartbeat: &mut Option<Instant>) {
        let is_due = last_heartbeat.is_none_or(|at| at.elapsed() >= HEARTBEAT_INTERVAL);
        if is_due && !self.state.lock().connections.is_empty() {
            let started_at = Instant::now();
            let record =
                |txn: &mut Transaction<'_>| link_reports::record_heartbeat(txn, self.process);
            match self.cluster.large().transact(&gateway_list_entity(), record).await {
                Ok(()) => *last_heartbeat = Some(started_at),
                Err(error) => tracing::debug!(%error, "failed to record gateway heartbeat"),
            }
        }
    }

    async fn write_report(&self, gateway: u32, report: &LinkReport) {
        let store = |txn: &mut Transaction<'_>| {
            let stored = link_reports::store_report(txn, gateway, report);
            stored.map(|stored| (stored.had_uplink, stored.has_heard_radio))
        };
        let Ok((had_uplink, has_heard_radio)) =
            self.cluster.transact(&gateway_entity(gateway), store).await
        else {
            // The next round tries again.
            return self.changed.notify_one();
        };
        let connections = &mut self.state.lock().connections;
        if report.is_closed {
            connections.remove(&report.connection);
        } else if let Some(entry) = connections.get_mut(&report.connection) {
            entry.is_stored = true;
            for report in [&mut entry.report, &mut entry.observations.base] {
                report.had_uplink |= had_uplink;
                report.has_heard_radio |= has_heard_radio;
            }
        }
    }

    async fn write_failed_logins(&self) {
        let gateways = self.state.lock().failed_logins.take_unwritten(Instant::now());
        for entity in gateways.into_iter().map(gateway_entity) {
            // Losing the write is harmless, because the radio tries to log in again.
            let record = |txn: &mut Transaction<'_>| txn.put(FailedLoginRow::KEY, &FailedLoginRow);
            let _ = self.cluster.write(&entity, record).await;
        }
    }

    /// Counts the misconfigured gateways for the metric, and logs each kind of problem.
    fn publish_problems(&self, warnings: &[LogThrottle; PROBLEMS.len()]) {
        let (mut counts, now_ms) = (BTreeMap::<_, u32>::new(), self.cluster.now_ms());
        for entry in self.state.lock().connections.values().filter(|it| !it.report.is_closed) {
            *counts.entry(diagnose_connection(&entry.report, now_ms)).or_default() += 1;
        }
        for ((diagnosis, reason), warning) in PROBLEMS.into_iter().zip(warnings) {
            let gateways = counts.get(&diagnosis).copied().unwrap_or_default();
            gauge!(MISCONFIGURED_GATEWAYS, "reason" => reason).set(gateways);
            if gateways > 0 && warning.admit().is_some() {
                tracing::warn!(
                    reason,
                    gateways,
                    "gateway is misconfigured, run `heliograph mesh gateway list` for advice"
                );
            }
        }
    }
}
