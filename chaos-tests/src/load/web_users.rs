//! Simulates thousands of web users with locally issued JWTs, so that none has to sign in.

use std::io::Write as _;

use anyhow::{Result, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use hyper::StatusCode;
use ring::hmac;
use tempfile::NamedTempFile;
use tokio::time::{Instant, sleep};

use super::traffic::{POLL_INTERVAL, REQUEST_TIMEOUT};
use crate::{
    clock::unix_seconds, cluster::ClusterOptions, load::target::ClusterSpec, wire::RestClient,
};

/// The lifetime of a token in seconds, which exceeds the length of any run.
const TOKEN_TTL_SECONDS: u64 = 24 * 60 * 60;

/// Issues JWTs for simulated web users.
pub(crate) struct JwtIssuer {
    secret_file: NamedTempFile,
    key: hmac::Key,
    expires_at: u64,
}

impl JwtIssuer {
    pub(crate) fn new() -> Result<Self> {
        let text = BASE64.encode(rand::random::<[u8; 32]>());
        let mut secret_file = NamedTempFile::new()?;
        secret_file.write_all(text.as_bytes())?;
        let key = hmac::Key::new(hmac::HMAC_SHA256, text.as_bytes());
        Ok(Self { secret_file, key, expires_at: unix_seconds() + TOKEN_TTL_SECONDS })
    }

    /// Returns the options for a cluster that trusts this issuer.
    pub(crate) fn cluster_options(&self, spec: &ClusterSpec) -> ClusterOptions {
        let path = self.secret_file.path();
        let issuers = format!("[{{issuer=\"load\",audience=\"load\",secret-file={path:?}}}]");
        let mut options = spec.to_options("entities");
        options.settings.push(("HELIOGRAPH_MESH__ISSUERS".to_owned(), issuers));
        options
    }

    /// Returns a signed JWT (RFC 7519) for a user.
    pub(crate) fn token(&self, user: u64) -> String {
        let claims =
            format!(r#"{{"iss":"load","aud":"load","sub":"{user}","exp":{}}}"#, self.expires_at);
        let signing_input =
            [r#"{"alg":"HS256","typ":"JWT"}"#, &claims].map(|part| BASE64.encode(part)).join(".");
        let signature = hmac::sign(&self.key, signing_input.as_bytes());
        format!("{signing_input}.{}", BASE64.encode(signature))
    }
}

/// Allocates a Meshtastic packet id for a web user, which causes exactly one write to the user's
/// account. Retries while the cluster is unavailable.
pub(crate) async fn allocate_packet_id(rest: &mut RestClient, token: &str) -> Result<()> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    rest.set_api_key(token);
    loop {
        let body = r#"{"count":1}"#.to_owned();
        let response = rest.post_raw("/api/v1/mesh/packet-ids", body, REQUEST_TIMEOUT).await?;
        if response.status == StatusCode::OK {
            return Ok(());
        }
        let reply = response.parse()?;
        // Requests can fail with 503 while leadership settles after startup.
        let is_transient = reply.status == StatusCode::SERVICE_UNAVAILABLE;
        ensure!(is_transient && Instant::now() < deadline, "{} {}", reply.status, reply.body);
        sleep(POLL_INTERVAL).await;
    }
}
