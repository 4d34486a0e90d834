//! Bundles the services that check records and blobs before they are stored.

use std::sync::Arc;

use heliograph_mosaic_wire::{PublicKey, ResultCode};

use crate::{
    admission_webhook::AdmissionWebhook,
    config::MosaicConfig,
    connected_client::Client,
    dht::publish::DhtPublisher,
    disk_admission::{DataClass, StorageAdmission},
    limits::WriteLimiter,
    publishing_policy::UserService,
    stores::Stores,
};

/// The services that decide whether a client may store data, and the places where it is stored.
pub(crate) struct WriteServices {
    pub(crate) stores: Arc<Stores>,
    pub(crate) limiter: Arc<WriteLimiter>,
    pub(crate) users: Arc<UserService>,
    pub(crate) storage: Arc<StorageAdmission>,
    pub(crate) publisher: Arc<DhtPublisher>,
    pub(crate) webhook: Option<AdmissionWebhook>,
}

impl WriteServices {
    pub(crate) fn new(config: &MosaicConfig, stores: &Arc<Stores>) -> Self {
        let (cluster, limiter) = (&stores.cluster, Arc::new(WriteLimiter::new()));
        let users =
            Arc::new(UserService { cluster: cluster.clone(), limiter: Arc::clone(&limiter) });
        let storage = Arc::new(StorageAdmission {
            cluster: cluster.clone(),
            disk_percent: config.disk_percent,
            limiter: Arc::clone(&limiter),
            users: Arc::clone(&users),
        });
        let publisher = Arc::new(DhtPublisher::new(config, stores, &users));
        let webhook = config.admission_webhook.clone();
        let webhook = webhook.map(|webhook| AdmissionWebhook::new(webhook, &cluster.env));
        Self { stores: Arc::clone(stores), limiter, users, storage, publisher, webhook }
    }

    /// Checks that a request of `user` may create this many small rows, such as tombstones. Each
    /// row counts as a record toward the client's rate limit.
    pub(crate) async fn admit_rows(
        &self,
        client: &Client,
        user: &PublicKey,
        rows: usize,
    ) -> Result<(), ResultCode> {
        if !self.limiter.try_charge_record(&client.addr, rows.saturating_sub(1)) {
            return Err(ResultCode::TOO_FAST);
        }
        let has_space = self.storage.has_disk_share(DataClass::Posts, Some(user)).await?;
        has_space.then_some(()).ok_or(ResultCode::TEMPORARY_ERROR)
    }
}
