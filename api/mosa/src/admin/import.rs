//! Handler for `POST /admin/v1/devices/import`.
//!
//! Imports device ids and public keys from a previous gateway, which reserves the ids until their
//! owners register.

use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use heliograph_cluster_api::{Auth, Cluster, RelayError, model::DeviceId};
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    auth::{
        confusables::{ConfusableCheck, ConfusableIds},
        public_key::{self, PublicKey},
    },
    config::MosaConfig,
    timeout::RequestTimeout,
    wire::fields::{self, field_error},
};

/// Maximum number of devices per import request, chosen to fit the admin API's body size limit.
const MAX_IMPORT_DEVICES: usize = 200;
/// Maximum number of devices that are imported concurrently.
const IMPORT_CONCURRENCY: usize = 16;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ImportRequest {
    devices: Vec<ImportEntry>,
}

/// A device to import from a previous gateway.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ImportEntry {
    device: String,
    public_key: String,
}

/// Result of importing one device.
enum ImportOutcome {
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
    pub(crate) fn new(cluster: &Cluster, config: &MosaConfig) -> Self {
        Self {
            relay: cluster.relay.clone(),
            timeout: RequestTimeout(config.request_timeout),
            confusables: ConfusableIds::new(cluster),
        }
    }

    /// Reserves device ids for their public keys. The call is idempotent.
    pub(crate) async fn import_devices(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let usage_hint = "Send {\"devices\": [{\"device\": \"…\", \"public_key\": \"…\"}]}.";
        let ImportRequest { devices } = ctx.json(usage_hint).await?;
        if devices.len() > MAX_IMPORT_DEVICES {
            let detail = format!("must contain at most {MAX_IMPORT_DEVICES} devices per request");
            return Err(vec![field_error("devices", "too_many", detail)].into());
        }
        let import_one = |(index, entry): (usize, ImportEntry)| async move {
            let outcome = self.import_device(&entry).await;
            (index, outcome)
        };
        let mut outcome = stream::iter(devices.into_iter().enumerate())
            .map(import_one)
            .buffered(IMPORT_CONCURRENCY);
        let (mut imported, mut existing, mut rejected) = (0, 0, Vec::<Value>::new());
        while let Some((index, outcome)) = outcome.next().await {
            match outcome? {
                ImportOutcome::Imported => imported += 1,
                ImportOutcome::AlreadyImported => existing += 1,
                ImportOutcome::Rejected(code, detail) => {
                    rejected.push(json!({ "index": index, "code": code, "detail": detail }));
                }
            }
        }
        tracing::info!(imported, existing, refused = rejected.len(), "device ids imported");
        let response = json!({
            "outcome": "done", "imported": imported, "known": existing, "refused": rejected,
        });
        Ok(json_response(StatusCode::OK, &response))
    }

    async fn import_device(&self, entry: &ImportEntry) -> Result<ImportOutcome, Problem> {
        let invalid = |subject: &str, detail: &str| {
            Ok(ImportOutcome::Rejected("validation_failed", format!("{subject} {detail}")))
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
            Ok(false) => Ok(ImportOutcome::AlreadyImported),
            Ok(true) => {
                // Look-alike ids are not rejected on import, because they already existed on the
                // previous gateway.
                self.confusables
                    .reserve_skeletons(&device, ConfusableCheck::default(), deadline)
                    .await?;
                Ok(ImportOutcome::Imported)
            }
            Err(RelayError::DeviceTaken) => Ok(ImportOutcome::Rejected(
                "device_taken",
                "the id is registered to a different key".to_owned(),
            )),
            Err(RelayError::Banned) => {
                Ok(ImportOutcome::Rejected("device_banned", "the device is banned".to_owned()))
            }
            Err(error) => Err(error.into()),
        }
    }
}
