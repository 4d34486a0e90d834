//! Admin endpoints that list, inspect, ban and delete devices.

use std::{sync::Arc, time::Duration};

use axum::extract::{RawQuery, State};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use heliograph_cluster_api::{
    Cluster, DeviceCursor, DeviceInfo, Relay, SenderUsage, model::DeviceId,
};
use heliograph_mosa_wire::admin::{AdminDeviceInfo, BanOutcome, BanRequest, DeviceList};
use heliograph_server::{AuditDetails, Json, Problem};
use tokio::time::Instant;

use crate::{
    codes,
    config::MosaConfig,
    devices::push::PushService,
    files::SentFiles,
    request_checks::LastParam,
    timeout::RequestTimeout,
    wire::fields::{field_error, parse_admin_device},
};

/// Timeout for a ban, including the deletion of the messages and files that the device has sent.
const BAN_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of concurrent file usage lookups when listing devices.
const USAGE_LOOKUP_CONCURRENCY: usize = 16;

/// Lists, inspects, bans and deletes devices.
pub(crate) struct DeviceAdminService {
    relay: Arc<dyn Relay>,
    timeout: RequestTimeout,
    sent_files: Arc<SentFiles>,
    push: Arc<PushService>,
}

impl DeviceAdminService {
    pub(crate) fn new(
        cluster: &Cluster,
        config: &MosaConfig,
        sent_files: &Arc<SentFiles>,
        push: &Arc<PushService>,
    ) -> Self {
        Self {
            relay: Arc::clone(&cluster.relay),
            timeout: RequestTimeout(config.request_timeout),
            sent_files: Arc::clone(sent_files),
            push: Arc::clone(push),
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
        stream::iter(lookups).buffered(USAGE_LOOKUP_CONCURRENCY).try_collect().await
    }

    async fn describe_device(
        &self,
        info: &DeviceInfo,
        usage: SenderUsage,
        include_id: bool,
    ) -> Result<AdminDeviceInfo, Problem> {
        let (files, file_bytes) = self.sent_files.file_usage(&info.device).await?;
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
            file_bytes,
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
            "after" => {
                let invalid = || {
                    vec![field_error(
                        "after",
                        "invalid",
                        "must be the `next` cursor from a previous response",
                    )]
                };
                hex::decode_to_slice(value.as_bytes(), &mut cursor.0).map_err(|_| invalid())?;
            }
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
    let dropped = service.relay.set_banned(&device, banned, deadline).await?;
    let files = service.sent_files.ban_files(&device, banned, deadline).await?;
    tracing::info!(banned, dropped, files, "device ban status updated");
    Ok(Json(BanOutcome { outcome: "done".into(), messages: dropped, files: files as u64 }))
}

/// Delete a device and free its id.
///
/// Like a ban, this revokes the API keys of the device, and deletes the messages and files that it
/// has sent. Any device may then register the id. If the request fails, the device may stay banned
/// until the request is repeated.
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
    let dropped = service.relay.set_banned(&device, true, deadline).await?;
    let files = service.sent_files.ban_files(&device, true, deadline).await?;
    service.push.disable_push(&device).await?;
    // Allow the id's next owner to send files.
    service.sent_files.ban_files(&device, false, deadline).await?;
    service.relay.delete_banned(&device, deadline).await?;
    tracing::info!(dropped, files, "device deleted");
    Ok(Json(BanOutcome { outcome: "done".into(), messages: dropped, files: files as u64 }))
}
