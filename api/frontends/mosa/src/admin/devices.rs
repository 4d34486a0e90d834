//! Admin endpoints that list, inspect, ban and delete devices, and that list their networks.

use std::{sync::Arc, time::Duration};

use axum::extract::{RawQuery, State};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use heliograph_cluster_api::{
    ClusterServices, DeviceCursor, DeviceInfo, Relay, SenderUsage, model::DeviceId,
};
use heliograph_mosa_wire::admin::{
    AdminDeviceInfo, BanOutcome, BanRequest, DeviceList, NetworkBanOutcome, NetworkBanRequest,
    NetworkInfo, NetworkList,
};
use heliograph_server::{AuditDetails, Json, Problem};
use tokio::time::Instant;

use crate::{
    codes,
    config::MosaConfig,
    device_cleanup::DeviceCleanup,
    devices::push::PushService,
    files::SentFiles,
    request_checks::LastParam,
    timeout::RequestTimeout,
    wire::fields::{field_error, parse_admin_device},
};

/// Timeout for a ban, including the deletion of the messages and files that the device has sent.
const BAN_TIMEOUT: Duration = Duration::from_secs(60);

/// Time after which a request to ban a network stops examining devices. Each request also searches
/// the mailboxes once, so it should cover many devices. The rest of `BAN_TIMEOUT` is for the bans.
const NETWORK_SEARCH_TIME: Duration = Duration::from_secs(10);

/// Number of devices after which a request to ban a network stops looking for more. Deleting their
/// files must fit in `BAN_TIMEOUT`.
const NETWORK_BAN_BATCH_SIZE: usize = 500;

/// Maximum number of devices that one request looks up or bans concurrently.
const MAX_CONCURRENT_DEVICES: usize = 16;

/// Lists, inspects, bans and deletes devices.
pub(crate) struct DeviceAdminService {
    relay: Arc<dyn Relay>,
    timeout: RequestTimeout,
    sent_files: Arc<SentFiles>,
    push: Arc<PushService>,
    cleanup: Arc<DeviceCleanup>,
}

impl DeviceAdminService {
    pub(crate) fn new(
        cluster: &ClusterServices,
        config: &MosaConfig,
        sent_files: &Arc<SentFiles>,
        push: &Arc<PushService>,
        cleanup: &Arc<DeviceCleanup>,
    ) -> Self {
        Self {
            relay: Arc::clone(&cluster.relay),
            timeout: RequestTimeout(config.request_timeout),
            sent_files: Arc::clone(sent_files),
            push: Arc::clone(push),
            cleanup: Arc::clone(cleanup),
        }
    }

    async fn require_device(&self, device: &DeviceId) -> Result<DeviceInfo, Problem> {
        let not_found = || {
            let detail = "No device with this id is registered. Run `heliograph devices list --show-ids` to \
                 see device ids next to their pseudonyms.";
            Problem::from(codes::NOT_FOUND).detail(detail)
        };
        self.relay.device(device, self.timeout.deadline()).await?.ok_or_else(not_found)
    }

    /// Bans or unbans a device. Returns the numbers of deleted messages and files.
    async fn set_banned(
        &self,
        device: &DeviceId,
        is_banned: bool,
        deadline: Instant,
    ) -> Result<(u64, u64), Problem> {
        let messages = self.relay.set_banned(device, is_banned, deadline).await?;
        Ok((messages, self.ban_data(device, is_banned, deadline).await? as u64))
    }

    /// Applies a ban or its end to the device's files and key packages. Returns the number of
    /// deleted files.
    async fn ban_data(
        &self,
        device: &DeviceId,
        is_banned: bool,
        deadline: Instant,
    ) -> Result<usize, Problem> {
        if is_banned {
            self.cleanup.after_ban(device, deadline).await?;
        }
        self.sent_files.ban_files(device, is_banned, deadline).await
    }

    async fn describe_devices(
        &self,
        infos: &[DeviceInfo],
        include_ids: bool,
    ) -> Result<Vec<AdminDeviceInfo>, Problem> {
        let devices: Vec<_> = infos.iter().map(|info| info.device.clone()).collect();
        let usage = self.relay.sender_usage(&devices, self.timeout.deadline()).await?;
        let lookups = infos
            .iter()
            .zip(usage)
            .map(|(info, usage)| self.describe_device(info, usage, include_ids));
        let lookups: Vec<_> = lookups.collect();
        stream::iter(lookups).buffered(MAX_CONCURRENT_DEVICES).try_collect().await
    }

    async fn describe_device(
        &self,
        info: &DeviceInfo,
        usage: SenderUsage,
        include_id: bool,
    ) -> Result<AdminDeviceInfo, Problem> {
        let files = self.sent_files.file_count(&info.device).await?;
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
            quota: self.relay.quota(&info.device),
        })
    }
}

/// List registered devices by pseudonym.
#[utoipa::path(
    get, path = "/admin/v1/devices", tag = "Devices",
    security(("admin_token" = ["operator"])),
    params(
        ("names" = Option<bool>, Query, description = "Whether to include the device ids"),
        ("after" = Option<String>, Query, description = "The `next` value of the previous page"),
    ),
    responses(
        (status = 200, body = DeviceList, description = "One page of devices"),
        codes::VALIDATION_FAILED, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn list_devices(
    State(service): State<Arc<DeviceAdminService>>,
    RawQuery(query): RawQuery,
) -> Result<Json<DeviceList>, Problem> {
    let query = query.unwrap_or_default();
    let (mut cursor, mut include_ids) = (DeviceCursor::default(), false);
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        match name.as_ref() {
            "names" => include_ids = value != "false",
            "after" => cursor = parse_cursor(&value)?,
            _ => {}
        }
    }
    let page = service.relay.list_devices(cursor, service.timeout.deadline()).await?;
    let devices = service.describe_devices(&page.devices, include_ids).await?;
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
    State(service): State<Arc<DeviceAdminService>>,
    device: LastParam,
) -> Result<Json<AdminDeviceInfo>, Problem> {
    let info = service.require_device(&device.device_id("device")?).await?;
    Ok(Json(service.describe_devices(&[info], true).await?.remove(0)))
}

/// Ban or unban a device.
///
/// A ban revokes the API keys of the device, and deletes the messages and files that it has sent.
/// It also deletes the device's key packages. If the device belongs to a user, the change applies to
/// all devices of that user, and a banned user cannot add devices.
#[utoipa::path(
    post, path = "/admin/v1/devices/ban", tag = "Devices",
    security(("admin_token" = ["operator"])),
    responses(
        (status = 200, body = BanOutcome, description = "The change is in effect"),
        codes::BAD_JSON, codes::NOT_FOUND, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn ban_device(
    State(service): State<Arc<DeviceAdminService>>,
    audit: AuditDetails,
    Json(request): Json<BanRequest>,
) -> Result<Json<BanOutcome>, Problem> {
    let (device, banned) = (parse_admin_device(&request.device)?, request.banned);
    audit.identity(device.as_str());
    let state = |is_banned| if is_banned { "banned" } else { "allowed" };
    audit.change(state(service.require_device(&device).await?.is_banned), state(banned));
    let deadline = Instant::now() + BAN_TIMEOUT;
    let (mut dropped, mut files) = (0, 0);
    for device in service.cleanup.users.set_banned(&device, banned).await?.iter().chain([&device]) {
        let deleted = service.set_banned(device, banned, deadline).await?;
        (dropped, files) = (dropped + deleted.0, files + deleted.1);
    }
    tracing::info!(banned, dropped, files, "device ban status updated");
    Ok(Json(BanOutcome { outcome: "done".into(), messages: dropped, files }))
}

/// Delete a device and free its id.
///
/// Like a ban, this revokes the API keys of the device, and deletes the messages and files that it
/// has sent. It also deletes the messages that wait for the device. Any device may then register
/// the id. If the request fails, the device may stay banned until the request is repeated.
#[utoipa::path(
    delete, path = "/admin/v1/devices/by-id/{device}", tag = "Devices",
    params(("device" = DeviceId, Path, description = "The id of the device")),
    responses(
        (status = 200, body = BanOutcome, description = "The device is deleted"),
        codes::VALIDATION_FAILED, codes::NOT_FOUND, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn delete_device(
    State(service): State<Arc<DeviceAdminService>>,
    device: LastParam,
) -> Result<Json<BanOutcome>, Problem> {
    let device = device.device_id("device")?;
    service.require_device(&device).await?;
    let deadline = Instant::now() + BAN_TIMEOUT;
    // The ban keeps the device from storing anything new while its data is deleted.
    let (dropped, files) = service.set_banned(&device, true, deadline).await?;
    service.push.disable_push(&device).await?;
    service.cleanup.before_deletion(&device, deadline).await?;
    // Allow the id's next owner to send files.
    service.sent_files.ban_files(&device, false, deadline).await?;
    service.relay.delete_banned(&device, deadline).await?;
    tracing::info!(dropped, files, "device deleted");
    Ok(Json(BanOutcome { outcome: "done".into(), messages: dropped, files }))
}

/// List the networks that use the most storage.
#[utoipa::path(
    get, path = "/admin/v1/networks", tag = "Devices",
    security(("admin_token" = ["operator"])),
    responses((status = 200, body = NetworkList, description = "The networks"), codes::UNAVAILABLE),
)]
pub(crate) async fn list_networks(
    State(service): State<Arc<DeviceAdminService>>,
) -> Result<Json<NetworkList>, Problem> {
    let usage = service.relay.storage_usage(service.timeout.deadline()).await?;
    let networks = usage.networks.iter().map(|usage| NetworkInfo {
        network: usage.network.to_string(),
        disk_bytes: usage.disk_bytes,
        devices: usage.devices,
    });
    Ok(Json(NetworkList { allowance_bytes: usage.allowance_bytes, networks: networks.collect() }))
}

/// Ban the devices that recently registered from one network.
///
/// This deletes the messages and files that the devices have sent. One request examines devices for
/// up to 10 seconds, so repeat it until `next` is null.
#[utoipa::path(
    post, path = "/admin/v1/networks/ban", tag = "Devices",
    security(("admin_token" = ["operator"])),
    responses(
        (status = 200, body = NetworkBanOutcome, description = "The bans are in effect"),
        codes::BAD_JSON, codes::VALIDATION_FAILED, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn ban_network(
    State(service): State<Arc<DeviceAdminService>>,
    audit: AuditDetails,
    Json(request): Json<NetworkBanRequest>,
) -> Result<Json<NetworkBanOutcome>, Problem> {
    let invalid = || vec![field_error("network", "invalid", "must be the id of a network")];
    let network = request.network.parse().map_err(|_| invalid())?;
    let cursor = request.after.as_deref().map(parse_cursor).transpose()?.unwrap_or_default();
    audit.identity(&request.network);
    audit.change("allowed", "banned");
    let (started, mut next, mut devices) = (Instant::now(), Some(cursor), Vec::new());
    let deadline = started + BAN_TIMEOUT;
    while let Some(cursor) = next
        && devices.len() < NETWORK_BAN_BATCH_SIZE
        && started.elapsed() < NETWORK_SEARCH_TIME
    {
        let page = service.relay.list_devices(cursor, deadline).await?;
        let matching = page.devices.into_iter().filter(|info| {
            info.network == Some(network) && info.registered_ms / 1000 >= request.registered_since
        });
        devices.extend(matching.map(|info| info.device));
        next = page.next;
    }
    let messages = service.relay.ban_all(&devices, deadline).await?;
    let bans: Vec<_> =
        devices.iter().map(|device| service.ban_data(device, true, deadline)).collect();
    let files: Vec<_> = stream::iter(bans).buffered(MAX_CONCURRENT_DEVICES).try_collect().await?;
    Ok(Json(NetworkBanOutcome {
        devices: devices.len() as u64,
        messages,
        files: files.iter().sum::<usize>() as u64,
        next: next.map(|next| hex::encode(next.0)),
    }))
}

fn parse_cursor(text: &str) -> Result<DeviceCursor, Problem> {
    let detail = "must be the `next` cursor from a previous response";
    let mut cursor = DeviceCursor::default();
    hex::decode_to_slice(text, &mut cursor.0)
        .map_err(|_| vec![field_error("after", "invalid", detail)])?;
    Ok(cursor)
}
