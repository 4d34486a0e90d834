//! Collects what the audit log records about a request.

use std::{convert::Infallible, fmt::Display, net::IpAddr, sync::Arc};

use axum::extract::FromRequestParts;
use http::request::Parts;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;

use crate::HttpOperation;

/// Maximum size of an old or new value as JSON. A change to every cluster setting fits.
const MAX_VALUE_BYTES: usize = 2048;
/// Maximum size of a target or identity. A device id has at most 128 bytes.
const MAX_NAME_BYTES: usize = 200;

/// A finished or canceled request, for the audit log.
#[derive(Clone, Debug)]
pub struct AuditEvent<'a> {
    /// The requested operation, or `None` if no handler matches the request.
    pub operation: Option<&'a HttpOperation>,
    /// Whether the request's method can change state.
    pub is_change: bool,
    /// The client's address, as reported by a trusted proxy if the request came through one.
    /// It is `None` if that proxy's headers do not identify the client.
    pub source: Option<IpAddr>,
    /// The address of the connection's other end.
    pub peer: IpAddr,
    /// The names and values of the path parameters.
    pub params: Vec<(String, String)>,
    /// The response status, or `None` if the client disconnected first and the outcome is unknown.
    pub status: Option<u16>,
    /// The details that the guard and the handler added.
    pub fields: AuditFields,
}

/// The values that were set through [`AuditDetails`].
#[derive(Clone, Debug, Default)]
pub struct AuditFields {
    /// The authenticated caller.
    pub actor: Option<String>,
    /// The caller's role.
    pub role: Option<&'static str>,
    /// The reason why access was denied.
    pub denial: Option<&'static str>,
    /// The resource that the request acts on.
    pub target: Option<String>,
    /// The device, account or key that the request acts on.
    pub identity: Option<String>,
    /// The value before the change.
    pub old: Option<Value>,
    /// The requested value.
    pub new: Option<Value>,
}

/// Extractor with which a handler adds details to the audit record of its request.
///
/// Add the details before making the change, so that failed and canceled requests have them too.
/// Everything except [`AuditDetails::identity`] is written to the node's log output, and must
/// contain no secrets and no identities of users. On a port without an audit log, the details are
/// discarded.
#[derive(Clone, Debug, Default)]
pub struct AuditDetails(Arc<Mutex<AuditFields>>);

impl AuditDetails {
    /// Returns the details of a request.
    pub fn of(request: &Parts) -> Self {
        request.extensions.get().cloned().unwrap_or_default()
    }

    /// Names the resource that the request acts on, such as `setting max-ttl`.
    pub fn target(&self, target: impl Display) {
        self.0.lock().target = Some(truncate(target.to_string(), MAX_NAME_BYTES));
    }

    /// Names the device, account or key that the request acts on. Only the cluster stores it.
    pub fn identity(&self, identity: impl Display) {
        self.0.lock().identity = Some(truncate(identity.to_string(), MAX_NAME_BYTES));
    }

    /// Records the current value and the requested value. A value of more than 2 KiB is replaced
    /// by a string with the start of its JSON.
    pub fn change(&self, old: impl Serialize, new: impl Serialize) {
        self.0.lock().old = bounded_value(old);
        self.new_value(new);
    }

    /// Records the requested value, for a request that has no previous value.
    pub fn new_value(&self, new: impl Serialize) {
        self.0.lock().new = bounded_value(new);
    }

    /// Records the authenticated caller. The port's guard calls this method.
    pub fn actor(&self, actor: String, role: Option<&'static str>) {
        let mut fields = self.0.lock();
        (fields.actor, fields.role) = (Some(actor), role);
    }

    /// Records that access was denied. The port's guard calls this method.
    pub fn deny(&self, reason: &'static str) {
        self.0.lock().denial = Some(reason);
    }

    pub(crate) fn take(&self) -> AuditFields {
        std::mem::take(&mut self.0.lock())
    }
}

impl<S: Sync> FromRequestParts<S> for AuditDetails {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::of(parts))
    }
}

fn bounded_value(value: impl Serialize) -> Option<Value> {
    let value = serde_json::to_value(value).ok().filter(|value| !value.is_null())?;
    match value.to_string() {
        // Escaping can double the size of the JSON text when it becomes a string.
        text if text.len() > MAX_VALUE_BYTES => Some(truncate(text, MAX_VALUE_BYTES / 2).into()),
        _ => Some(value),
    }
}

pub(crate) fn truncate_name(name: &str) -> String {
    truncate(name.to_owned(), MAX_NAME_BYTES)
}

fn truncate(mut text: String, max_bytes: usize) -> String {
    if text.len() > max_bytes {
        text.truncate(text.floor_char_boundary(max_bytes));
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn oversized_details_are_truncated() {
        let details = AuditDetails::default();
        details.target(format!("a{}", "ä".repeat(500)));
        details.change(json!({ "replicas": 3 }), vec!["203.0.113.0/24"; 1000]);
        let AuditFields { target, old, new, .. } = details.take();
        assert_eq!(target.unwrap(), format!("a{}…", "ä".repeat(99)));
        assert_eq!(old, Some(json!({ "replicas": 3 })));
        let new = new.unwrap();
        assert!(new.as_str().unwrap().starts_with("[\"203.0.113.0/24\","));
        assert!(new.to_string().len() < MAX_VALUE_BYTES);
    }
}
