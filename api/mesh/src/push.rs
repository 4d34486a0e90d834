//! Web Push notifications for new messages from radios. A notification carries no message content.

use std::sync::Arc;

use axum::{Extension, extract::State};
use heliograph_cluster_api::entities::{Row, Transaction, TxnError};
use heliograph_mesh_wire::api::{Success, WebPushServerKey, WebPushSubscription};
use heliograph_push::{InvalidSubscription, PushClient, PushError, PushSubscription, VapidKey};
use heliograph_server::{Json, Problem};
use heliograph_tasks::Supervisor;
use serde::{Deserialize, Serialize};
use tokio::sync::{OnceCell, Semaphore};

use crate::{
    auth::VerifiedToken,
    cluster::ClusterClient,
    model::account::account_entity,
    request::{BodyProblems, invalid_field},
};

/// Row key of the account's push subscription.
pub(crate) const SUBSCRIPTION_KEY: &str = "push";
/// Maximum concurrent push requests. Further notifications are dropped, and those browsers see the
/// messages on their next visit.
const MAX_CONCURRENT_PUSHES: usize = 64;

/// A stored Web Push subscription.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct SubscriptionRow(PushSubscription);
impl Row for SubscriptionRow {}

/// Returns the key that a browser needs to subscribe to push notifications.
#[utoipa::path(
    get, path = "/api/v1/mesh/push", tag = "Mesh", operation_id = "mesh_push_key",
    responses((status = 200, description = "The public VAPID key", body = WebPushServerKey)),
)]
pub(crate) async fn get_push_key(
    State(notifier): State<Arc<PushNotifier>>,
) -> Result<Json<WebPushServerKey>, Problem> {
    let push_key = notifier.identity().await?.public_key();
    Ok(Json(WebPushServerKey { push_key }))
}

/// Subscribes a browser to push notifications for messages from radios.
///
/// The subscription replaces the account's previous one.
#[utoipa::path(
    put, path = "/api/v1/mesh/push", tag = "Mesh", operation_id = "set_mesh_push",
    request_body = WebPushSubscription,
    responses(
        (status = 200, description = "The subscription is active", body = Success),
        BodyProblems,
    ),
)]
pub(crate) async fn set_push_subscription(
    State(notifier): State<Arc<PushNotifier>>,
    Extension(token): Extension<VerifiedToken>,
    Json(WebPushSubscription { endpoint, keys }): Json<WebPushSubscription>,
) -> Result<Json<Success>, Problem> {
    let target = PushSubscription::new(&endpoint, &keys.p256dh, &keys.auth).map_err(|error| {
        let field = match error {
            InvalidSubscription::Endpoint => "endpoint",
            InvalidSubscription::Key => "keys.p256dh",
            InvalidSubscription::Secret => "keys.auth",
        };
        invalid_field(field, "invalid", error.to_string())
    })?;
    if !notifier.client.is_allowed(&target) {
        return Err(invalid_field("endpoint", "invalid", "must be a public https:// URL"));
    }
    notifier.store_subscription(&token.account, Some(SubscriptionRow(target))).await?;
    Ok(Json(Success::TRUE))
}

/// Unsubscribes from push notifications.
#[utoipa::path(
    delete, path = "/api/v1/mesh/push", tag = "Mesh", operation_id = "end_mesh_push",
    responses((status = 200, description = "The subscription was removed", body = Success)),
)]
pub(crate) async fn delete_push_subscription(
    State(notifier): State<Arc<PushNotifier>>,
    Extension(token): Extension<VerifiedToken>,
) -> Result<Json<Success>, Problem> {
    notifier.store_subscription(&token.account, None).await?;
    Ok(Json(Success::TRUE))
}

/// Sends Web Push notifications to browsers.
pub(crate) struct PushNotifier {
    cluster: Arc<ClusterClient>,
    client: PushClient,
    /// Operator contact that is sent to push services.
    contact: Option<String>,
    identity: OnceCell<VapidKey>,
    permits: Arc<Semaphore>,
    tasks: Supervisor,
}

impl PushNotifier {
    pub(crate) fn new(
        cluster: Arc<ClusterClient>,
        client: PushClient,
        contact: Option<String>,
        tasks: Supervisor,
    ) -> Self {
        Self {
            cluster,
            client,
            contact,
            identity: OnceCell::new(),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_PUSHES)),
            tasks,
        }
    }

    async fn identity(&self) -> Result<&VapidKey, Problem> {
        let load = || VapidKey::load_or_generate(&self.cluster.entities, self.cluster.deadline());
        Ok(self.identity.get_or_try_init(load).await?)
    }

    async fn store_subscription(
        &self,
        account_name: &str,
        subscription: Option<SubscriptionRow>,
    ) -> Result<(), Problem> {
        let store = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
            match &subscription {
                Some(subscription) => txn.put(SUBSCRIPTION_KEY, subscription),
                None => txn.delete(SUBSCRIPTION_KEY),
            }
            Ok(())
        };
        Ok(self.cluster.transact(&account_entity(account_name), store).await?)
    }

    /// Notifies the account's browser in a background task. If the push fails, the browser sees the
    /// messages on its next visit.
    pub(crate) fn spawn_notification(self: &Arc<Self>, account_name: String) {
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else { return };
        let notifier = Arc::clone(self);
        self.tasks.spawn("mesh-push", async move {
            if let Err(problem) = notifier.send_notification(&account_name).await {
                tracing::debug!(code = problem.code().as_str(), "failed to send push notification");
            }
            drop(permit);
        });
    }

    async fn send_notification(&self, account_name: &str) -> Result<(), Problem> {
        let read = |txn: &mut Transaction<'_>| txn.get::<SubscriptionRow>(SUBSCRIPTION_KEY);
        let stored = self.cluster.read(&account_entity(account_name), read).await?;
        let Some(SubscriptionRow(target)) = stored else { return Ok(()) };
        let (identity, contact) = (self.identity().await?, self.contact.as_deref());
        let result =
            self.client.send(&target, identity, contact, self.cluster.now_ms() / 1000).await;
        match result {
            Err(PushError::Gone) => self.store_subscription(account_name, None).await,
            Err(error) => {
                tracing::debug!(%error, "push service request failed");
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }
}
