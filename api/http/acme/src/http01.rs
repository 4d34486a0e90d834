//! Plain HTTP listener for HTTP-01 challenges (RFC 8555, section 8.3).
//!
//! All other requests are redirected to HTTPS.

use std::{convert::Infallible, sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_server::Io;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::time::timeout;

use crate::resolver::CertResolver;

/// Path prefix under which the CA fetches HTTP-01 challenge responses.
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// Maximum lifetime of a connection. Each connection carries one short response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum size of the request head. This is the smallest buffer that hyper allows.
const MAX_HEAD_BYTES: usize = 8 * 1024;

/// State of the plain HTTP listener.
#[derive(Debug)]
pub(crate) struct Http01Server {
    pub(crate) resolver: Arc<CertResolver>,
    /// The cluster's DNS names. Redirects never use any other host from the request.
    pub(crate) names: Vec<String>,
    /// Public HTTPS URL of the cluster, if configured. Takes precedence in redirects.
    pub(crate) public_url: Option<String>,
}

impl Http01Server {
    /// Serves one request and closes the connection.
    pub(crate) async fn serve(self: Arc<Self>, io: Box<dyn Io>) {
        let service = service_fn(move |request: Request<Incoming>| {
            let response = self.respond(&request);
            async move { Ok::<_, Infallible>(response) }
        });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(CONNECTION_TIMEOUT);
        http.keep_alive(false).max_buf_size(MAX_HEAD_BYTES);
        // Connection errors and timeouts need no handling.
        let _ = timeout(CONNECTION_TIMEOUT, http.serve_connection(TokioIo::new(io), service)).await;
    }

    fn respond<B>(&self, request: &Request<B>) -> Response<Full<Bytes>> {
        let text = |status, text: String| {
            let mut response = Response::new(Full::from(text));
            *response.status_mut() = status;
            let content_type = HeaderValue::from_static("text/plain; charset=utf-8");
            response.headers_mut().insert(header::CONTENT_TYPE, content_type);
            response
        };
        if let Some(token) = request.uri().path().strip_prefix(CHALLENGE_PATH) {
            return match self.resolver.http_response(token) {
                Some(key_authorization)
                    if matches!(*request.method(), Method::GET | Method::HEAD) =>
                {
                    text(StatusCode::OK, key_authorization)
                }
                _ => text(StatusCode::NOT_FOUND, "Unknown ACME challenge token.\n".to_owned()),
            };
        }
        let location = self.redirect_url(request);
        let mut response = text(StatusCode::PERMANENT_REDIRECT, format!("Moved to {location}\n"));
        // This conversion is not expected to fail, because every valid URI is also a valid header
        // value.
        if let Ok(location) = HeaderValue::from_str(&location) {
            response.headers_mut().insert(header::LOCATION, location);
        }
        response
    }

    /// Returns the HTTPS URL that the request is redirected to.
    fn redirect_url<B>(&self, request: &Request<B>) -> String {
        let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
        let host = host.and_then(|host| host.split(':').next()).unwrap_or_default();
        let name = self.names.iter().find(|name| name.eq_ignore_ascii_case(host));
        let base = match (&self.public_url, name.or(self.names.first())) {
            (Some(public_url), _) => public_url.trim_end_matches('/').to_owned(),
            (None, name) => format!("https://{}", name.map_or("", String::as_str)),
        };
        let path = request.uri().path_and_query().map(|path| path.as_str());
        let path = path.filter(|path| path.starts_with('/')).unwrap_or("/");
        format!("{base}{path}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::renewal_state::ChallengeResponse;

    fn http01_server(public_url: Option<&str>) -> Http01Server {
        let resolver = Arc::new(CertResolver::default());
        let challenge = ("token".to_owned(), ChallengeResponse::Http("token.print".to_owned()));
        resolver.update(None, vec![challenge]).unwrap();
        let names = ["a.org", "b.org"].map(str::to_owned).to_vec();
        Http01Server { resolver, names, public_url: public_url.map(str::to_owned) }
    }

    fn get(server: &Http01Server, host: &str, path: &str) -> (u16, String) {
        let request = Request::get(path).header("host", host).body(()).unwrap();
        let response = server.respond(&request);
        let location = response.headers().get(header::LOCATION);
        let location =
            location.map(|location| location.to_str().unwrap().to_owned()).unwrap_or_default();
        (response.status().as_u16(), location)
    }

    #[test]
    fn serves_challenges_and_redirects_other_paths_to_https() {
        let server = http01_server(None);
        let challenge_path = |token: &str| format!("{CHALLENGE_PATH}{token}");
        assert_eq!(get(&server, "a.org", &challenge_path("token")), (200, String::new()));
        assert_eq!(get(&server, "a.org", &challenge_path("other")).0, 404);
        for (host, path, location) in [
            ("b.org:80", "/x?y=1", "https://b.org/x?y=1"),
            ("B.org", "/", "https://b.org/"),
            ("evil.example", "//evil.example/", "https://a.org//evil.example/"),
            ("", "http://evil.example/x", "https://a.org/x"),
        ] {
            assert_eq!(get(&server, host, path), (308, location.to_owned()), "{host} {path}");
        }
        let with_public_url = http01_server(Some("https://a.org:8443/"));
        assert_eq!(get(&with_public_url, "b.org", "/x"), (308, "https://a.org:8443/x".to_owned()));
    }

    #[tokio::test]
    async fn connection_closes_after_one_response() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let (mut client, server) = tokio::io::duplex(4096);
        let task = tokio::spawn(Arc::new(http01_server(None)).serve(Box::new(server)));
        let request = format!("GET {CHALLENGE_PATH}token HTTP/1.1\r\nhost: a.org\r\n\r\n");
        client.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(
            response.starts_with("HTTP/1.1 200") && response.ends_with("token.print"),
            "{response}"
        );
        task.await.unwrap();
    }
}
