//! Handlers for `/api/v1/key-packages`, and the service that runs the transactions.

use std::sync::Arc;

use axum::extract::State;
use heliograph_cluster_api::{
    ClusterServices,
    entities::{ChangeError, Entities, EntityError, Transaction, TxnError},
    model::DeviceId,
};
use heliograph_mosa_wire::key_packages::{KeyPackageStock, PublishKeyPackages};
use heliograph_server::{Json, Problem};
use tokio::time::Instant;

use super::{
    allowance::Relation,
    rows::entity,
    stock::{self, Claim, Claimed, Preview},
};
use crate::{
    codes,
    config::MosaConfig,
    request_checks::{
        Authorized, AuthorizedBody, BodyProblems, HeaderProblems, KeyProblems, Timestamp,
    },
    timeout::RequestTimeout,
    wire::{
        fields::{JsonObject, validated},
        opaque,
    },
};

/// Stores, hands out and deletes key packages.
pub(crate) struct KeyPackageService {
    entities: Entities,
    timeout: RequestTimeout,
}

impl KeyPackageService {
    pub(crate) fn new(cluster: &ClusterServices, config: &MosaConfig) -> Self {
        // A device's packages can have 400 KiB, and a claim needs only one of them.
        let entities = cluster.entities.for_large_entities();
        Self { entities, timeout: RequestTimeout(config.request_timeout) }
    }

    /// Hands out one package of `target`. The caller must have checked that `target` accepts
    /// `claimer`.
    pub(crate) async fn claim(
        &self,
        claimer: &DeviceId,
        target: &DeviceId,
        relation: Relation,
        deadline: Instant,
    ) -> Result<Option<Claimed>, Problem> {
        let (entity, claim) = (entity(target), Claim { claimer, target, relation });
        let preview = |txn: &mut Transaction<'_>| stock::preview_claim(txn, claim);
        if let Preview::Complete(claimed) = self.entities.read(&entity, deadline, preview).await? {
            return Ok(claimed);
        }
        // Each run of the transaction may choose another package. Only this call uses the
        // idempotency key, so the run that was committed is one of these.
        let mut candidates = Vec::new();
        let choose = |txn: &mut Transaction<'_>| -> Result<_, TxnError> {
            let claimed = stock::claim(txn, claim)?;
            candidates.extend(claimed.clone());
            Ok(claimed.as_ref().map(Claimed::choice))
        };
        let key = self.entities.new_idempotency_key();
        let choice = self.entities.transact(&entity, key, deadline, choose).await?;
        Ok(candidates.into_iter().find(|candidate| Some(candidate.choice()) == choice))
    }

    /// Deletes all rows of a device id, unless they belong to the owner that registered at
    /// `kept_owner_ms`.
    pub(crate) async fn erase(
        &self,
        device: &DeviceId,
        kept_owner_ms: Option<u64>,
        deadline: Instant,
    ) -> Result<(), Problem> {
        let erase = |txn: &mut Transaction<'_>| stock::erase(txn, kept_owner_ms);
        let key = self.entities.new_idempotency_key();
        Ok(self.entities.transact(&entity(device), key, deadline, erase).await?)
    }
}

/// Publish MLS key packages for this device.
///
/// All packages expire 180 days after the last such request. If the storage quota of the device's
/// network is full, only the last-resort package is stored.
#[utoipa::path(
    put, path = "/api/v1/key-packages", tag = "MOSA", security(("key" = [])),
    params(Timestamp),
    request_body = PublishKeyPackages,
    responses(
        (status = 200, body = KeyPackageStock, description = "The stored packages"),
        HeaderProblems, KeyProblems, BodyProblems, codes::NETWORK_FULL,
    ),
)]
pub(crate) async fn publish_key_packages(
    State(service): State<Arc<KeyPackageService>>,
    AuthorizedBody(caller, body): AuthorizedBody,
) -> Result<Json<KeyPackageStock>, Problem> {
    let object = JsonObject::parse(&body)?;
    let request = validated!(PublishKeyPackages {
        single_use: opaque::parse_list(&object, "single_use"),
        last_resort: opaque::parse_optional(&object, "last_resort"),
        replace: object.flag("replace"),
    })?;
    let publish = async |request: &PublishKeyPackages| {
        let (key, deadline) = (service.entities.new_idempotency_key(), service.timeout.deadline());
        let publish = |txn: &mut Transaction<'_>| stock::publish(txn, &caller, request);
        service.entities.transact(&entity(&caller.device), key, deadline, publish).await
    };
    Ok(Json(match publish(&request).await {
        // One package fits in the device's reserve, and is enough to add the device to groups.
        Err(ChangeError::Failed(EntityError::NetworkQuotaExceeded))
            if request.last_resort.is_some() =>
        {
            publish(&PublishKeyPackages { single_use: Vec::new(), ..request }).await?
        }
        result => result?,
    }))
}

/// Count the stored key packages of this device.
#[utoipa::path(
    get, path = "/api/v1/key-packages", tag = "MOSA", security(("key" = [])),
    params(Timestamp),
    responses(
        (status = 200, body = KeyPackageStock, description = "The stored packages"),
        HeaderProblems, KeyProblems,
    ),
)]
pub(crate) async fn count_key_packages(
    State(service): State<Arc<KeyPackageService>>,
    Authorized(caller): Authorized,
) -> Result<Json<KeyPackageStock>, Problem> {
    let deadline = service.timeout.deadline();
    Ok(Json(service.entities.read(&entity(&caller.device), deadline, stock::count).await?))
}
