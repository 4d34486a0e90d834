//! The `[mosaic]` configuration section.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use heliograph_mosaic::{FailurePolicy, MosaicConfig};
use heliograph_mosaic_wire::MAX_BOOTSTRAP_BYTES;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

use super::DurationText;

/// Settings for the Mosaic frontend.
#[derive(Debug, Clone, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct MosaicSection {
    /// The listen address for QUIC (UDP) and TCP, such as `0.0.0.0:1320`. Mosaic is disabled if
    /// unset.
    pub(crate) listen: Option<SocketAddr>,
    /// The public URLs at which Mosaic clients reach the cluster, in order of preference. The
    /// scheme is `mosaic`, `mosaictcp` or `mosaicwss`.
    #[schemars(extend("x-allowed" = format!(
        "URLs such as mosaic://relay.example.org:1320, at most {MAX_BOOTSTRAP_BYTES} bytes in total"
    )))]
    pub(crate) urls: Vec<String>,
    /// The hosts that the server contacts first to join the BitTorrent distributed hash table
    /// (DHT), such as `router.bittorrent.com:6881`. If the list is empty, the DHT is not used.
    pub(crate) dht_bootstrap_nodes: Vec<String>,
    /// Disk usage, in percent, at which the node starts to reject new Mosaic data and raises an
    /// alarm. Usage is the share of the node's own files in those files plus the free space.
    #[default(MosaicConfig::DEFAULT_DISK_PERCENT)]
    #[schemars(range(max = 100))]
    pub(crate) disk_share: u8,
    /// Settings for the [admission webhook](./mosaic.md#admission-webhook), a service of yours that
    /// accepts or rejects each new record and blob.
    pub(crate) admission: AdmissionSection,
}

/// Settings for the admission webhook.
#[derive(Debug, Clone, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct AdmissionSection {
    /// The URL that receives a request for each new record and blob. The webhook is disabled if
    /// unset.
    #[schemars(extend("x-allowed" = "a URL that begins with http:// or https://"))]
    pub(crate) url: Option<String>,
    /// File with the Base64 secret that signs the requests. Create one with `openssl rand -base64
    /// 32`. Required if `url` is set.
    pub(crate) secret_file: Option<PathBuf>,
    /// Maximum time to wait for the webhook's response.
    // A submission may wait for three timeouts, which must fit in the CLI's 30 s.
    #[default(Duration::from_secs(2))]
    #[serde(with = "humantime_serde")]
    #[schemars(with = "DurationText", extend("x-minimum" = "100ms", "x-maximum" = "5s"))]
    pub(crate) timeout: Duration,
    /// The decision if the webhook times out or returns an invalid response. `reject` fails closed
    /// with a temporary error. `accept` fails open and stores the data unchecked.
    pub(crate) on_failure: FailurePolicy,
}
