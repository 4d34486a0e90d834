//! Admin endpoints that list, inspect, ban and delete devices, and that list their networks.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::extract::State;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use heliograph_cluster_api::{
    DeletedData, DeviceCursor, DeviceInfo, SenderUsage, model::DeviceId, storage::NetworkId,
};
use heliograph_mosa_wire::admin::{
    AdminDeviceInfo, BanOutcome, BanRequest, DeviceList, KeptGroup, NetworkBanOutcome,
    NetworkBanRequest, NetworkInfo, NetworkList,
};
use heliograph_server::{AuditDetails, Json, Problem, Query};
use tokio::time::Instant;

use crate::{
    codes, files,
    gateway::Gateway,
    groups::{self, GROUP_KIND},
    request_checks::LastParam,
    users,
    wire::fields::{field_error, parse_admin_device},
};

/// Timeout for a ban, including the deletion of the device's data.
const BAN_TIMEOUT: Duration = Duration::from_secs(60);

/// Time after which a request to ban a network stops examining devices. Each request also searches
/// the mailboxes once, so it should cover many devices. The rest of `BAN_TIMEOUT` is for the bans.
const NETWORK_SEARCH_TIME: Duration = Duration::from_secs(10);

/// Number of devices after which a request to ban a network stops looking for more. Deleting their
/// files must fit in `BAN_TIMEOUT`.
const NETWORK_BAN_BATCH_SIZE: usize = 500;

/// Maximum number of devices that one request looks up or bans concurrently.
const MAX_CONCURRENT_DEVICES: usize = 16;

/// Maximum number of groups in a response. A repeated request lists the next ones.
const MAX_LISTED_GROUPS: usize = 1_000;

async fn require_device(gateway: &Gateway, device: &DeviceId) -> Result<DeviceInfo, Problem> {
    let not_found = || {
        let detail = "No device with this id is registered. Run `heliograph devices list \
             --show-ids` to see device ids next to their pseudonyms.";
        Problem::from(codes::NOT_FOUND).detail(detail)
    };
    gateway.relay.device(device, gateway.deadline()).await?.ok_or_else(not_found)
}

/// Bans devices and deletes their data. Also bans their users with all other devices, except users
/// with a device whose age is at least `max_age_ms`. Returns the number of banned devices too.
async fn ban(
    gateway: &Gateway,
    devices: &[DeviceId],
    max_age_ms: Option<u64>,
    deadline: Instant,
) -> Result<(BanOutcome, u64), Problem> {
    let others = for_each(devices, |device| async move {
        if let Some(max_age_ms) = max_age_ms
            && users::is_older_than(gateway, device, max_age_ms).await?
        {
            return Ok(Vec::new());
        }
        users::set_banned(gateway, device, true).await
    });
    let all = BTreeSet::from_iter(others.await?.concat().into_iter().chain(devices.to_vec()));
    let all = Vec::from_iter(all);
    let files = for_each(&all, |device| files::file_count(gateway, device)).await?;
    let deleted = gateway.cluster.ban_devices::<Problem>(&all, deadline).await?;
    Ok((outcome(gateway, deleted, files.iter().sum()).await?, all.len() as u64))
}

async fn outcome(
    gateway: &Gateway,
    deleted: DeletedData,
    files: u64,
) -> Result<BanOutcome, Problem> {
    let DeletedData { messages, mut kept } = deleted;
    kept.retain(|(entity, _)| entity.kind == GROUP_KIND);
    kept.truncate(MAX_LISTED_GROUPS);
    let exists = for_each(&kept, |(group, _)| groups::exists(gateway, group)).await?;
    let groups = kept.iter().zip(exists).filter(|(_, exists)| *exists);
    let groups = groups.map(|((group, disk_bytes), _)| KeptGroup {
        id: group.key.as_str().into(),
        disk_bytes: *disk_bytes,
    });
    tracing::info!(messages, files, "data of banned or deleted devices dropped");
    Ok(BanOutcome { outcome: "done".into(), messages, files, groups: groups.collect() })
}

async fn describe_devices(
    gateway: &Gateway,
    infos: &[DeviceInfo],
    include_ids: bool,
) -> Result<Vec<AdminDeviceInfo>, Problem> {
    let devices: Vec<_> = infos.iter().map(|info| info.device.clone()).collect();
    let usage = gateway.relay.sender_usage(&devices, gateway.deadline()).await?;
    for_each(infos.iter().zip(usage), |(info, usage)| {
        describe_device(gateway, info, usage, include_ids)
    })
    .await
}

async fn describe_device(
    gateway: &Gateway,
    info: &DeviceInfo,
    usage: SenderUsage,
    include_id: bool,
) -> Result<AdminDeviceInfo, Problem> {
    let files = files::file_count(gateway, &info.device).await?;
    Ok(AdminDeviceInfo {
        device: include_id.then(|| info.device.as_str().to_owned()),
        pseudonym: info.pseudonym.clone(),
        registered: info.registered_ms / 1000,
        api_keys: info.api_keys,
        unused: info.is_unused,
        banned: info.is_banned,
        connected: info.is_connected,
        waiting_messages: info.messages,
        waiting_bytes: info.bytes,
        stored_messages: usage.messages,
        stored_bytes: usage.bytes,
        files,
        file_bytes: usage.file_bytes,
        disk_bytes: usage.disk_bytes,
        network: info.network.map(|network| network.to_string()),
        quota: gateway.relay.quota(&info.device),
    })
}

/// Runs `request` for several items at a time, and returns the results in order.
pub(super) fn for_each<
    I: IntoIterator,
    T,
    F: Future<Output = Result<T, Problem>>,
    R: FnMut(I::Item) -> F,
>(
    items: I,
    request: R,
) -> impl Future<Output = Result<Vec<T>, Problem>> + use<I, T, F, R> {
    let requests: Vec<_> = items.into_iter().map(request).collect();
    stream::iter(requests).buffered(MAX_CONCURRENT_DEVICES).try_collect()
}

#[derive(serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ListParams {
    /// Whether to include the device ids.
    names: Option<bool>,
    /// The `next` value of the previous page.
    after: Option<String>,
}

/// List registered devices by pseudonym.
#[utoipa::path(
    get, path = "/admin/v1/devices", tag = "Devices",
    security(("admin_token" = ["operator"])),
    params(ListParams),
    responses(
        (status = 200, body = DeviceList, description = "One page of devices"),
        codes::VALIDATION_FAILED, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn list_devices(
    State(gateway): State<Arc<Gateway>>,
    Query(ListParams { names, after }): Query<ListParams>,
) -> Result<Json<DeviceList>, Problem> {
    let cursor = after.as_deref().map(parse_cursor).transpose()?.unwrap_or_default();
    let page = gateway.relay.list_devices(cursor, gateway.deadline()).await?;
    let devices = describe_devices(&gateway, &page.devices, names == Some(true)).await?;
    let next = page.next.map(|next| hex::encode(next.0));
    Ok(Json(DeviceList { devices, next }))
}

/// Get the state and storage usage of one device.
#[utoipa::path(
    get, path = "/admin/v1/devices/by-id/{device}", tag = "Devices",
    security(("admin_token" = ["operator"])),
    params(("device" = DeviceId, Path, description = "The id of the device")),
    responses(
        (status = 200, body = AdminDeviceInfo, description = "The device"),
        codes::VALIDATION_FAILED, codes::NOT_FOUND, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn get_device(
    State(gateway): State<Arc<Gateway>>,
    device: LastParam,
) -> Result<Json<AdminDeviceInfo>, Problem> {
    let info = require_device(&gateway, &device.device_id("device")?).await?;
    Ok(Json(describe_devices(&gateway, &[info], true).await?.remove(0)))
}

/// Ban or unban a device.
///
/// A ban revokes the API keys of the device, and deletes the data that it has stored. Its records
/// and commits stay in the groups that other devices use. If the device belongs to a user, the change
/// applies to all devices of that user, and a banned user cannot add devices.
#[utoipa::path(
    post, path = "/admin/v1/devices/ban", tag = "Devices",
    security(("admin_token" = ["operator"])),
    responses(
        (status = 200, body = BanOutcome, description = "The change is in effect"),
        codes::BAD_JSON, codes::NOT_FOUND, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn ban_device(
    State(gateway): State<Arc<Gateway>>,
    audit: AuditDetails,
    Json(request): Json<BanRequest>,
) -> Result<Json<BanOutcome>, Problem> {
    let (device, banned) = (parse_admin_device(&request.device)?, request.banned);
    audit.identity(device.as_str());
    let state = |is_banned| if is_banned { "banned" } else { "allowed" };
    audit.change(state(require_device(&gateway, &device).await?.is_banned), state(banned));
    let deadline = Instant::now() + BAN_TIMEOUT;
    if banned {
        return Ok(Json(ban(&gateway, &[device], None, deadline).await?.0));
    }
    for device in users::set_banned(&gateway, &device, false).await?.iter().chain([&device]) {
        gateway.relay.unban(device, deadline).await?;
    }
    tracing::info!("device ban lifted");
    Ok(Json(BanOutcome { outcome: "done".into(), messages: 0, files: 0, groups: Vec::new() }))
}

/// Delete a device and free its id.
///
/// Like a ban, this revokes the API keys of the device, and deletes the data that it has stored. It
/// also deletes the messages that wait for the device, and other devices' approvals of it. Any device
/// may then register the id. If the request fails, the device may stay banned until the request is
/// repeated.
#[utoipa::path(
    delete, path = "/admin/v1/devices/by-id/{device}", tag = "Devices",
    params(("device" = DeviceId, Path, description = "The id of the device")),
    responses(
        (status = 200, body = BanOutcome, description = "The device is deleted"),
        codes::VALIDATION_FAILED, codes::NOT_FOUND, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn delete_device(
    State(gateway): State<Arc<Gateway>>,
    device: LastParam,
) -> Result<Json<BanOutcome>, Problem> {
    let device = device.device_id("device")?;
    require_device(&gateway, &device).await?;
    let deadline = Instant::now() + BAN_TIMEOUT;
    let files = files::file_count(&gateway, &device).await?;
    // The ban comes first, because a device without a binding could start another user.
    let messages = gateway.relay.ban_all(std::slice::from_ref(&device), deadline).await?;
    users::unbind(&gateway, &device, None).await?;
    let mut deleted = gateway.cluster.delete_device::<Problem>(&device, deadline).await?;
    deleted.messages += messages;
    outcome(&gateway, deleted, files).await.map(Json)
}

/// List the networks that use the most storage.
#[utoipa::path(
    get, path = "/admin/v1/networks", tag = "Devices",
    security(("admin_token" = ["operator"])),
    responses((status = 200, body = NetworkList, description = "The networks"), codes::UNAVAILABLE),
)]
pub(crate) async fn list_networks(
    State(gateway): State<Arc<Gateway>>,
) -> Result<Json<NetworkList>, Problem> {
    let usage = gateway.relay.storage_usage(gateway.deadline()).await?;
    let networks = usage.networks.iter().map(|usage| NetworkInfo {
        network: usage.network.to_string(),
        disk_bytes: usage.disk_bytes,
        devices: usage.devices,
    });
    Ok(Json(NetworkList { allowance_bytes: usage.allowance_bytes, networks: networks.collect() }))
}

/// Ban the devices that recently registered from one network.
///
/// Each device is banned as by `POST /admin/v1/devices/ban`, but a user with an older device keeps
/// its other devices. One request examines devices for up to 10 seconds, so repeat it until `next`
/// is null.
#[utoipa::path(
    post, path = "/admin/v1/networks/ban", tag = "Devices",
    security(("admin_token" = ["operator"])),
    responses(
        (status = 200, body = NetworkBanOutcome, description = "The bans are in effect"),
        codes::BAD_JSON, codes::VALIDATION_FAILED, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn ban_network(
    State(gateway): State<Arc<Gateway>>,
    audit: AuditDetails,
    Json(request): Json<NetworkBanRequest>,
) -> Result<Json<NetworkBanOutcome>, Problem> {
    let invalid = || vec![field_error("network", "invalid", "must be the id of a network")];
    let network: NetworkId = request.network.parse().map_err(|_| invalid())?;
    let cursor = request.after.as_deref().map(parse_cursor).transpose()?.unwrap_or_default();
    audit.identity(&request.network);
    audit.change("allowed", "banned");
    let (started, mut next, mut devices) = (Instant::now(), Some(cursor), Vec::new());
    let deadline = started + BAN_TIMEOUT;
    let max_age_ms = request.registered_within.saturating_mul(1000);
    while let Some(cursor) = next
        && devices.len() < NETWORK_BAN_BATCH_SIZE
        && started.elapsed() < NETWORK_SEARCH_TIME
    {
        let page = gateway.relay.list_devices(cursor, deadline).await?;
        let matching = page.devices.into_iter().filter(|info| {
            info.network.is_some_and(|own| network.contains(own)) && info.age_ms < max_age_ms
        });
        devices.extend(matching.map(|info| info.device));
        next = page.next;
    }
    let (BanOutcome { messages, files, groups, .. }, devices) =
        ban(&gateway, &devices, Some(max_age_ms), deadline).await?;
    let next = next.map(|next| hex::encode(next.0));
    Ok(Json(NetworkBanOutcome { devices, messages, files, groups, next }))
}

fn parse_cursor(text: &str) -> Result<DeviceCursor, Problem> {
    let detail = "must be the `next` cursor from a previous response";
    let mut cursor = DeviceCursor::default();
    hex::decode_to_slice(text, &mut cursor.0)
        .map_err(|_| vec![field_error("after", "invalid", detail)])?;
    Ok(cursor)
}
