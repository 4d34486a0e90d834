//! Extractors that reject requests with problem documents.

use axum::{
    extract::{FromRequest, FromRequestParts, OptionalFromRequest, OriginalUri, Request},
    response::{IntoResponse, Response},
};
use heliograph_cluster_api::entities::{Entities, IdempotencyKey};
use http::{StatusCode, request::Parts};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    FieldError, JSON_CONTENT_TYPE, Problem, bytes_response, codes,
    http::{json_numbers::normalize_integers, request_body::RequestBody},
    limits::cpu,
};

/// Maximum length of an idempotency key. A UUID takes 36 bytes.
const MAX_IDEMPOTENCY_KEY_BYTES: usize = 255;
/// Maximum length of a parser's message in a problem. The message can quote the whole input.
const MAX_MESSAGE_CHARS: usize = 200;

/// A JSON request body or response.
///
/// Unlike axum's extractor, it ignores `Content-Type`, accepts numbers such as `7.0` as integers,
/// and applies the listener's limits on size, time and memory. `Option<Json<T>>` is `None` if the
/// request has no body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Json<T>(pub T);

impl<T: DeserializeOwned> Json<T> {
    /// Parses a request body that was already read.
    ///
    /// # Errors
    /// Returns a 400 `bad_json` problem if the body is not a valid `T`.
    fn from_bytes(body: &[u8]) -> Result<Self, Problem> {
        let parsed = serde_json::from_slice(body).and_then(|mut value| {
            normalize_integers(&mut value);
            serde_json::from_value(value)
        });
        parsed.map(Self).map_err(|error| {
            let error = error.to_string();
            let detail = format!("The request body is not valid: {error:.MAX_MESSAGE_CHARS$}.");
            Problem::from(codes::BAD_JSON).detail(detail)
        })
    }
}

impl<T: DeserializeOwned + Send + 'static, S: Sync> FromRequest<S> for Json<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self, Problem> {
        RequestBody::from(request).json().await.map(Self)
    }
}

impl<T: DeserializeOwned + Send + 'static, S: Sync> OptionalFromRequest<S> for Json<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Option<Self>, Problem> {
        match RequestBody::from(request) {
            body if body.is_empty() => Ok(None),
            body => Ok(Some(Self(body.json().await?))),
        }
    }
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        let body = serde_json::to_vec(&self.0).expect("response types serialize to JSON");
        bytes_response(StatusCode::OK, JSON_CONTENT_TYPE, body)
    }
}

impl RequestBody {
    /// Reads the body and parses it in the same way as [`Json`].
    ///
    /// # Errors
    /// Returns a 400 problem if the body is not a valid `T`, and otherwise fails like
    /// [`RequestBody::bytes_or_empty`].
    pub async fn json<T: DeserializeOwned + Send + 'static>(self) -> Result<T, Problem> {
        let max_bytes = self.max_bytes();
        Ok(cpu::parse(self.bytes_or_empty(max_bytes).await?, Json::from_bytes).await?.0)
    }
}

/// Extractor for percent-decoded path parameters. A value that is not a valid `T` names no
/// resource, so the rejection is 404.
#[derive(Clone, Copy, Debug)]
pub struct Path<T>(pub T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for Path<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let path =
            <axum::extract::Path<T> as FromRequestParts<S>>::from_request_parts(parts, state);
        match path.await {
            Ok(path) => Ok(Self(path.0)),
            Err(rejection) if rejection.status().is_server_error() => {
                tracing::error!(%rejection, "wrong path extractor for route, this is a bug");
                Err(codes::INTERNAL.into())
            }
            Err(_) => Err(codes::NOT_FOUND.into()),
        }
    }
}

/// Extractor for query parameters. The rejection is 400 `validation_failed`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Query<T>(pub T);

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let query = axum::extract::Query::try_from_uri(&parts.uri).map_err(|rejection| {
            let detail = format!("{:.MAX_MESSAGE_CHARS$}", rejection.body_text()).into();
            vec![FieldError { field: "query", code: "invalid", detail }]
        })?;
        Ok(Self(query.0))
    }
}

/// The optional `Idempotency-Key` header (draft-ietf-httpapi-idempotency-key-header).
#[derive(Clone, Debug, utoipa::IntoParams)]
#[into_params(names("Idempotency-Key"), parameter_in = Header)]
pub struct IdempotencyHeader(
    /// A unique value, such as a UUID. A retry with the same value is not applied twice.
    #[param(min_length = 1, max_length = 255, pattern = "^[!-~]+$", nullable = false)]
    Option<String>,
);

impl IdempotencyHeader {
    /// Derives an idempotency key from `principal` and the request's method, path and header.
    ///
    /// A retry on any node gets the same key and is not applied twice. Without the header, returns
    /// a new unique key.
    ///
    /// # Errors
    /// Returns a 503 problem if the cluster is not available yet.
    pub fn key(&self, principal: &str, entities: &Entities) -> Result<IdempotencyKey, Problem> {
        match &self.0 {
            Some(name) => Ok(entities.derive_idempotency_key(principal, name)?),
            None => Ok(entities.new_idempotency_key()),
        }
    }
}

impl<S: Sync> FromRequestParts<S> for IdempotencyHeader {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let Some(key) = parts.headers.get("idempotency-key") else { return Ok(Self(None)) };
        let key =
            key.to_str().ok().filter(|key| (1..=MAX_IDEMPOTENCY_KEY_BYTES).contains(&key.len()));
        let invalid = || {
            let detail =
                format!("must be 1 to {MAX_IDEMPOTENCY_KEY_BYTES} printable characters").into();
            vec![FieldError { field: "Idempotency-Key", code: "invalid", detail }]
        };
        // Include the method and path, so that a key reused on another endpoint does not return the
        // wrong result.
        let uri = parts.extensions.get::<OriginalUri>().map_or(&parts.uri, |uri| &uri.0);
        Ok(Self(Some(format!("{} {} {}", parts.method, uri.path(), key.ok_or_else(invalid)?))))
    }
}
