//! Waits until a node of `heliograph dev` is ready, by polling its `/readyz` HTTP endpoint.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use heliograph_egress::{Dependency, EgressClient, EgressPolicy, RequestLimits};
use http::{Request, StatusCode};
use http_body_util::Full;
use tokio::time::Instant;

/// Interval between readiness probes, short enough that users do not notice the delay.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Limits for one request to a node on this machine. Its responses are a few lines long.
const LIMITS: RequestLimits =
    RequestLimits { timeout: Duration::from_secs(2), max_body_bytes: 16 << 10 };
/// Maximum time to wait for a new cluster to generate the key of its Mosaic server. The time is
/// long because Raft leader elections are slow on a busy machine.
const MOSAIC_KEY_TIMEOUT: Duration = Duration::from_secs(20);

/// Polls the node at `address` until it is ready. If `deadline` passes first, returns the last
/// reason that the node gave for not being ready, or "no response".
pub(super) async fn wait_until_ready(address: SocketAddr, deadline: Instant) -> Result<(), String> {
    let mut reason = "no response".to_owned();
    while Instant::now() < deadline {
        match http_get(address, "/readyz").await {
            Some((StatusCode::OK, _)) => return Ok(()),
            Some((_, body)) => reason = String::from_utf8_lossy(&body).trim().into(),
            None => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(reason)
}

/// Waits for the Mosaic server's public key. Returns `None` on timeout.
pub(super) async fn wait_for_mosaic_key(address: SocketAddr) -> Option<String> {
    let poll = async {
        loop {
            match fetch_mosaic_key(address).await {
                Some(key) => return key,
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    tokio::time::timeout(MOSAIC_KEY_TIMEOUT, poll).await.ok()
}

async fn fetch_mosaic_key(address: SocketAddr) -> Option<String> {
    let response = http_get(address, "/api/v1/mosaic").await?;
    let info: serde_json::Value = serde_json::from_slice(&response.1).ok()?;
    info["server_key"].as_str().map(str::to_owned)
}

/// Returns `true` if the node at `address` serves `path`.
pub(super) async fn is_served(address: SocketAddr, path: &str) -> bool {
    http_get(address, path).await.is_some_and(|(status, _)| status == StatusCode::OK)
}

/// Sends a GET request for `path`, and returns the status and body.
async fn http_get(address: SocketAddr, path: &str) -> Option<(StatusCode, Bytes)> {
    let request = Request::get(format!("http://{address}{path}")).body(Full::default()).ok()?;
    let client = EgressClient::new(Dependency::LocalNode, EgressPolicy::allow_all());
    let response = client.send(request, LIMITS).await.ok()?;
    Some((response.status(), response.into_body()))
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    async fn spawn_server(responses: Vec<&'static str>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            for response in responses {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 1024];
                assert!(stream.read(&mut request).await.unwrap() > 0);
                assert!(request.starts_with(b"GET /readyz HTTP/1.1\r\n"));
                stream.write_all(response.as_bytes()).await.unwrap();
            }
            std::future::pending::<()>().await;
        });
        address
    }

    const NOT_READY: &str = "HTTP/1.1 503 x\r\ncontent-length: 4\r\n\r\nwhy\n";
    const READY: &str = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";

    #[tokio::test]
    async fn wait_retries_until_node_is_ready() {
        let address = spawn_server(vec![NOT_READY, "garbage\r\n\r\n", READY]).await;
        let deadline = Instant::now() + Duration::from_secs(20);
        assert_eq!(wait_until_ready(address, deadline).await, Ok(()));
    }

    #[tokio::test]
    async fn wait_returns_last_response_at_deadline() {
        let address = spawn_server(vec![NOT_READY]).await;
        let deadline = Instant::now() + Duration::from_secs(1);
        assert_eq!(wait_until_ready(address, deadline).await, Err("why".to_owned()));
    }

    #[tokio::test]
    async fn closed_port_is_reported_as_unreachable() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        drop(listener);
        let deadline = Instant::now() + Duration::from_millis(300);
        assert_eq!(wait_until_ready(address, deadline).await, Err("no response".to_owned()));
    }
}
