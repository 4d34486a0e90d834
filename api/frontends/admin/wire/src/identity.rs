//! Roles and named tokens.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use strum::{Display, IntoStaticStr};
use utoipa::ToSchema;

/// The set of admin requests that a caller may make.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, Display, IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    /// Reads the cluster's status, without the identities of users.
    Viewer,
    /// Also drains nodes, moderates users and reads the audit log.
    Operator,
    /// Makes any request.
    Admin,
    /// Reads the cluster's status and takes backups.
    Backup,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 4] = [Self::Viewer, Self::Operator, Self::Admin, Self::Backup];

    /// Returns the role's name as it appears in JSON.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns `true` if this role may make the requests that need the role `required`.
    pub fn includes(self, required: Self) -> bool {
        self == required || self == Self::Admin || required == Self::Viewer
    }
}

/// The text is not the name of a role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the role must be viewer, operator, admin or backup")]
pub struct ParseRoleError;

impl FromStr for Role {
    type Err = ParseRoleError;

    fn from_str(text: &str) -> Result<Self, ParseRoleError> {
        Self::ALL.into_iter().find(|role| role.name() == text).ok_or(ParseRoleError)
    }
}

/// The authenticated sender of an admin request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Caller {
    /// The caller's name in the audit log: `token-file`, `token:NAME` or `user:NAME <ID>`.
    #[schema(examples("token:grafana"))]
    pub actor: String,
    /// The caller's role.
    pub role: Role,
    /// The time at which the token or session expires, in Unix seconds, or null if it never does.
    pub expires: Option<u64>,
}

/// A request for a named token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// A unique name, which appears in the audit log.
    #[schema(pattern = "^[a-z0-9][a-z0-9._@-]{0,63}$", examples("grafana"))]
    pub name: String,
    /// The token's role.
    pub role: Role,
    /// The time until the token expires, in seconds. Without it, the token never expires.
    #[serde(default)]
    #[schema(minimum = 1, maximum = 315_360_000, examples(7_776_000))]
    pub ttl_seconds: Option<u64>,
}

/// A named token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenInfo {
    /// The token's name.
    pub name: String,
    /// The token's role.
    pub role: Role,
    /// The time at which the token was created, in Unix seconds.
    pub created: u64,
    /// The actor that created the token.
    pub created_by: String,
    /// The time at which the token expires, in Unix seconds, or null if it never does.
    pub expires: Option<u64>,
}

/// A new named token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema, derive_more::Debug)]
#[debug("CreatedToken {{ info: {info:?}, .. }}")]
pub struct CreatedToken {
    /// The secret. It cannot be fetched again, because the cluster stores only its hash.
    pub token: String,
    /// The token's properties.
    #[serde(flatten)]
    pub info: TokenInfo,
}

/// The named tokens of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenList {
    /// All tokens, including expired tokens, ordered by name.
    pub tokens: Vec<TokenInfo>,
}
