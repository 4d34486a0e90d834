//! Phones that wait for an operator: each has an id that belongs to another key, such as a phone that was reset. It
//! shows a short code, and `heliograph devices release CODE` lets it in.

mod entity;
mod routes;

pub(crate) use entity::{TakeoverListHandler, list_entity};
