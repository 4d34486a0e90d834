//! The route with which the demo of `heliograph dev` kills a node.
//!
//! The route needs no token, so it accepts only pages that this machine serves to itself. A browser
//! sets the `Origin` header of every POST request, and a website cannot change that header.

use std::{net::IpAddr, sync::Arc, time::Duration};

use axum::extract::State;
use heliograph_cluster_api::RegistrationPolicy;
use heliograph_server::{ClientContext, FrontendContext, Problem, codes};
use http::{HeaderMap, StatusCode, Uri, header};

/// Time between the request and the kill, in which the response reaches the page.
const KILL_DELAY: Duration = Duration::from_millis(100);

/// The development cluster that the demo shows.
#[derive(Clone, Debug)]
pub struct DemoConfig {
    /// The URLs of all nodes in the order of their ids, whether or not the nodes are running.
    pub nodes: Vec<String>,
    /// The function that kills this node.
    pub kill_node: fn(),
}

/// The demo on a node of `heliograph dev`.
pub(crate) struct Demo {
    pub(crate) context: FrontendContext,
    pub(crate) kill_node: fn(),
}

impl Demo {
    /// Returns `true` if the demo's users can register. The policy can change at run time.
    pub(crate) fn is_available(&self) -> bool {
        self.context.cluster.relay.settings().registration == RegistrationPolicy::Open
    }
}

/// Responds with 202, and then kills this node.
pub(crate) async fn kill(
    State(demo): State<Arc<Demo>>,
    client: ClientContext,
    headers: HeaderMap,
) -> Result<StatusCode, Problem> {
    if !demo.is_available() {
        return Err(codes::NOT_FOUND.into());
    }
    let origin = headers.get(header::ORIGIN).and_then(|origin| origin.to_str().ok());
    if !client.is_loopback() || !origin.is_some_and(is_loopback_origin) {
        let detail = "Only a page that is opened on localhost may kill a node.";
        return Err(Problem::from(codes::ACCESS_DENIED).detail(detail));
    }
    let kill_node = demo.kill_node;
    demo.context.tasks.spawn("demo-kill", async move {
        tokio::time::sleep(KILL_DELAY).await;
        kill_node();
    });
    Ok(StatusCode::ACCEPTED)
}

fn is_loopback_origin(origin: &str) -> bool {
    let Ok(origin) = origin.parse::<Uri>() else { return false };
    let host = origin.host().unwrap_or_default().trim_matches(['[', ']']);
    origin.scheme_str() == Some("http")
        && (host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_hosts_are_loopback_origins() {
        for origin in ["http://localhost:8081", "http://127.0.0.1", "http://[::1]:8080"] {
            assert!(is_loopback_origin(origin), "{origin}");
        }
        for origin in [
            "",
            "null",
            "localhost",
            "http://example.org",
            "http://localhost.example.org",
            "http://127.0.0.1.example.org:8080",
            "http://localhost@example.org",
            "http://192.168.1.2:8080",
            "http://0.0.0.0:8080",
            "app://localhost",
        ] {
            assert!(!is_loopback_origin(origin), "{origin}");
        }
    }
}
