//! What goes wrong, as clients learn it: RFC 9457 problem documents with stable codes.

use std::borrow::Cow;

use heliograph_cluster_api::{
    RelayError,
    blobs::BlobError,
    entities::{ChangeError, EntityError, TxnError},
};
use http::{HeaderName, HeaderValue, StatusCode, header};
use serde::Serialize;
use serde_json::{Map, Value};

use crate::{HttpResponse, LimitPolicy, ProblemCode, bytes_response, codes};

/// Seconds a client should wait after 503: longer than an election (2–4 s) seldom takes.
const RETRY_AFTER_SECONDS: u32 = 2;
/// Seconds a sender should wait when something is full: somebody must read first.
const RETRY_AFTER_FULL_SECONDS: u32 = 30;
/// After these the connection closes: what is left of such a request is never read as the next one.
const CONNECTION_CLOSING_CODES: [ProblemCode; 5] = [
    codes::BODY_TOO_LARGE,
    codes::REQUEST_TIMEOUT,
    codes::HEAD_TOO_LARGE,
    codes::CONNECTION_LIMIT,
    codes::INTERNAL,
];

/// One field that is not valid.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FieldError {
    /// The field, parameter or header.
    pub field: &'static str,
    /// `missing`, `wrong_type`, `invalid`, `too_long`, `out_of_range`, `too_many`, `unknown_value`.
    pub code: &'static str,
    /// What it must be.
    pub detail: Cow<'static, str>,
}

/// A problem on its way to a client.
#[derive(Debug, Clone)]
pub struct Problem {
    code: ProblemCode,
    detail: Option<Cow<'static, str>>,
    errors: Vec<FieldError>,
    extensions: Map<String, Value>,
    retry_after: Option<u32>,
    headers: Vec<(HeaderName, HeaderValue)>,
}

#[derive(Serialize)]
struct ProblemDocument<'a> {
    r#type: String,
    title: &'a str,
    status: u16,
    detail: &'a str,
    code: &'a str,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    errors: &'a [FieldError],
    #[serde(flatten)]
    extensions: &'a Map<String, Value>,
}

impl From<ProblemCode> for Problem {
    fn from(code: ProblemCode) -> Self {
        let retry_after = match code.status() {
            StatusCode::SERVICE_UNAVAILABLE => Some(RETRY_AFTER_SECONDS),
            StatusCode::TOO_MANY_REQUESTS => Some(RETRY_AFTER_FULL_SECONDS),
            _ => None,
        };
        Self {
            code,
            detail: None,
            errors: Vec::new(),
            extensions: Map::new(),
            retry_after,
            headers: Vec::new(),
        }
    }
}

impl From<RelayError> for Problem {
    fn from(error: RelayError) -> Self {
        ProblemCode::from(&error).into()
    }
}

impl From<&RelayError> for ProblemCode {
    fn from(error: &RelayError) -> Self {
        match error {
            RelayError::Unauthenticated => codes::TOKEN_INVALID,
            RelayError::Banned => codes::DEVICE_BANNED,
            RelayError::DeviceTaken => codes::DEVICE_TAKEN,
            RelayError::InvalidRecoveryCode => codes::RECOVERY_INVALID,
            RelayError::TooManyRecoveryCodes => codes::RECOVERY_FULL,
            RelayError::TooManyLinks => codes::LINKS_FULL,
            RelayError::MessageConflict => codes::MESSAGE_CONFLICT,
            RelayError::MailboxFull => codes::MAILBOX_FULL,
            RelayError::SenderQuotaExceeded => codes::SENDER_FULL,
            RelayError::NotAccepted => codes::NOT_ACCEPTED,
            RelayError::TooManyContacts => codes::CONTACTS_FULL,
            RelayError::Overloaded => codes::OVERLOADED,
            RelayError::NoSpace => codes::NO_SPACE,
            RelayError::Storage => codes::STORAGE_FAILED,
            // What is not known yet is as uncertain as a lost quorum.
            _ => codes::UNAVAILABLE,
        }
    }
}

impl From<BlobError> for Problem {
    fn from(error: BlobError) -> Self {
        match error {
            BlobError::NoSpace => codes::NO_SPACE.into(),
            BlobError::Gone => codes::NOT_FOUND.into(),
            // Whoever asks again writes it again.
            _ => codes::UNAVAILABLE.into(),
        }
    }
}

impl From<EntityError> for Problem {
    fn from(error: EntityError) -> Self {
        match error {
            EntityError::Overloaded => codes::OVERLOADED.into(),
            EntityError::Unavailable => codes::UNAVAILABLE.into(),
            // Domains keep these bounds before they are met.
            error => {
                tracing::error!(%error, "a domain asked for what cannot be done; this is a defect");
                codes::INTERNAL.into()
            }
        }
    }
}

impl<E: Into<Self>> From<ChangeError<E>> for Problem {
    fn from(error: ChangeError<E>) -> Self {
        match error {
            ChangeError::Rejected(rejection) => rejection.into(),
            ChangeError::Failed(error) => error.into(),
        }
    }
}

impl From<TxnError> for Problem {
    fn from(error: TxnError) -> Self {
        EntityError::from(error).into()
    }
}

impl From<Vec<FieldError>> for Problem {
    fn from(errors: Vec<FieldError>) -> Self {
        Self { errors, ..codes::VALIDATION_FAILED.into() }
    }
}

impl Problem {
    /// With words for this one case.
    #[must_use]
    pub fn detail(mut self, detail: impl Into<Cow<'static, str>>) -> Self {
        self.detail = Some(detail.into());
        self
    }

    /// With one more member (RFC 9457, section 3.2).
    #[must_use]
    pub fn extension(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.extensions.insert(name.to_owned(), value.into());
        self
    }

    /// With a `Retry-After`, in seconds.
    #[must_use]
    pub fn retry_after(mut self, seconds: u32) -> Self {
        self.retry_after = Some(seconds);
        self
    }

    /// With a header field.
    #[must_use]
    pub fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    /// Since nothing is left of this limit, until the time of its `Retry-After`.
    #[must_use]
    pub fn limit_exceeded(mut self, limit: LimitPolicy) -> Self {
        self.headers.extend(limit.to_headers(0, self.retry_after.unwrap_or_default()));
        self
    }

    /// Its code.
    pub fn code(&self) -> ProblemCode {
        self.code
    }

    /// The fields that are not valid.
    pub fn errors(&self) -> &[FieldError] {
        &self.errors
    }

    /// What to do about it.
    pub fn detail_text(&self) -> &str {
        self.detail.as_deref().unwrap_or(self.code.default_detail())
    }

    /// Seconds after which to try again.
    pub fn retry_after_seconds(&self) -> Option<u32> {
        self.retry_after
    }

    /// The HTTP response.
    pub fn into_response(self) -> HttpResponse {
        let status = self.code.status();
        let document = ProblemDocument {
            r#type: format!("urn:heliograph:problem:{}", self.code.as_str()),
            title: self.code.title(),
            status: status.as_u16(),
            detail: self.detail_text(),
            code: self.code.as_str(),
            errors: &self.errors,
            extensions: &self.extensions,
        };
        let body = serde_json::to_vec(&document).expect("a problem document is plain JSON");
        let mut response = bytes_response(status, "application/problem+json", body);
        let headers = response.headers_mut();
        if let Some(seconds) = self.retry_after {
            headers.insert(header::RETRY_AFTER, seconds.into());
        }
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(
                header::WWW_AUTHENTICATE,
                HeaderValue::from_static("Bearer realm=\"heliograph\""),
            );
        }
        if CONNECTION_CLOSING_CODES.contains(&self.code) {
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        for (name, value) in self.headers {
            headers.insert(name, value);
        }
        response
    }
}
