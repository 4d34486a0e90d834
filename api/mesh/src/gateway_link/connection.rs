//! Connects an MQTT session to the cluster: authenticates the gateway and sends it its queued jobs.
//!
//! Received packets are handled in the `uplink` module.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use heliograph_cluster_api::entities::{ChangeError, EntityWatch, Transaction, TxnError};
use heliograph_server::ClientAddr;
use metrics::{counter, gauge, histogram};
use parking_lot::Mutex;
use tokio::{
    sync::{Mutex as AsyncMutex, Notify},
    time::Instant,
};

use super::{
    downlink::{DownlinkKind, DownlinkScheduler, SchedulerAction},
    uplink::RecentRadios,
};
use crate::{
    gateways::{gateway_entity, routes::hash_password, rules},
    metrics::{
        CONNECTED_GATEWAYS, FAILED_LOGINS, PACKETS_RECEIVED, PACKETS_TRANSMITTED,
        QUEUE_WAIT_SECONDS,
    },
    model::gateway::PasswordHash,
    mqtt::{Authenticator, Downlink, GatewayLink, GatewayPublish, Login, LoginError, TopicFilters},
    packets::{self, Uplink, UplinkPayload},
    state::MeshState,
};

/// Delay before retrying a failed read of the transmit schedule.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// State of a gateway that is connected over MQTT.
pub(crate) struct ConnectedGateway {
    pub(crate) state: Arc<MeshState>,
    pub(crate) number: u32,
    /// Hash of the password used at login, kept to detect revocation. `None` on trusted networks.
    password_hash: Option<PasswordHash>,
    _gauge: GaugeGuard,
    scheduler: Mutex<DownlinkScheduler>,
    wakeup: Notify,
    supports_text: AtomicBool,
    /// Whether the gateway has ever reported the delivery status of a plaintext message.
    pub(crate) reports_status: AtomicBool,
    job_watch: AsyncMutex<JobWatch>,
    pub(crate) recent_radios: RecentRadios,
}

/// Counts a gateway in the connected-gateways gauge until dropped.
struct GaugeGuard;

impl GaugeGuard {
    fn new() -> Self {
        gauge!(CONNECTED_GATEWAYS).increment(1);
        Self
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        gauge!(CONNECTED_GATEWAYS).decrement(1);
    }
}

/// Watch on the gateway's rows, held by the task that waits for the next downlink.
struct JobWatch {
    watch: EntityWatch,
    is_stale: bool,
}

impl Authenticator for MeshState {
    fn authenticate_gateway(
        &self,
        login: Login,
    ) -> BoxFuture<'_, Result<Arc<dyn GatewayLink>, LoginError>> {
        Box::pin(async move {
            let number = login.node_number().ok_or(LoginError::BadCredentials)?.0;
            let entity = gateway_entity(number);
            let is_trusted = self.is_trusted(login.peer.address);
            let presented_hash = (!is_trusted).then(|| hash_password(&login.password));
            if let Some(presented_hash) = presented_hash {
                self.check_password(number, presented_hash, login.peer.client_addr).await?;
            }
            let watch = self.entities.watch(&entity).map_err(|_| LoginError::Unavailable)?;
            let recorded = self.entities.transact(
                &entity,
                self.entities.new_idempotency_key(),
                self.deadline(),
                rules::record_login,
            );
            recorded.await.map_err(|_| LoginError::Unavailable)?;
            let link: Arc<dyn GatewayLink> = Arc::new(ConnectedGateway {
                state: self.to_arc(),
                number,
                password_hash: presented_hash,
                _gauge: GaugeGuard::new(),
                scheduler: Mutex::new(DownlinkScheduler::new(presented_hash)),
                wakeup: Notify::new(),
                supports_text: AtomicBool::new(false),
                reports_status: AtomicBool::new(false),
                job_watch: AsyncMutex::new(JobWatch { watch, is_stale: true }),
                recent_radios: RecentRadios::default(),
            });
            Ok(link)
        })
    }
}

impl MeshState {
    /// Checks a gateway's password. An unknown gateway gets the same error as a wrong password.
    async fn check_password(
        &self,
        number: u32,
        presented_hash: PasswordHash,
        client_addr: ClientAddr,
    ) -> Result<(), LoginError> {
        // Phones stop retrying after a login error, so the limit is reported as unavailability.
        let check_limit = || {
            if self.login_limiter.allows(client_addr, number, Instant::now()) {
                return Ok(());
            }
            counter!(FAILED_LOGINS, "reason" => "rate-limited").increment(1);
            Err(LoginError::Unavailable)
        };
        check_limit()?;
        let read = |txn: &mut Transaction<'_>| txn.get::<PasswordHash>("");
        let stored_hash = self.entities.read(&gateway_entity(number), self.deadline(), read).await;
        let stored_hash = stored_hash.map_err(|_| LoginError::Unavailable)?;
        // Check again, because concurrent guesses can all pass the first check.
        check_limit()?;
        // Both are hashes, so the time that the comparison takes reveals nothing.
        if stored_hash != Some(presented_hash) {
            counter!(FAILED_LOGINS, "reason" => "bad-credentials").increment(1);
            return Err(self.login_limiter.record_failure(client_addr, number, Instant::now()));
        }
        self.login_limiter.record_success(client_addr, number);
        Ok(())
    }

    fn is_trusted(&self, address: Option<IpAddr>) -> bool {
        let networks = &self.config.trusted_networks;
        address.is_some_and(|address| networks.iter().any(|network| network.contains(address)))
    }
}

impl GatewayLink for ConnectedGateway {
    fn on_publish(&self, published: GatewayPublish) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let result = match published {
                _ if self.is_revoked() => Ok(()),
                GatewayPublish::Envelope(envelope) => self.on_envelope(&envelope).await,
                GatewayPublish::Text(text) => {
                    counter!(PACKETS_RECEIVED, "kind" => "text").increment(1);
                    self.on_text(text).await
                }
                GatewayPublish::TextStatus(status) => {
                    counter!(PACKETS_RECEIVED, "kind" => "outcome").increment(1);
                    self.on_text_status(&status).await
                }
            };
            // Dropping the packet is safe, because radios resend unacknowledged messages.
            if let Err(error) = result {
                tracing::debug!(%error, "failed to store packet from gateway");
            }
        })
    }

    fn on_filters_changed(&self, filters: TopicFilters) {
        let supports_text = filters.accepts_text();
        if self.supports_text.swap(supports_text, Ordering::Relaxed) != supports_text {
            // Plaintext support is stored with each sighting of a radio, so the cached sightings
            // are now stale.
            self.recent_radios.clear();
        }
        self.scheduler.lock().set_filters(filters);
        self.wakeup.notify_one();
    }

    fn next_downlink(&self) -> BoxFuture<'_, Downlink> {
        Box::pin(async move {
            let mut job_watch = self.job_watch.lock().await;
            loop {
                if job_watch.is_stale {
                    // Box the future so that an idle connection does not reserve memory for it.
                    match Box::pin(self.reload_schedule()).await {
                        Ok(()) => job_watch.is_stale = false,
                        Err(_) => Box::pin(tokio::time::sleep(RETRY_DELAY)).await,
                    }
                    continue;
                }
                if self.is_revoked() {
                    job_watch.watch.changed().await;
                    job_watch.is_stale = true;
                    continue;
                }
                let next = || {
                    self.scheduler
                        .lock()
                        .next_action(&self.state.channel, (Instant::now(), self.state.now_ms()))
                };
                let mut timer: BoxFuture<'_, ()> = match next() {
                    SchedulerAction::Send(downlink) => return downlink,
                    SchedulerAction::WaitUntil(timer) => Box::pin(tokio::time::sleep_until(timer)),
                    SchedulerAction::Idle => Box::pin(std::future::pending()),
                };
                tokio::select! {
                    () = job_watch.watch.changed() => job_watch.is_stale = true,
                    () = self.wakeup.notified() => {}
                    () = &mut timer => {}
                }
            }
        })
    }

    fn on_downlink_acked(&self, id: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some((purpose, airtime)) = self.scheduler.lock().complete(id) else { return };
            let kind = match &purpose {
                DownlinkKind::Job(_) => "message",
                DownlinkKind::Announcement(_) => "announcement",
                DownlinkKind::Ack => "acknowledgement",
            };
            counter!(PACKETS_TRANSMITTED, "kind" => kind).increment(1);
            if let DownlinkKind::Job(key) = &purpose
                && let Some(queued_at_ms) = rules::job_queued_at_ms(key)
            {
                let waited_ms = self.state.now_ms().saturating_sub(queued_at_ms);
                histogram!(QUEUE_WAIT_SECONDS).record(Duration::from_millis(waited_ms));
            }
            let entities = &self.state.entities;
            let record = |txn: &mut Transaction<'_>| {
                rules::record_airtime(txn, airtime)?;
                match &purpose {
                    DownlinkKind::Job(key) => rules::complete_job(txn, key, self.number),
                    DownlinkKind::Announcement(number) => rules::record_announcement(txn, *number),
                    DownlinkKind::Ack => Ok(()),
                }
            };
            let (entity, idempotency_key) =
                (gateway_entity(self.number), entities.new_idempotency_key());
            let result =
                entities.transact(&entity, idempotency_key, self.state.deadline(), record).await;
            if let DownlinkKind::Job(key) = purpose {
                self.scheduler.lock().finish_job(&key, result.is_ok());
            }
            if let Err(error) = result {
                tracing::debug!(%error, "failed to record gateway transmission");
            }
            self.wakeup.notify_one();
        })
    }
}

impl ConnectedGateway {
    /// Reloads the gateway's transmit schedule from the cluster.
    async fn reload_schedule(&self) -> Result<(), ClusterError> {
        let deadline = self.state.deadline();
        let mut schedule = self
            .state
            .entities
            .read(&gateway_entity(self.number), deadline, rules::read_schedule)
            .await?;
        schedule.announced.extend(self.scheduler.lock().pending_announcements());
        let is_announced = schedule.jobs.is_empty()
            || self.scheduler.lock().has_service_announcement()
            || schedule.announced.contains(&self.state.service_node_number().await?);
        let service =
            if is_announced { None } else { Some(self.state.service_announcement().await?) };
        self.scheduler.lock().set_schedule(schedule, service);
        Ok(())
    }

    async fn on_envelope(&self, envelope: &Bytes) -> Result<(), ClusterError> {
        let Some(uplink) = Uplink::decode(envelope, self.number, &self.state.channel) else {
            return Ok(());
        };
        let kind = match uplink.payload {
            UplinkPayload::NodeInfo(_) => "name",
            UplinkPayload::RoutingStatus(..) => "outcome",
            UplinkPayload::Encrypted(_) => "message",
            UplinkPayload::Position(_) => "position",
            UplinkPayload::Other => "other",
        };
        counter!(PACKETS_RECEIVED, "kind" => kind).increment(1);
        let (from, to, packet_id) = (uplink.from, uplink.to, uplink.packet_id);
        if let Some(ack_id) = self.on_uplink(uplink).await? {
            let ack = packets::ack_envelope((to, ack_id), (from, packet_id), &self.state.channel);
            self.scheduler.lock().enqueue_ack(ack);
            self.wakeup.notify_one();
        }
        Ok(())
    }

    /// Returns `true` if the gateway can send plaintext messages from its own node.
    pub(crate) fn supports_text(&self) -> bool {
        self.supports_text.load(Ordering::Relaxed)
    }

    /// Returns `true` if an operator revoked the password used at login. A revoked gateway receives
    /// nothing, and its publishes are ignored.
    fn is_revoked(&self) -> bool {
        self.password_hash.is_some() && self.scheduler.lock().password_hash() != self.password_hash
    }
}

/// Error from a failed cluster request.
pub(crate) type ClusterError = ChangeError<TxnError>;
