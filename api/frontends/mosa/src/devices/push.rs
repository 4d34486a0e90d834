//! Handlers for `/api/v1/push`, and delivery of push notifications.
//!
//! A device registers a Web Push endpoint, which is used to wake it for a message or a call.

use std::sync::Arc;

use axum::extract::State;
use heliograph_cluster_api::{
    ContactChange, WakeReason, WakeUp,
    entities::{EntityId, EntityKind, Transaction, TxnError, impl_row},
    model::DeviceId,
};
use heliograph_mosa_wire::devices::{
    self, BrowserSubscription, DevicePushStatus, PushChanged, PushEndpoint, PushKeys,
};
use heliograph_push::{
    EgressPolicy, InvalidSubscription, Notification, PushClient, PushSender, PushSubscription,
    Recipient, VapidKey, VapidKeyCache,
};
use heliograph_server::{Json, Problem};
use heliograph_tasks::Supervisor;
use serde::{Deserialize, Serialize};

use crate::{
    codes,
    config::PushConfig,
    devices::contacts::update_contacts,
    gateway::Gateway,
    request_checks::{
        Authorized, AuthorizedBody, BodyProblems, HeaderProblems, KeyProblems, Timestamp,
    },
    wire::fields::{FieldErrors, JsonObject, field_error, validated},
};

/// Entity kind of a device's push subscription, which is stored separately from its mailbox.
pub(crate) const PUSH_SUBSCRIPTION_KIND: EntityKind = EntityKind(9);

impl_row!(SubscriptionRow, Client);
/// Row that stores a device's push subscription.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct SubscriptionRow(PushSubscription);

fn subscription_entity(device: &DeviceId) -> EntityId {
    EntityId::for_device(PUSH_SUBSCRIPTION_KIND, device)
}

/// Sends push notifications.
pub(crate) struct PushService {
    gateway: Arc<Gateway>,
    sender: PushSender,
    vapid_key: VapidKeyCache,
}

impl PushService {
    pub(crate) fn new(gateway: &Arc<Gateway>) -> Self {
        let PushConfig { contact, networks } = gateway.config.push.clone();
        // The client may reach the public Internet and the configured private networks.
        let policy =
            EgressPolicy::new(move |ip| networks.iter().any(|network| network.contains(ip)));
        let sender = PushSender::new(PushClient::new(policy), gateway.env.clone(), contact);
        Self { gateway: Arc::clone(gateway), sender, vapid_key: VapidKeyCache::default() }
    }

    async fn vapid_key(&self) -> Result<Arc<VapidKey>, Problem> {
        Ok(self.vapid_key.current(&self.gateway.entities, self.gateway.deadline()).await?)
    }

    /// Sends a push notification to each device that this node is asked to wake. Never returns.
    pub(crate) async fn run(self: Arc<Self>, tasks: Supervisor) {
        loop {
            let wake_up = self.gateway.relay.next_device_to_wake().await;
            let notification = match wake_up.reason {
                WakeReason::Message => Notification::message(),
                WakeReason::Call { expires_at } => Notification::call(expires_at),
            };
            let phone = SleepingDevice { service: Arc::clone(&self), wake_up };
            tasks.spawn("mosa-push", async move {
                let id = phone.wake_up.device.as_str();
                phone.service.sender.notify(id, &phone, notification).await;
            });
        }
    }
}

fn require_push_enabled(gateway: &Gateway) -> Result<(), Problem> {
    match gateway.relay.settings().push {
        true => Ok(()),
        false => Err(Problem::from(codes::SWITCHED_OFF)
            .detail("Push notifications are disabled on this gateway. Poll for messages instead.")),
    }
}

async fn read_subscription(
    gateway: &Gateway,
    device: &DeviceId,
) -> Result<Option<PushSubscription>, Problem> {
    let read = |txn: &mut Transaction<'_>| txn.get::<SubscriptionRow>("");
    let stored =
        gateway.entities.read(&subscription_entity(device), gateway.deadline(), read).await?;
    Ok(stored.map(|SubscriptionRow(subscription)| subscription))
}

async fn set_enabled(
    gateway: &Gateway,
    device: &DeviceId,
    is_enabled: bool,
) -> Result<(), Problem> {
    let change = ContactChange::SetPushEnabled(is_enabled);
    Ok(gateway.relay.update_contacts(device, change, None, gateway.deadline()).await?)
}

/// Deletes the device's subscription. If `only` is set, keeps any other subscription. Returns
/// `false` if a subscription was kept.
async fn delete(
    gateway: &Gateway,
    device: &DeviceId,
    only: Option<&PushSubscription>,
) -> Result<bool, Problem> {
    let delete = |txn: &mut Transaction<'_>| -> Result<bool, TxnError> {
        if let Some(only) = only
            && txn.get::<SubscriptionRow>("")?.is_some_and(|stored| stored.0 != *only)
        {
            return Ok(false);
        }
        txn.delete("");
        Ok(true)
    };
    Ok(gateway.transact(&subscription_entity(device), gateway.deadline(), delete).await?)
}

pub(crate) async fn disable_push(gateway: &Gateway, device: &DeviceId) -> Result<(), Problem> {
    set_enabled(gateway, device, false).await?;
    delete(gateway, device, None).await.map(drop)
}

/// A device that this node is asked to wake.
struct SleepingDevice {
    service: Arc<PushService>,
    wake_up: WakeUp,
}

impl Recipient for SleepingDevice {
    type Error = Problem;

    async fn vapid_key(&self) -> Result<Arc<VapidKey>, Problem> {
        self.service.vapid_key().await
    }

    async fn subscription(&self) -> Result<Option<PushSubscription>, Problem> {
        let relay = &self.service.gateway.relay;
        if !relay.settings().push || !relay.is_wake_up_needed(&self.wake_up) {
            return Ok(None);
        }
        read_subscription(&self.service.gateway, &self.wake_up.device).await
    }

    async fn remove(&self, gone: &PushSubscription) -> Result<(), Problem> {
        let (gateway, device) = (&self.service.gateway, &self.wake_up.device);
        if !delete(gateway, device, Some(gone)).await? {
            return Ok(());
        }
        let disabled = set_enabled(gateway, device, false).await;
        // The mailbox's flag is stored apart from the subscription. If the device has subscribed
        // again in the meantime, the line above may have overwritten the flag that the device set.
        if !matches!(read_subscription(gateway, device).await, Ok(None)) {
            set_enabled(gateway, device, true).await?;
        }
        disabled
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
    let (gateway, device) = (&service.gateway, caller.device);
    require_push_enabled(gateway)?;
    let push_key = service.vapid_key().await?.public_key();
    let mut stored = read_subscription(gateway, &device).await?;
    if stored.is_some() {
        // The stored push subscription may belong to a previous owner of this device id. Such a
        // subscription is no longer used, so do not return it.
        let info = gateway.relay.device(&device, gateway.deadline()).await?;
        stored = stored.filter(|_| info.is_some_and(|info| info.is_push_enabled));
    }
    let endpoint = stored.as_ref().map(|subscription| subscription.endpoint().to_owned());
    Ok(Json(DevicePushStatus { push_key, endpoint }))
}

/// Subscribe to push notifications for new messages and calls.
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
    let gateway = &service.gateway;
    require_push_enabled(gateway)?;
    let subscription = parse_subscription(&JsonObject::parse(&body)?)?;
    if !service.sender.is_allowed(&subscription) {
        let detail = "must be an https:// URL on the public Internet";
        return Err(vec![field_error("endpoint", "invalid", detail)].into());
    }
    let store = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
        txn.put("", &SubscriptionRow(subscription.clone()));
        Ok(())
    };
    gateway.transact(&subscription_entity(&caller.device), gateway.deadline(), store).await?;
    update_contacts(gateway, &caller, ContactChange::SetPushEnabled(true)).await?;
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
    disable_push(&service.gateway, &caller.device).await?;
    Ok(Json(PushChanged { success: true }))
}

/// Parses a browser's `PushSubscription` JSON, or an object with top-level `endpoint`, `p256dh` and
/// `auth` fields.
pub(crate) fn parse_subscription(object: &JsonObject<'_>) -> Result<PushSubscription, Problem> {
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
        vec![field_error(name, "invalid", error.to_string())].into()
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
