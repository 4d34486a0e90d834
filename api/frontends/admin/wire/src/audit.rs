//! The audit log.

use heliograph_cluster_api::admin::NodeNumber;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use strum::IntoStaticStr;
use utoipa::{IntoParams, ToSchema};

use crate::identity::Role;

/// A page of the audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuditEntries {
    /// At most 500 entries, newest first.
    pub entries: Vec<AuditEntry>,
}

/// A request recorded in the audit log.
// The cluster stores this type as JSON, so a new field needs a default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct AuditEntry {
    /// The entry's position in the log. Later entries have higher positions.
    pub position: u64,
    /// A random id, which the same record has in the node's log output.
    pub id: Option<String>,
    /// The time at which the request ended, in Unix seconds.
    #[schema(examples(1_798_761_600))]
    pub time: u64,
    /// The kind of record.
    pub category: AuditCategory,
    /// The caller (`token-file`, `token:NAME` or `user:NAME <ID>`), or null if it is unknown.
    #[schema(examples("user:ada@example.org <https://id.example.org#1815>"))]
    pub actor: Option<String>,
    /// The caller's role.
    pub role: Option<Role>,
    /// The caller's IP address.
    #[schema(examples("203.0.113.7"))]
    pub source: Option<String>,
    /// The IP address of the proxy that reported `source`, if any.
    pub proxy: Option<String>,
    /// The node that received the request.
    #[schema(value_type = Option<u16>)]
    pub served_by: Option<NodeNumber>,
    /// The requested operation.
    #[schema(examples("drain-node"))]
    pub action: String,
    /// The effect of the request, if `action` would mislead, as for an unban or a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, examples("unban-device"))]
    pub effect: Option<String>,
    /// The resource that the request acted on.
    #[schema(examples("node 3"))]
    pub target: Option<String>,
    /// The node that the request acted on, if it acted on one node.
    #[schema(value_type = Option<u16>)]
    pub node: Option<NodeNumber>,
    /// The device, account or key that the request acted on. It is never in a node's log output.
    pub identity: Option<String>,
    /// The value before the change.
    pub old: Option<Value>,
    /// The requested value.
    pub new: Option<Value>,
    /// The outcome of the request.
    pub result: AuditResult,
    /// The reason why access was denied.
    #[schema(examples("role_too_low"))]
    pub reason: Option<String>,
    /// The HTTP status of the response, or null if the client disconnected first.
    #[schema(examples(200))]
    pub status: Option<u16>,
    /// The number of denied requests or sign-ins of this category that the node left out since its
    /// previous entry, because they arrived too quickly.
    pub suppressed: u64,
}

/// The kind of an audit record. Each category has its own size limit, so that records of one
/// category never push out those of another.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema, IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum AuditCategory {
    /// A request to change the cluster that the caller's role allowed.
    #[default]
    Change,
    /// The start or the completion of a backup.
    Backup,
    /// A sign-in to the console, or a sign-out.
    Session,
    /// A denied request of a known caller.
    Denied,
    /// A request with credentials that the cluster does not know.
    Anonymous,
}

impl AuditCategory {
    /// All categories.
    pub const ALL: [Self; 5] =
        [Self::Change, Self::Backup, Self::Session, Self::Denied, Self::Anonymous];

    /// Returns the category's name as it appears in JSON.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The outcome of an audited request.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema, IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum AuditResult {
    /// The cluster accepted the request.
    Success,
    /// The request was invalid, or conflicted with the cluster's state.
    Failure,
    /// Authentication failed, or the caller's role does not allow the request.
    Denied,
    /// The request timed out or was canceled, and may have taken effect.
    #[default]
    Unknown,
}

impl AuditResult {
    /// Returns the result of a request that passed authorization and ended with `status`.
    pub fn of_status(status: Option<u16>) -> Self {
        match status {
            Some(..400) => Self::Success,
            Some(400..500) => Self::Failure,
            _ => Self::Unknown,
        }
    }

    /// Returns the result's name as it appears in JSON.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Selects a page of the audit log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct AuditQuery {
    /// List only the entries of this category.
    #[param(inline, nullable = false)]
    pub category: Option<AuditCategory>,
    /// List only the entries before this position.
    #[param(nullable = false)]
    pub before: Option<u64>,
    /// The maximum number of entries. The default and the upper limit are 500.
    #[param(nullable = false, maximum = 65535)]
    pub limit: Option<u16>,
}
