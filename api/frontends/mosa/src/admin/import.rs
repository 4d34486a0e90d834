//! Handler for `POST /admin/v1/devices/import`.
//!
//! Imports device ids and public keys from a previous gateway, which reserves the ids until their
//! owners register.

use std::sync::Arc;

use axum::extract::State;
use futures_util::{StreamExt as _, stream};
use heliograph_cluster_api::{Auth, ClusterServices, RelayError, model::DeviceId};
use heliograph_mosa_wire::admin::{ImportOutcome, ImportRequest, ImportedDevice, RejectedImport};
use heliograph_server::{AuditDetails, Json, Problem};

use crate::{
    auth::{
        confusables::{ConfusableCheck, ConfusableIds},
        public_key::{self, PublicKey},
    },
    codes,
    config::MosaConfig,
    timeout::RequestTimeout,
    wire::fields::{self, field_error},
};

/// Maximum number of devices per import request, chosen to fit the admin API's body size limit.
const MAX_IMPORT_DEVICES: usize = 200;
/// Maximum number of devices that are imported concurrently.
const IMPORT_CONCURRENCY: usize = 16;

/// Result of importing one device.
enum DeviceOutcome {
    /// The device was imported: its id is now reserved for its public key.
    Imported,
    /// The id was already reserved for this key.
    AlreadyImported,
    /// The device was not imported. Contains an error code and a description.
    Rejected(&'static str, String),
}

/// Admin service that imports device ids and public keys from a MOSA gateway that this cluster
/// replaces.
pub(crate) struct ImportService {
    relay: Arc<dyn Auth>,
    timeout: RequestTimeout,
    confusables: ConfusableIds,
}

impl ImportService {
    pub(crate) fn new(cluster: &ClusterServices, config: &MosaConfig) -> Self {
        Self {
            relay: cluster.relay.clone(),
            timeout: RequestTimeout(config.request_timeout),
            confusables: ConfusableIds::new(cluster),
        }
    }

    async fn import_device(&self, entry: &ImportedDevice) -> Result<DeviceOutcome, Problem> {
        let invalid = |subject: &str, detail: &str| {
            Ok(DeviceOutcome::Rejected("validation_failed", format!("{subject} {detail}")))
        };
        let device: DeviceId = match fields::parse_device_id("device", &entry.device) {
            Ok(device) => device,
            Err(error) => return invalid("the id", &error.detail),
        };
        let Some(public_key) = PublicKey::parse(&entry.public_key) else {
            return invalid("the key", public_key::INVALID_KEY_DETAIL);
        };
        let deadline = self.timeout.deadline();
        match self.relay.reserve_device(&device, public_key.id(), deadline).await {
            Ok(false) => Ok(DeviceOutcome::AlreadyImported),
            Ok(true) => {
                // Look-alike ids are not rejected on import, because they already existed on the
                // previous gateway.
                self.confusables
                    .reserve_skeletons((&device, None), ConfusableCheck::default(), deadline)
                    .await?;
                Ok(DeviceOutcome::Imported)
            }
            Err(RelayError::DeviceTaken) => Ok(DeviceOutcome::Rejected(
                "device_taken",
                "the id is registered to a different key".to_owned(),
            )),
            Err(RelayError::Banned) => {
                Ok(DeviceOutcome::Rejected("device_banned", "the device is banned".to_owned()))
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Import the device ids and public keys of a previous gateway.
///
/// Each id is reserved for the owner of its key. The request is safe to retry.
#[utoipa::path(
    post, path = "/admin/v1/devices/import", tag = "Devices",
    responses(
        (status = 200, body = ImportOutcome, description = "The outcome for each device"),
        codes::BAD_JSON, codes::VALIDATION_FAILED, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn import_devices(
    State(service): State<Arc<ImportService>>,
    audit: AuditDetails,
    Json(request): Json<ImportRequest>,
) -> Result<Json<ImportOutcome>, Problem> {
    let (service, devices) = (&*service, request.devices);
    audit.new_value(serde_json::json!({ "devices": devices.len() }));
    if devices.len() > MAX_IMPORT_DEVICES {
        let detail = format!("must contain at most {MAX_IMPORT_DEVICES} devices per request");
        return Err(vec![field_error("devices", "too_many", detail)].into());
    }
    let import_one = |(index, entry): (usize, ImportedDevice)| async move {
        let outcome = service.import_device(&entry).await;
        (index, outcome)
    };
    let mut outcome =
        stream::iter(devices.into_iter().enumerate()).map(import_one).buffered(IMPORT_CONCURRENCY);
    let (mut imported, mut existing, mut rejected) = (0, 0, Vec::new());
    while let Some((index, outcome)) = outcome.next().await {
        match outcome? {
            DeviceOutcome::Imported => imported += 1,
            DeviceOutcome::AlreadyImported => existing += 1,
            DeviceOutcome::Rejected(code, detail) => {
                rejected.push(RejectedImport { index, code: code.into(), detail });
            }
        }
    }
    tracing::info!(imported, existing, refused = rejected.len(), "device ids imported");
    Ok(Json(ImportOutcome { outcome: "done".into(), imported, existing, rejected }))
}
