//! Serves the node's Prometheus metrics to callers with a token.

use std::sync::Arc;

use axum::{extract::State, response::IntoResponse as _};
use heliograph_server::HttpResponse;
use http::header;

/// Returns the node's metrics in the text format of Prometheus.
pub type RenderMetrics = Arc<dyn Fn() -> String + Send + Sync>;

/// Get the Prometheus metrics of the node that receives the request.
#[utoipa::path(
    get, path = "/metrics", operation_id = "getMetrics", tag = "cluster",
    security(("admin_token" = ["viewer"])),
    responses((status = 200, description = "The metrics", body = String, content_type = "text/plain")),
)]
pub(crate) async fn read(State(render): State<RenderMetrics>) -> HttpResponse {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], render()).into_response()
}
