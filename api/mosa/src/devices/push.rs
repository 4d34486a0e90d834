//! `/api/v1/push`: devices that sleep leave an address at which a push service wakes them when something waits.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{
    ContactChange, Feature,
    entities::{EntityId, EntityKind, Row, Transaction, TxnError},
    model::DeviceId,
};
use heliograph_push::{
    EgressClient, EgressPolicy, InvalidSubscription, PushClient, PushError, PushSubscription,
    VapidKey,
};
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::{OnceCell, Semaphore};

use crate::{
    codes,
    config::PushConfig,
    gateway::Gateway,
    wire::fields::{FieldErrors, JsonObject, field_error},
};

/// How a device is woken: an entity of its own, beside its mailbox.
pub(crate) const PUSH_SUBSCRIPTION_KIND: EntityKind = EntityKind(9);
/// Devices that are woken at a time.
const MAX_CONCURRENT_PUSHES: usize = 128;
/// Between attempts at a push service that does not take a call now.
const RETRY_BACKOFFS: [Duration; 3] =
    [Duration::from_secs(5), Duration::from_secs(30), Duration::from_secs(5 * 60)];

impl Row for SubscriptionRow {}
/// The row of a device.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct SubscriptionRow(PushSubscription);

fn subscription_entity(device: &DeviceId) -> EntityId {
    EntityId::for_device(PUSH_SUBSCRIPTION_KIND, device)
}

/// What wakes devices.
pub(crate) struct PushNotifier {
    client: PushClient,
    contact: Option<String>,
    vapid_key: OnceCell<VapidKey>,
    permits: Semaphore,
}

impl PushNotifier {
    pub(crate) fn new(config: &PushConfig) -> Self {
        let networks = config.networks.clone();
        let egress_policy = EgressPolicy::new(move |address| {
            networks.iter().any(|network| network.contains(address))
        });
        let (client, contact) =
            (PushClient::new(EgressClient::new(egress_policy)), config.contact.clone());
        let permits = Semaphore::new(MAX_CONCURRENT_PUSHES);
        Self { client, contact, vapid_key: OnceCell::new(), permits }
    }
}

impl Gateway {
    async fn vapid_key<'a>(&self, push: &'a PushNotifier) -> Result<&'a VapidKey, Problem> {
        let load = || VapidKey::load_or_generate(&self.entities, self.deadline());
        Ok(push.vapid_key.get_or_try_init(load).await?)
    }

    fn require_push_enabled(&self) -> Result<&PushNotifier, Problem> {
        match self.relay.client_policy().push_enabled {
            true => Ok(&self.push),
            false => Err(Problem::from(codes::SWITCHED_OFF)
                .detail("This gateway wakes no devices: connect now and then.")),
        }
    }

    /// `GET push`: what the device has to subscribe with, and where it has.
    pub(crate) async fn get_push_subscription(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let device = self.authorize(ctx).await?.device;
        let key = self.vapid_key(self.require_push_enabled()?).await?.public_key();
        let read = |txn: &mut Transaction<'_>| txn.get::<SubscriptionRow>("");
        let mut stored =
            self.entities.read(&subscription_entity(&device), self.deadline(), read).await?;
        if stored.is_some() && self.entities.has_feature(Feature::OwnerChangeReset) {
            // That of a phone which had the id before is called no more.
            let info = self.relay.device(&device, self.deadline()).await?;
            stored = stored.filter(|_| info.is_some_and(|info| info.is_push_enabled));
        }
        let endpoint = stored.as_ref().map(|SubscriptionRow(subscription)| subscription.endpoint());
        Ok(json_response(StatusCode::OK, &json!({ "push_key": key, "endpoint": endpoint })))
    }

    /// `PUT push`: wakes the device from now on.
    pub(crate) async fn set_push_subscription(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let (owner, body) = self.authorize_body(ctx).await?;
        let push = self.require_push_enabled()?;
        let subscription = parse_subscription(&JsonObject::parse(&body)?)?;
        if !push.client.is_allowed(&subscription) {
            let detail = "must be an https:// address of the Internet";
            return Err(validation_problem(field_error("endpoint", "invalid", detail)));
        }
        if !self.entities.has_feature(Feature::SenderControls) {
            return Err(codes::UNAVAILABLE.into());
        }
        let store_op = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
            txn.put("", &SubscriptionRow(subscription.clone()));
            Ok(())
        };
        let (idempotency_key, deadline) = (self.entities.new_idempotency_key(), self.deadline());
        self.entities
            .transact(&subscription_entity(&owner.device), idempotency_key, deadline, store_op)
            .await?;
        self.update_contacts(&owner, ContactChange::SetPushEnabled(true)).await?;
        Ok(json_response(StatusCode::OK, &json!({ "success": true })))
    }

    /// `DELETE push`: lets it sleep.
    pub(crate) async fn delete_push_subscription(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let device = self.authorize(ctx).await?.device;
        self.disable_push(&device).await?;
        Ok(json_response(StatusCode::OK, &json!({ "success": true })))
    }

    pub(crate) async fn disable_push(&self, device: &DeviceId) -> Result<(), Problem> {
        self.relay
            .update_contacts(device, ContactChange::SetPushEnabled(false), None, self.deadline())
            .await?;
        let delete_op = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
            txn.delete("");
            Ok(())
        };
        let idempotency_key = self.entities.new_idempotency_key();
        Ok(self
            .entities
            .transact(&subscription_entity(device), idempotency_key, self.deadline(), delete_op)
            .await?)
    }

    /// Wakes whoever this node is to wake, for ever.
    pub(crate) async fn run_push_notifier(self: Arc<Self>) {
        loop {
            let device = self.relay.next_device_to_wake().await;
            if !self.relay.client_policy().push_enabled {
                continue;
            }
            let gateway = Arc::clone(&self);
            tokio::spawn(async move { gateway.notify_with_retries(&device).await });
        }
    }

    async fn notify_with_retries(&self, device: &DeviceId) {
        let push = &self.push;
        for backoff in [Duration::ZERO].into_iter().chain(RETRY_BACKOFFS) {
            // Others have their turns meanwhile.
            tokio::time::sleep(backoff).await;
            let Ok(_permit) = push.permits.acquire().await else { return };
            match self.try_notify(push, device).await {
                Ok(true) => return,
                Ok(false) => {}
                // The cluster is away: so is what waits.
                Err(problem) => {
                    tracing::debug!(code = problem.code().as_str(), "a device was not woken");
                }
            }
        }
    }

    /// Answers whether it is settled.
    async fn try_notify(&self, push: &PushNotifier, device: &DeviceId) -> Result<bool, Problem> {
        let read = |txn: &mut Transaction<'_>| txn.get::<SubscriptionRow>("");
        let stored =
            self.entities.read(&subscription_entity(device), self.deadline(), read).await?;
        let Some(SubscriptionRow(subscription)) = stored else { return Ok(true) };
        let vapid_key = self.vapid_key(push).await?;
        match push
            .client
            .send(&subscription, vapid_key, push.contact.as_deref(), self.now_ms() / 1000)
            .await
        {
            Ok(()) => Ok(true),
            Err(PushError::Gone) => self.disable_push(device).await.map(|()| true),
            Err(error @ PushError::Rejected(_)) => {
                tracing::info!(%error, "a push service refuses to wake a device");
                Ok(true)
            }
            Err(_) => Ok(false),
        }
    }
}

/// Takes what a browser's `PushSubscription` is as JSON, or its three parts.
fn parse_subscription(object: &JsonObject<'_>) -> Result<PushSubscription, Problem> {
    let mut errors = FieldErrors::default();
    let endpoint = errors.check(object.required_string("endpoint"));
    let keys =
        errors.check(object.optional::<JsonObject<'_>>("keys", "must be an object")).flatten();
    let keys = keys.as_ref().unwrap_or(object);
    let key = errors.check(keys.required_string("p256dh"));
    let secret = errors.check(keys.required_string("auth"));
    errors.finish()?;
    let (Some(endpoint), Some(key), Some(secret)) = (endpoint, key, secret) else {
        unreachable!("a missing value has noted an error")
    };
    PushSubscription::new(&endpoint, &key, &secret).map_err(|error| {
        let name = match error {
            InvalidSubscription::Endpoint => "endpoint",
            InvalidSubscription::Key => "p256dh",
            InvalidSubscription::Secret => "auth",
        };
        validation_problem(field_error(name, "invalid", error.to_string()))
    })
}

fn validation_problem(error: heliograph_server::FieldError) -> Problem {
    vec![error].into()
}
