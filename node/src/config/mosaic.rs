//! The `[mosaic]` configuration section.

use std::{collections::BTreeSet, net::SocketAddr, path::PathBuf, time::Duration};

use heliograph_mosaic::{FailurePolicy, InboxPolicy, StorageLimits, UserPolicy};
use heliograph_mosaic_wire::{MAX_BOOTSTRAP_BYTES, ServerRole};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

use super::{DurationText, Size};

/// Settings for the Mosaic frontend.
#[derive(Debug, Clone, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct MosaicSection {
    /// The listen address for QUIC (UDP) and TCP, such as `0.0.0.0:1320`. Mosaic is disabled if
    /// unset.
    pub(crate) listen: Option<SocketAddr>,
    /// The services that the server provides. `outbox` stores the records that the server's users
    /// publish. `inbox` stores public records that are sent to these users, and `encryption` stores
    /// private records that are sent to them. Must be the same on every node.
    #[default(ServerRole::ALL.into())]
    pub(crate) roles: BTreeSet<ServerRole>,
    /// Whether the server stores records for all users, or only for those added with `heliograph
    /// mosaic user add`. Must be the same on every node.
    pub(crate) users: UserPolicy,
    /// Read access to replies that this server's users receive from other authors. With `public`,
    /// anyone can read a reply. With `moderated`, an operator must approve the reply first. With
    /// `private`, only its author and recipients can read it. Must be the same on every node.
    pub(crate) inbox: InboxPolicy,
    /// The public URLs at which Mosaic clients reach the cluster, in order of preference. The
    /// scheme is `mosaic`, `mosaictcp` or `mosaicwss`. Must be the same on every node.
    #[schemars(extend("x-allowed" = format!(
        "URLs such as mosaic://relay.example.org:1320, at most {MAX_BOOTSTRAP_BYTES} bytes in total"
    )))]
    pub(crate) urls: Vec<String>,
    /// The hosts that the server contacts first to join the BitTorrent distributed hash table
    /// (DHT), such as `router.bittorrent.com:6881`. If the list is empty, the DHT is not used.
    pub(crate) dht_bootstrap_nodes: Vec<String>,
    /// Disk usage, in percent, at which the node starts to reject new Mosaic data and raises an
    /// alarm.
    #[default(StorageLimits::default().disk_percent)]
    #[schemars(range(max = 100))]
    pub(crate) disk_share: u8,
    /// Maximum total size of the anonymous data in the cluster, such as files that clients uploaded
    /// without authenticating. Must be the same on every node.
    #[default(Size(StorageLimits::default().anonymous_bytes))]
    #[schemars(extend("x-minimum" = "0B"))]
    pub(crate) anonymous_size: Size,
    /// Time after which the server deletes anonymous data, such as a file that a client uploaded
    /// without authenticating. A new value applies only to later uploads. Must be the same on every
    /// node.
    // The maximum is short enough that timers cannot overflow.
    #[default(StorageLimits::default().anonymous_retention)]
    #[serde(with = "humantime_serde")]
    #[schemars(with = "DurationText", extend("x-minimum" = "1s", "x-maximum" = "3650days"))]
    pub(crate) anonymous_retention: Duration,
    /// Maximum total size of the private messages from one sender that one recipient has not
    /// deleted. Must be the same on every node.
    #[default(Size(StorageLimits::default().sender_bytes))]
    #[schemars(extend("x-minimum" = "0B"))]
    pub(crate) sender_size: Size,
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

impl MosaicSection {
    /// Returns the limits on how much Mosaic data the server stores, and for how long.
    pub(crate) fn storage_limits(&self) -> StorageLimits {
        StorageLimits {
            disk_percent: self.disk_share,
            anonymous_bytes: self.anonymous_size.bytes(),
            anonymous_retention: self.anonymous_retention,
            sender_bytes: self.sender_size.bytes(),
        }
    }

    /// Returns `true` if `mosaic.inbox` restricts who may read replies, but the restriction cannot
    /// work. That is the case if the server has the outbox role for all users, because it then
    /// publishes every author's records.
    pub(super) fn has_ineffective_inbox_policy(&self) -> bool {
        self.inbox != InboxPolicy::Public
            && self.users == UserPolicy::Everyone
            && self.roles.contains(&ServerRole::Outbox)
    }
}
