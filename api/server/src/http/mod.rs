//! HTTP routing, requests, the OpenAPI document and WebSocket upgrades.

pub(crate) mod bearer;
pub(crate) mod date;
pub(crate) mod handler;
pub(crate) mod html;
pub(crate) mod json_numbers;
pub(crate) mod openapi;
mod request_body;
pub(crate) mod request_context;
pub(crate) mod router;
pub(crate) mod routes;
pub(crate) mod upgrade;
