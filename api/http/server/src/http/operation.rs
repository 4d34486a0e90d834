//! Describes a request for the guard, the input check and the audit log of its port.

/// One method of one path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpOperation {
    /// The OpenAPI operation id, or the route name of a page.
    pub id: String,
    /// The role that the operation declares with `security(("admin_token" = ["ROLE"]))`.
    pub role: Option<String>,
    /// The names of the query parameters that the operation declares.
    pub query_names: Vec<String>,
    /// Whether the operation declares a request body.
    pub takes_body: bool,
}
