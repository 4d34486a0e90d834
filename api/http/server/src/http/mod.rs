//! HTTP on top of axum: route registration, extractors, OpenAPI documents and WebSocket upgrades.

pub(crate) mod audit;
pub(crate) mod bearer;
pub(crate) mod client;
pub(crate) mod date;
pub(crate) mod dispatcher;
pub(crate) mod extract;
pub(crate) mod html;
pub(crate) mod json_numbers;
pub(crate) mod openapi;
pub(crate) mod operation;
pub(crate) mod request_body;
pub(crate) mod routes;
pub(crate) mod standard_headers;
pub(crate) mod upgrade;
