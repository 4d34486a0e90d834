//! Handlers for `/api/v1/push`, and delivery of push notifications.
//!
//! A device registers a Web Push endpoint, which is used to wake it when a message is waiting.

use std::{sync::Arc, time::Duration};

use axum::extract::State;
use heliograph_cluster_api::{
    Cluster, ContactChange, Env, Feature, Relay,
    entities::{Entities, EntityId, EntityKind, Row, Transaction, TxnError},
    model::DeviceId,
};
use heliograph_mosa_wire::devices::{
    self, BrowserSubscription, DevicePushStatus, PushChanged, PushEndpoint, PushKeys,
};
use heliograph_push::{
    EgressClient, EgressPolicy, InvalidSubscription, PushClient, PushError, PushSubscription,
    VapidKey,
};
use heliograph_server::{Json, Problem};
use heliograph_tasks::Supervisor;
use serde::{Deserialize, Serialize};
use tokio::sync::{OnceCell, Semaphore};

use crate::{
    codes,
    config::{MosaConfig, PushConfig},
    devices::contacts::ContactService,
    request_checks::{
        Authorized, AuthorizedBody, BodyProblems, HeaderProblems, KeyProblems, Timestamp,
    },
    timeout::RequestTimeout,
    wire::fields::{FieldErrors, JsonObject, field_error, validated},
};

/// Entity kind of a device's push subscription, which is stored separately from its mailbox.
pub(crate) const PUSH_SUBSCRIPTION_KIND: EntityKind = EntityKind(9);
/// Maximum number of push notifications sent concurrently.
const MAX_CONCURRENT_PUSHES: usize = 128;
/// Delays between retries while a push service is unavailable.
const RETRY_BACKOFFS: [Duration; 3] =
    [Duration::from_secs(5), Duration::from_secs(30), Duration::from_secs(5 * 60)];

impl Row for SubscriptionRow {}
/// Row that stores a device's push subscription.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct SubscriptionRow(PushSubscription);

fn subscription_entity(device: &DeviceId) -> EntityId {
    EntityId::for_device(PUSH_SUBSCRIPTION_KIND, device)
}

/// Stores push subscriptions and sends push notifications.
pub(crate) struct PushService {
    relay: Arc<dyn Relay>,
    entities: Entities,
    env: Env,
    timeout: RequestTimeout,
    client: PushClient,
    contact: Option<String>,
    vapid_key: OnceCell<VapidKey>,
    permits: Semaphore,
    contacts: Arc<ContactService>,
}

impl PushService {
    pub(crate) fn new(
        cluster: &Cluster,
        config: &MosaConfig,
        contacts: &Arc<ContactService>,
    ) -> Self {
        Self {
            relay: Arc::clone(&cluster.relay),
            entities: cluster.entities.clone(),
            env: cluster.env.clone(),
            timeout: RequestTimeout(config.request_timeout),
            client: push_client(&config.push),
            contact: config.push.contact.clone(),
            vapid_key: OnceCell::new(),
            permits: Semaphore::new(MAX_CONCURRENT_PUSHES),
            contacts: Arc::clone(contacts),
        }
    }

    async fn vapid_key(&self) -> Result<&VapidKey, Problem> {
        let load = || VapidKey::load_or_generate(&self.entities, self.timeout.deadline());
        Ok(self.vapid_key.get_or_try_init(load).await?)
    }

    fn require_push_enabled(&self) -> Result<(), Problem> {
        match self.relay.client_policy().push_enabled {
            true => Ok(()),
            false => Err(Problem::from(codes::SWITCHED_OFF).detail(
                "Push notifications are disabled on this gateway. Poll for messages instead.",
            )),
        }
    }

    pub(crate) async fn disable_push(&self, device: &DeviceId) -> Result<(), Problem> {
        self.relay
            .update_contacts(
                device,
                ContactChange::SetPushEnabled(false),
                None,
                self.timeout.deadline(),
            )
            .await?;
        let delete_op = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
            txn.delete("");
            Ok(())
        };
        let idempotency_key = self.entities.new_idempotency_key();
        Ok(self
            .entities
            .transact(
                &subscription_entity(device),
                idempotency_key,
                self.timeout.deadline(),
                delete_op,
            )
            .await?)
    }

    /// Sends a push notification to each device that this node is asked to wake. Never returns.
    pub(crate) async fn run(self: Arc<Self>, tasks: Supervisor) {
        loop {
            let device = self.relay.next_device_to_wake().await.device;
            if !self.relay.client_policy().push_enabled {
                continue;
            }
            let notifier = Arc::clone(&self);
            tasks.spawn("mosa-push", async move { notifier.notify_with_retries(&device).await });
        }
    }

    async fn notify_with_retries(&self, device: &DeviceId) {
        for backoff in [Duration::ZERO].into_iter().chain(RETRY_BACKOFFS) {
            // Wait for the retry delay before acquiring a concurrency permit, so that a waiting
            // retry does not block other push notifications.
            tokio::time::sleep(backoff).await;
            let Ok(_permit) = self.permits.acquire().await else { return };
            match self.try_notify(device).await {
                Ok(true) => return,
                Ok(false) => {}
                // Only log a cluster error and continue with the next attempt. While the cluster is
                // unavailable, a woken device could not fetch its messages anyway.
                Err(problem) => {
                    tracing::debug!(
                        code = problem.code().as_str(),
                        "failed to send push notification"
                    );
                }
            }
        }
    }

    /// Makes one attempt to send a push notification. Returns `false` if it should be retried.
    async fn try_notify(&self, device: &DeviceId) -> Result<bool, Problem> {
        let read = |txn: &mut Transaction<'_>| txn.get::<SubscriptionRow>("");
        let stored =
            self.entities.read(&subscription_entity(device), self.timeout.deadline(), read).await?;
        let Some(SubscriptionRow(subscription)) = stored else { return Ok(true) };
        let vapid_key = self.vapid_key().await?;
        match self
            .client
            .send(
                &subscription,
                vapid_key,
                self.contact.as_deref(),
                self.env.clock.wall_ms() / 1000,
            )
            .await
        {
            Ok(()) => Ok(true),
            Err(PushError::Gone) => self.disable_push(device).await.map(|()| true),
            Err(error @ PushError::Rejected(_)) => {
                tracing::info!(%error, "push service rejected the notification");
                Ok(true)
            }
            Err(_) => Ok(false),
        }
    }
}

/// Get the gateway's push key and the device's push subscription.
#[utoipa::path(
    get, path = "/api/v1/push", tag = "MOSA", security(("key" = [])),
    params(Timestamp),
    responses(
        (status = 200, body = DevicePushStatus, description = "The key and the subscription"),
        HeaderProblems, KeyProblems, codes::SWITCHED_OFF,
    ),
)]
pub(crate) async fn get_push_key(
    State(service): State<Arc<PushService>>,
    Authorized(caller): Authorized,
) -> Result<Json<DevicePushStatus>, Problem> {
    let device = caller.device;
    service.require_push_enabled()?;
    let push_key = service.vapid_key().await?.public_key();
    let read = |txn: &mut Transaction<'_>| txn.get::<SubscriptionRow>("");
    let mut stored = service
        .entities
        .read(&subscription_entity(&device), service.timeout.deadline(), read)
        .await?;
    if stored.is_some() && service.entities.has_feature(Feature::OwnerChangeReset) {
        // The stored push subscription may belong to a previous owner of this device id. Such a
        // subscription is no longer used, so do not return it.
        let info = service.relay.device(&device, service.timeout.deadline()).await?;
        stored = stored.filter(|_| info.is_some_and(|info| info.is_push_enabled));
    }
    let endpoint =
        stored.as_ref().map(|SubscriptionRow(subscription)| subscription.endpoint().to_owned());
    Ok(Json(DevicePushStatus { push_key, endpoint }))
}

/// Subscribe to push notifications for new messages.
#[utoipa::path(
    put, path = "/api/v1/push", tag = "MOSA", security(("key" = [])),
    params(Timestamp),
    request_body = devices::PushSubscription,
    responses(
        (status = 200, body = PushChanged, description = "The subscription is active"),
        HeaderProblems, KeyProblems, BodyProblems, codes::SWITCHED_OFF,
    ),
)]
pub(crate) async fn set_push(
    State(service): State<Arc<PushService>>,
    AuthorizedBody(caller, body): AuthorizedBody,
) -> Result<Json<PushChanged>, Problem> {
    service.require_push_enabled()?;
    let subscription = parse_subscription(&JsonObject::parse(&body)?)?;
    if !service.client.is_allowed(&subscription) {
        let detail = "must be an https:// URL on the public Internet";
        return Err(validation_problem(field_error("endpoint", "invalid", detail)));
    }
    let store_op = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
        txn.put("", &SubscriptionRow(subscription.clone()));
        Ok(())
    };
    let (idempotency_key, deadline) =
        (service.entities.new_idempotency_key(), service.timeout.deadline());
    service
        .entities
        .transact(&subscription_entity(&caller.device), idempotency_key, deadline, store_op)
        .await?;
    service.contacts.update_contacts(&caller, ContactChange::SetPushEnabled(true)).await?;
    Ok(Json(PushChanged { success: true }))
}

/// Unsubscribe from push notifications.
#[utoipa::path(
    delete, path = "/api/v1/push", tag = "MOSA", security(("key" = [])),
    params(Timestamp),
    responses(
        (status = 200, body = PushChanged, description = "The subscription was removed"),
        HeaderProblems, KeyProblems,
    ),
)]
pub(crate) async fn end_push(
    State(service): State<Arc<PushService>>,
    Authorized(caller): Authorized,
) -> Result<Json<PushChanged>, Problem> {
    service.disable_push(&caller.device).await?;
    Ok(Json(PushChanged { success: true }))
}

/// Parses a browser's `PushSubscription` JSON, or an object with top-level `endpoint`, `p256dh` and
/// `auth` fields.
fn parse_subscription(object: &JsonObject<'_>) -> Result<PushSubscription, Problem> {
    let BrowserSubscription { endpoint, keys } = validated!(BrowserSubscription {
        endpoint: object.required_string("endpoint").map(|url| PushEndpoint(url.into())),
        keys: parse_keys(object),
    })?;
    PushSubscription::new(&endpoint.0, &keys.p256dh, &keys.auth).map_err(|error| {
        let name = match error {
            InvalidSubscription::Endpoint => "endpoint",
            InvalidSubscription::Key => "p256dh",
            InvalidSubscription::Secret => "auth",
        };
        validation_problem(field_error(name, "invalid", error.to_string()))
    })
}

fn parse_keys(object: &JsonObject<'_>) -> Result<PushKeys, FieldErrors> {
    let nested = object.optional::<JsonObject<'_>>("keys", "must be an object")?;
    let keys = nested.as_ref().unwrap_or(object);
    validated!(PushKeys {
        p256dh: keys.required_string("p256dh").map(String::from),
        auth: keys.required_string("auth").map(String::from),
    })
}

fn validation_problem(error: heliograph_server::FieldError) -> Problem {
    vec![error].into()
}

/// Creates a push client that may reach the public Internet and the configured private networks.
fn push_client(config: &PushConfig) -> PushClient {
    let networks = config.networks.clone();
    let egress_policy =
        EgressPolicy::new(move |address| networks.iter().any(|network| network.contains(address)));
    PushClient::new(EgressClient::new(egress_policy))
}
