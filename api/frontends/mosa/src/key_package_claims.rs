//! Handler for `POST /api/v1/key-packages/claim`, which decides who may get a device's key package.

use std::sync::Arc;

use axum::extract::State;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use heliograph_cluster_api::{
    AcceptPolicy, ClusterServices, ContactState, Contacts, Principal,
    entities::{Entities, EntityId},
    model::DeviceId,
};
use heliograph_mosa_wire::key_packages::{
    ClaimError, ClaimKeyPackages, ClaimResult, ClaimedKeyPackages, Opaque,
};
use heliograph_server::{ClientContext, FieldError, Json, Problem};
use metrics::counter;
use tokio::time::Instant;

use crate::{
    codes,
    config::MosaConfig,
    groups,
    key_packages::{Claimed, KeyPackageService, Relation},
    metrics::KEY_PACKAGE_CLAIMS,
    request_checks::{
        AuthorizedBody, Authorizer, BodyProblems, HeaderProblems, KeyProblems, Timestamp,
    },
    timeout::RequestTimeout,
    wire::{
        fields::{self, JsonObject, field_error, missing_field, validated},
        opaque::MAX_OPAQUE_BYTES,
    },
};

/// Maximum number of devices in one claim. One request can fill the largest group.
const MAX_CLAIMED_DEVICES: usize = 256;
/// Maximum number of devices whose packages one request claims concurrently. The largest claim then
/// takes 8 rounds, which fit in the request timeout even between regions.
const CLAIM_CONCURRENCY: usize = 32;

/// Claims key packages on behalf of devices.
pub(crate) struct ClaimService {
    relay: Arc<dyn Contacts>,
    entities: Entities,
    timeout: RequestTimeout,
    authorizer: Arc<Authorizer>,
    packages: Arc<KeyPackageService>,
}

impl ClaimService {
    pub(crate) fn new(
        cluster: &ClusterServices,
        config: &MosaConfig,
        authorizer: &Arc<Authorizer>,
        packages: &Arc<KeyPackageService>,
    ) -> Self {
        Self {
            relay: cluster.relay.clone(),
            entities: cluster.entities.clone(),
            timeout: RequestTimeout(config.request_timeout),
            authorizer: Arc::clone(authorizer),
            packages: Arc::clone(packages),
        }
    }

    /// Returns the devices whose users have accepted the group, if it lists `claimer`.
    async fn fellow_members(
        &self,
        claimer: &Principal,
        group: Option<EntityId>,
        deadline: Instant,
    ) -> Result<Vec<DeviceId>, Problem> {
        let Some(group) = group else { return Ok(Vec::new()) };
        Ok(groups::fellow_members(&self.entities, &group, claimer, deadline).await?)
    }

    async fn claim(
        &self,
        claimer: &DeviceId,
        device: DeviceId,
        is_member: bool,
        deadline: Instant,
    ) -> Result<ClaimResult, Problem> {
        let relation = match self.relay.contact(&device, claimer, deadline).await? {
            (_, Some(ContactState::Approved)) => Relation::Approved,
            _ if is_member => Relation::Member,
            (AcceptPolicy::Everyone, None) => Relation::Stranger,
            _ => {
                counter!(KEY_PACKAGE_CLAIMS, "result" => "not_accepted").increment(1);
                return Ok(ClaimResult::Refused { device, error: ClaimError::NotAccepted });
            }
        };
        let claimed = self.packages.claim(claimer, &device, relation, deadline).await?;
        let (label, package) = match claimed {
            Some(Claimed::SingleUse(package)) => ("single_use", Some((package, false))),
            Some(Claimed::LastResort(package)) => ("last_resort", Some((package, true))),
            None => ("no_key_package", None),
        };
        counter!(KEY_PACKAGE_CLAIMS, "result" => label).increment(1);
        Ok(match package {
            Some((package, last_resort)) => {
                ClaimResult::Claimed { device, key_package: Opaque(package), last_resort }
            }
            None => ClaimResult::Refused { device, error: ClaimError::NoKeyPackage },
        })
    }
}

/// Claim one MLS key package of each device.
///
/// A single-use package is handed out at most once. A stranger, and a caller that has used up
/// its allowance for a device, get the last-resort package. Each device counts as one request for the
/// rate limit.
#[utoipa::path(
    post, path = "/api/v1/key-packages/claim", tag = "MOSA", security(("key" = [])),
    params(Timestamp),
    request_body = ClaimKeyPackages,
    responses(
        (status = 200, body = ClaimedKeyPackages, description = "The result for each device"),
        HeaderProblems, KeyProblems, BodyProblems, codes::NETWORK_FULL,
    ),
)]
pub(crate) async fn claim_key_packages(
    State(service): State<Arc<ClaimService>>,
    client: ClientContext,
    AuthorizedBody(caller, body): AuthorizedBody,
) -> Result<Json<ClaimedKeyPackages>, Problem> {
    let object = JsonObject::parse(&body)?;
    let ClaimKeyPackages { devices, group_id } = validated!(ClaimKeyPackages {
        devices: parse_devices(&object),
        group_id: object.text("group_id"),
    })?;
    let group = group_id.as_deref().map(|id| groups::parse_group_id(Some(id))).transpose()?;
    let _memory = client.reserve_memory(devices.len() * MAX_OPAQUE_BYTES)?;
    let (claimer, deadline) = (&caller.device, service.timeout.deadline());
    // The request itself has paid for the first device.
    service.authorizer.charge_fan_out(claimer, devices.len().saturating_sub(1));
    let members = service.fellow_members(&caller, group, deadline).await?;
    let claims = devices.into_iter().map(|device| {
        let is_member = members.contains(&device);
        service.claim(claimer, device, is_member, deadline)
    });
    let claims: Vec<_> = claims.collect();
    let key_packages = stream::iter(claims).buffered(CLAIM_CONCURRENCY).try_collect().await?;
    Ok(Json(ClaimedKeyPackages { key_packages }))
}

fn parse_devices(object: &JsonObject<'_>) -> Result<Vec<DeviceId>, FieldError> {
    let name = "devices";
    if !object.has(name) {
        return Err(missing_field(name));
    }
    let ids = object.strings(name, "must be a list of device ids")?;
    if ids.len() > MAX_CLAIMED_DEVICES {
        let detail = format!("must contain at most {MAX_CLAIMED_DEVICES} ids");
        return Err(field_error(name, "too_many", detail));
    }
    ids.iter().map(|id| fields::parse_device_id(name, id)).collect()
}
