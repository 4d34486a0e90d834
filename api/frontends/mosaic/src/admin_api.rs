//! Definitions that the admin routes share.

use heliograph_mosaic_wire::Kind;
use heliograph_server::{FieldError, Problem, codes, problems};

/// The OpenAPI tag of Mosaic's routes.
pub(crate) const TAG: &str = "Mosaic";
/// The description of a valid cursor in an error response.
pub(crate) const CURSOR_DETAIL: &str =
    "must be the value of the `next` field in the previous response";

problems!(
    /// The problems of a route that validates its input and then accesses the cluster.
    pub(crate) AdminProblems: codes::VALIDATION_FAILED, codes::UNAVAILABLE
);

/// Returns the problem for a parameter or field with an invalid value.
pub(crate) fn invalid(field: &'static str, detail: &'static str) -> Problem {
    vec![FieldError { field, code: "invalid", detail: detail.into() }].into()
}

/// Parses an optional query parameter. The problem for an invalid value names the parameter.
pub(crate) fn parse_param<T>(
    field: &'static str,
    text: Option<&str>,
    detail: &'static str,
    parse: impl FnOnce(&str) -> Option<T>,
) -> Result<Option<T>, Problem> {
    text.map(|text| parse(text).ok_or_else(|| invalid(field, detail))).transpose()
}

/// Parses a record kind from 16 hexadecimal digits.
pub(crate) fn parse_kind(text: &str) -> Option<Kind> {
    hex::FromHex::from_hex(text).ok().map(|bytes| Kind(u64::from_be_bytes(bytes)))
}
