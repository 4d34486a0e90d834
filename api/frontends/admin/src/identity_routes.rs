//! Admin API endpoints for named tokens and console sessions.

use std::sync::Arc;

use axum::{Extension, extract::State, response::IntoResponse};
use heliograph_admin_wire::{
    Caller, ChangeResponse, CountOutcome, CreatedToken, TokenInfo, TokenList, TokenRequest,
};
use heliograph_server::{AuditDetails, FieldError, Json, Path, Problem, codes};
use http::header;
use serde_json::json;

use crate::{
    authorizer::CurrentSession,
    credentials::{Credential, Credentials, Key, Kind},
    error::{ChangeProblems, ClusterProblems},
};

/// Maximum length of a token's name, which leaves room for an email address.
const MAX_NAME_BYTES: usize = 64;
/// Maximum lifetime of a token that expires: 10 years.
const MAX_TTL_SECONDS: u64 = 3650 * 24 * 60 * 60;

type Store = State<Arc<Credentials>>;

/// Get the caller's name and role.
#[utoipa::path(
    get, path = "/admin/v1/whoami", operation_id = "whoami", tag = "access",
    security(("admin_token" = ["viewer"])),
    responses((status = 200, description = "The caller", body = Caller)),
)]
pub(crate) async fn whoami(Extension(caller): Extension<Caller>) -> Json<Caller> {
    Json(caller)
}

/// List the named tokens.
#[utoipa::path(
    get, path = "/admin/v1/tokens", operation_id = "listTokens", tag = "access",
    responses((status = 200, description = "The tokens", body = TokenList), ClusterProblems),
)]
pub(crate) async fn list_tokens(State(credentials): Store) -> Result<Json<TokenList>, Problem> {
    let mut tokens = credentials.list(Kind::Token).await?;
    tokens.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(Json(TokenList { tokens: tokens.into_iter().map(TokenInfo::from).collect() }))
}

/// Create a named token.
///
/// The token appears only in this response.
#[utoipa::path(
    post, path = "/admin/v1/tokens", operation_id = "createToken", tag = "access",
    request_body = TokenRequest,
    responses(
        (status = 200, description = "The new token", body = CreatedToken),
        codes::BAD_JSON, codes::VALIDATION_FAILED, ChangeProblems,
    ),
)]
pub(crate) async fn create_token(
    State(credentials): Store,
    Extension(caller): Extension<Caller>,
    creator: Option<Extension<Key>>,
    audit: AuditDetails,
    Json(TokenRequest { name, role, ttl_seconds }): Json<TokenRequest>,
) -> Result<impl IntoResponse, Problem> {
    if !is_valid_name(&name) {
        let detail = "must be 1 to 64 lowercase letters, digits or `._@-`, and start with a letter \
                      or digit";
        let error = FieldError { field: "name", code: "invalid", detail: detail.into() };
        return Err(vec![error].into());
    }
    audit.target(format_args!("token {name}"));
    if ttl_seconds.is_some_and(|ttl| !(1..=MAX_TTL_SECONDS).contains(&ttl)) {
        let detail = "must be between 1 second and 10 years".into();
        return Err(vec![FieldError { field: "ttl_seconds", code: "out_of_range", detail }].into());
    }
    let created = credentials.now();
    let expires = ttl_seconds.map(|ttl| created + ttl);
    audit.new_value(json!({ "role": role, "expires": expires }));
    let new = Credential { name, role, owner: caller.actor, created, expires };
    let token = credentials.create(Kind::Token, &new, creator.as_deref()).await?;
    Ok(([(header::CACHE_CONTROL, "no-store")], Json(CreatedToken { token, info: new.into() })))
}

/// Revoke a named token.
///
/// The token stops working on all nodes that can reach a quorum before the response is sent.
#[utoipa::path(
    delete, path = "/admin/v1/tokens/{name}", operation_id = "revokeToken", tag = "access",
    params(("name" = String, Path, description = "The token's name", example = "grafana")),
    responses(
        (status = 200, description = "The token is revoked", body = ChangeResponse),
        codes::NOT_FOUND, ChangeProblems,
    ),
)]
pub(crate) async fn revoke_token(
    State(credentials): Store,
    Path(name): Path<String>,
    audit: AuditDetails,
) -> Result<Json<ChangeResponse>, Problem> {
    let not_found = || {
        Problem::from(codes::NOT_FOUND).detail(
            "No token has this name. Run `heliograph cluster tokens list` to see the names.",
        )
    };
    // Record the name only if it exists, because the caller may have sent a secret by mistake.
    audit.target("token");
    let tokens = credentials.list(Kind::Token).await?;
    let old = tokens.into_iter().find(|token| token.name == name).ok_or_else(not_found)?;
    audit.target(format_args!("token {name}"));
    audit.change(json!({ "role": old.role, "expires": old.expires }), ());
    credentials.delete(Kind::Token, |_, token| token.name == name).await?;
    Ok(Json(ChangeResponse::DONE))
}

/// Revoke all named tokens.
///
/// All tokens end in one step, so a stolen token cannot create another one in between.
#[utoipa::path(
    delete, path = "/admin/v1/tokens", operation_id = "revokeAllTokens", tag = "access",
    responses(
        (status = 200, description = "The number of revoked tokens", body = CountOutcome),
        ChangeProblems,
    ),
)]
pub(crate) async fn revoke_all_tokens(
    State(credentials): Store,
    audit: AuditDetails,
) -> Result<Json<CountOutcome>, Problem> {
    audit.target("all tokens");
    Ok(Json(CountOutcome::done(credentials.delete(Kind::Token, |_, _| true).await?)))
}

/// Record a sign-in to the console with a token.
///
/// The request only adds a record to the audit log. It starts no session, so later requests still
/// need the token.
#[utoipa::path(
    post, path = "/admin/v1/session", operation_id = "signIn", tag = "access",
    security(("admin_token" = ["viewer"])),
    responses((status = 200, description = "The caller", body = Caller)),
)]
pub(crate) async fn sign_in(Extension(caller): Extension<Caller>) -> Json<Caller> {
    Json(caller)
}

/// Sign out of the console.
///
/// Ends the session of the request's cookie.
#[utoipa::path(
    delete, path = "/admin/v1/session", operation_id = "signOut", tag = "access",
    security(("admin_token" = ["viewer"])),
    responses((status = 200, description = "The session has ended", body = ChangeResponse), ChangeProblems),
)]
pub(crate) async fn sign_out(
    State(credentials): Store,
    session: Option<Extension<CurrentSession>>,
) -> Result<impl IntoResponse, Problem> {
    let Some(Extension(session)) = session else {
        let detail = "The request has a token instead of a session, so there is nothing to end.";
        return Err(Problem::from(codes::CONFLICT).detail(detail));
    };
    credentials.delete(Kind::Session, |key, _| *key == session.key).await?;
    Ok(([(header::SET_COOKIE, session.cookie.clear())], Json(ChangeResponse::DONE)))
}

/// End all console sessions.
///
/// Every user must sign in again, and gets the role that the identity provider then reports.
#[utoipa::path(
    delete, path = "/admin/v1/sessions", operation_id = "endSessions", tag = "access",
    responses(
        (status = 200, description = "The number of ended sessions", body = CountOutcome),
        ChangeProblems,
    ),
)]
pub(crate) async fn end_sessions(State(credentials): Store) -> Result<Json<CountOutcome>, Problem> {
    Ok(Json(CountOutcome::done(credentials.delete(Kind::Session, |_, _| true).await?)))
}

fn is_valid_name(name: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    name.len() <= MAX_NAME_BYTES
        && name.starts_with(is_alphanumeric)
        && name.chars().all(|c| is_alphanumeric(c) || "._@-".contains(c))
}
