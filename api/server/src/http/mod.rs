//! HTTP routing, request and response types, problem documents and WebSocket upgrades.

pub(crate) mod bearer;
pub(crate) mod date;
pub(crate) mod forwarded;
pub(crate) mod handler;
pub(crate) mod html;
pub(crate) mod json_numbers;
pub(crate) mod openapi;
pub(crate) mod problem;
pub(crate) mod problem_code;
mod request_body;
pub(crate) mod request_context;
pub(crate) mod response_body;
pub(crate) mod router;
pub(crate) mod routes;
pub(crate) mod scheme;
pub(crate) mod upgrade;
