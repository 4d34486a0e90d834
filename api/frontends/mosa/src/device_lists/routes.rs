//! Handlers for `/api/v1/users/{user}/devices`.

use std::{collections::BTreeMap, sync::Arc};

use axum::extract::{FromRequestParts, RawPathParams, State};
use futures_util::future::try_join_all;
use heliograph_cluster_api::{
    AcceptPolicy, ClusterServices, ContactState, Contacts, Principal,
    entities::{ChangeError, Entities, Transaction},
    model::DeviceId,
};
use heliograph_mosa_wire::key_packages::{SetUserDevice, UserDevices};
use heliograph_server::{Json, Problem};
use http::request::Parts;
use tokio::time::Instant;

use super::list::{self, Change, ListError, Reach, entity};
use crate::{
    codes,
    config::MosaConfig,
    key_packages::has_key_packages,
    request_checks::{
        Authorized, AuthorizedBody, Authorizer, BodyProblems, HeaderProblems, KeyProblems,
        LastParam, Timestamp,
    },
    timeout::RequestTimeout,
    wire::{
        fields::{JsonObject, validated},
        opaque,
    },
};

/// Maximum number of transactions for one change. The first finds the devices to look up, and each
/// further one fails only if another request has added a device. A list has room for 15.
const MAX_ATTEMPTS: usize = 17;

/// Reads, changes and deletes device lists.
pub(crate) struct DeviceListService {
    relay: Arc<dyn Contacts>,
    entities: Entities,
    timeout: RequestTimeout,
    authorizer: Arc<Authorizer>,
}

impl DeviceListService {
    pub(crate) fn new(
        cluster: &ClusterServices,
        config: &MosaConfig,
        authorizer: &Arc<Authorizer>,
    ) -> Self {
        Self {
            relay: cluster.relay.clone(),
            entities: cluster.entities.clone(),
            timeout: RequestTimeout(config.request_timeout),
            authorizer: Arc::clone(authorizer),
        }
    }

    async fn read(&self, user: &DeviceId, deadline: Instant) -> Result<UserDevices, Problem> {
        let read = |txn: &mut Transaction<'_>| list::read(txn, user);
        Ok(self.entities.read(&entity(user), deadline, read).await?)
    }

    /// Applies a change, charges its notices to the caller, and returns the list.
    async fn change(
        &self,
        user: &DeviceId,
        caller: &Principal,
        change: Change,
    ) -> Result<UserDevices, Problem> {
        let (deadline, mut reach) = (self.timeout.deadline(), BTreeMap::new());
        for _ in 0..MAX_ATTEMPTS {
            let apply =
                |txn: &mut Transaction<'_>| list::change(txn, user, caller, &change, &reach);
            let key = self.entities.new_idempotency_key();
            match self.entities.transact(&entity(user), key, deadline, apply).await {
                Err(ChangeError::Rejected(ListError::NeedsReach(devices))) => {
                    let lookups = devices.iter().map(|device| self.reach(caller, device, deadline));
                    let found = try_join_all(lookups).await?;
                    reach.extend(devices.into_iter().zip(found));
                }
                result => {
                    self.authorizer.charge_fan_out(&caller.device, result?);
                    return self.read(user, deadline).await;
                }
            }
        }
        Err(codes::UNAVAILABLE.into())
    }

    async fn reach(
        &self,
        caller: &Principal,
        device: &DeviceId,
        deadline: Instant,
    ) -> Result<Reach, Problem> {
        let contact = self.relay.contact(device, &caller.device, deadline).await?;
        if matches!(contact, (_, Some(ContactState::Approved)) | (AcceptPolicy::Everyone, None)) {
            return Ok(Reach::Accepted);
        }
        Ok(match has_key_packages(&self.entities, device, deadline).await? {
            true => Reach::NoticesOnly,
            false => Reach::Unreachable,
        })
    }

    /// Deletes the list that a device id names, unless it belongs to the owner that registered at
    /// `kept_owner_ms`.
    pub(crate) async fn erase(
        &self,
        user: &DeviceId,
        kept_owner_ms: Option<u64>,
        deadline: Instant,
    ) -> Result<(), Problem> {
        let erase = |txn: &mut Transaction<'_>| list::erase(txn, kept_owner_ms);
        let key = self.entities.new_idempotency_key();
        Ok(self.entities.transact(&entity(user), key, deadline, erase).await?)
    }
}

impl From<ListError> for Problem {
    fn from(error: ListError) -> Self {
        match error {
            ListError::NotAMember => Self::from(codes::NOT_A_MEMBER)
                .detail("Only a device in the user's device list can change that list."),
            ListError::NotAccepted => Self::from(codes::NOT_ACCEPTED).detail(
                "The new device does not accept the caller. Approve the caller on it first.",
            ),
            ListError::Full => codes::DEVICES_FULL.into(),
            ListError::LastDevice => codes::LAST_DEVICE.into(),
            ListError::NeedsReach(_) => codes::UNAVAILABLE.into(),
            ListError::Txn(error) => error.into(),
        }
    }
}

/// Extractor for the path parameter `user`.
pub(crate) struct User(DeviceId);

impl<S: Send + Sync> FromRequestParts<S> for User {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let params = RawPathParams::from_request_parts(parts, state).await.ok();
        let user = params.iter().flatten().find(|(name, _)| *name == "user");
        LastParam(user.map(|(_, value)| value.to_owned())).device_id("user").map(Self)
    }
}

/// List the devices of a user.
///
/// A user without a stored list has only the device whose id names the user.
#[utoipa::path(
    get, path = "/api/v1/users/{user}/devices", tag = "MOSA", security(("key" = [])),
    params(Timestamp, ("user" = DeviceId, Path, description = "The id of the user's first device")),
    responses(
        (status = 200, body = UserDevices, description = "The user's devices"),
        HeaderProblems, KeyProblems, codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn list_user_devices(
    State(service): State<Arc<DeviceListService>>,
    _: Authorized,
    User(user): User,
) -> Result<Json<UserDevices>, Problem> {
    service.read(&user, service.timeout.deadline()).await.map(Json)
}

/// Add a device to a user, or replace its credential.
///
/// The caller must be in the list. The other listed devices get a `devices` notice, even if nothing
/// has changed.
#[utoipa::path(
    put, path = "/api/v1/users/{user}/devices/{device}", tag = "MOSA", security(("key" = [])),
    params(
        Timestamp,
        ("user" = DeviceId, Path, description = "The id of the user's first device"),
        ("device" = DeviceId, Path, description = "The id of the device to add"),
    ),
    request_body = SetUserDevice,
    responses(
        (status = 200, body = UserDevices, description = "The user's devices"),
        HeaderProblems, KeyProblems, BodyProblems, codes::NOT_A_MEMBER, codes::NOT_ACCEPTED,
        codes::DEVICES_FULL, codes::NETWORK_FULL,
    ),
)]
pub(crate) async fn set_user_device(
    State(service): State<Arc<DeviceListService>>,
    User(user): User,
    device: LastParam,
    AuthorizedBody(caller, body): AuthorizedBody,
) -> Result<Json<UserDevices>, Problem> {
    let (device, object) = (device.device_id("device")?, JsonObject::parse(&body)?);
    let SetUserDevice { credential } =
        validated!(SetUserDevice { credential: opaque::parse_optional(&object, "credential") })?;
    service.change(&user, &caller, Change::Put(device, credential)).await.map(Json)
}

/// Remove a device from a user.
///
/// The caller must be in the list. The remaining devices get a `devices` notice.
#[utoipa::path(
    delete, path = "/api/v1/users/{user}/devices/{device}", tag = "MOSA", security(("key" = [])),
    params(
        Timestamp,
        ("user" = DeviceId, Path, description = "The id of the user's first device"),
        ("device" = DeviceId, Path, description = "The id of the device to remove"),
    ),
    responses(
        (status = 200, body = UserDevices, description = "The user's devices"),
        HeaderProblems, KeyProblems, codes::VALIDATION_FAILED, codes::NOT_A_MEMBER,
        codes::LAST_DEVICE, codes::NETWORK_FULL,
    ),
)]
pub(crate) async fn remove_user_device(
    State(service): State<Arc<DeviceListService>>,
    Authorized(caller): Authorized,
    User(user): User,
    device: LastParam,
) -> Result<Json<UserDevices>, Problem> {
    service.change(&user, &caller, Change::Remove(device.device_id("device")?)).await.map(Json)
}
