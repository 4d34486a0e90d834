//! Identifies a request for the guard and the audit log of its port.

/// One method of one path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpOperation {
    /// The OpenAPI operation id, or the route name of a page.
    pub id: String,
    /// The role that the operation declares with `security(("admin_token" = ["ROLE"]))`.
    pub role: Option<String>,
}
