//! The versions of the cluster's secrets, and requests to replace them.

use heliograph_cluster_api::SecretName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A cluster secret, without its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SecretInfo {
    /// The secret's name.
    pub name: SecretName,
    /// The secret's version, which is 1 in a new cluster.
    pub version: u32,
    /// The time of the last replacement in Unix seconds, or null if there was none.
    pub replaced: Option<u64>,
    /// The effect that a replacement has on clients.
    pub effect: String,
}

/// All cluster secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SecretList {
    /// The secrets.
    pub secrets: Vec<SecretInfo>,
    /// The version that the next replacement must have.
    pub next_version: u32,
}

/// A request to replace cluster secrets with new random keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplaceSecretsRequest {
    /// The secrets to replace.
    #[schema(min_items = 1)]
    pub names: Vec<SecretName>,
    /// The version of the new keys, which is the `next_version` of the list of secrets.
    #[schema(examples(2))]
    pub version: u32,
}
