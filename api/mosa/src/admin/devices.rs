//! Admin endpoints that list, inspect and ban devices.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use heliograph_cluster_api::{
    Cluster, DeviceCursor, DeviceInfo, Relay, SenderUsage, model::DeviceId,
};
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{
    codes,
    config::MosaConfig,
    files::SentFiles,
    timeout::RequestTimeout,
    wire::fields::{self, field_error},
};

/// Timeout for a ban, including the deletion of the messages and files that the device has sent.
const BAN_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of concurrent file usage lookups when listing devices.
const USAGE_LOOKUP_CONCURRENCY: usize = 16;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BanRequest {
    device: DeviceId,
    banned: bool,
}

/// Lists, inspects and bans devices.
pub(crate) struct DeviceAdminService {
    relay: Arc<dyn Relay>,
    timeout: RequestTimeout,
    sent_files: Arc<SentFiles>,
}

impl DeviceAdminService {
    pub(crate) fn new(cluster: &Cluster, config: &MosaConfig, sent_files: &Arc<SentFiles>) -> Self {
        Self {
            relay: Arc::clone(&cluster.relay),
            timeout: RequestTimeout(config.request_timeout),
            sent_files: Arc::clone(sent_files),
        }
    }

    /// Lists devices by pseudonym. The `names` query parameter adds their ids, and `after` takes
    /// the `next` cursor of the previous page.
    pub(crate) async fn list_devices(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let query = ctx.parts.uri.query().unwrap_or("");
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
        let page = self.relay.list_devices(cursor, self.timeout.deadline()).await?;
        let devices = self.describe_devices(&page.devices, include_ids).await?;
        let next = page.next.map(|next| hex::encode(next.0));
        Ok(json_response(StatusCode::OK, &json!({ "devices": devices, "next": next })))
    }

    /// Returns the details and storage usage of one device.
    pub(crate) async fn get_device(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let device = ctx.path_param("device").unwrap_or_default();
        let device = fields::parse_device_id("device", device).map_err(|error| vec![error])?;
        let info = self.require_device(&device).await?;
        Ok(json_response(StatusCode::OK, &self.describe_devices(&[info], true).await?[0]))
    }

    async fn require_device(&self, device: &DeviceId) -> Result<DeviceInfo, Problem> {
        let not_found = || {
            let detail = "No device with this id is registered. Run `heliograph devices list --show-ids` to \
                 see device ids next to their pseudonyms.";
            Problem::from(codes::NOT_FOUND).detail(detail)
        };
        self.relay.device(device, self.timeout.deadline()).await?.ok_or_else(not_found)
    }

    /// Bans or unbans a device.
    pub(crate) async fn ban_device(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let usage_hint = "Send {\"device\": \"…\", \"banned\": true} to ban a device, or set `banned` to \
             false to unban it.";
        let BanRequest { device, banned } = ctx.json(usage_hint).await?;
        self.require_device(&device).await?;
        let deadline = Instant::now() + BAN_TIMEOUT;
        let dropped = self.relay.set_banned(&device, banned, deadline).await?;
        let files = self.sent_files.ban_files(&device, banned, deadline).await?;
        tracing::info!(banned, dropped, files, "device ban status updated");
        let response = json!({ "outcome": "done", "dropped": dropped, "dropped_files": files });
        Ok(json_response(StatusCode::OK, &response))
    }

    async fn describe_devices(
        &self,
        infos: &[DeviceInfo],
        include_ids: bool,
    ) -> Result<Vec<Value>, Problem> {
        let devices: Vec<_> = infos.iter().map(|info| info.device.clone()).collect();
        let usage = self.relay.sender_usage(&devices, self.timeout.deadline()).await?;
        let json = infos
            .iter()
            .zip(usage)
            .map(|(info, usage)| self.describe_device(info, usage, include_ids));
        let json: Vec<_> = json.collect();
        stream::iter(json).buffered(USAGE_LOOKUP_CONCURRENCY).try_collect().await
    }

    async fn describe_device(
        &self,
        info: &DeviceInfo,
        usage: SenderUsage,
        include_id: bool,
    ) -> Result<Value, Problem> {
        let mut json = device_summary(info, include_id);
        let (files, file_bytes) = self.sent_files.file_usage(&info.device).await?;
        json["stored_messages"] = usage.messages.into();
        json["stored_bytes"] = usage.bytes.into();
        json["files"] = files.into();
        json["file_bytes"] = file_bytes.into();
        let quota = self.relay.quota(&info.device);
        if !quota.is_empty() {
            json["quota"] = json!(quota);
        }
        Ok(json)
    }
}

fn device_summary(info: &DeviceInfo, include_id: bool) -> Value {
    let mut json = json!({
        "pseudonym": info.pseudonym,
        "registered": info.registered_ms / 1000,
        "api_keys": info.api_keys,
        "unused": info.is_unused,
        "banned": info.is_banned,
        "connected": info.is_connected,
        "waiting_messages": info.messages,
        "waiting_bytes": info.bytes,
    });
    if include_id {
        json["device"] = info.device.as_str().into();
    }
    json
}
