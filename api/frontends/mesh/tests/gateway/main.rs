//! Tests of the Meshtastic frontend over HTTP and MQTT, on an in-memory cluster.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod airtime;
mod audience;
mod authentication;
mod billing;
mod bridge;
mod channels;
mod cut_off;
mod delivery;
mod diagnosis;
mod dropped_packets;
mod faulty_radios;
mod field_reports;
mod firmware_settings;
mod firmware_upgrade;
mod groups;
mod idempotency;
mod identity;
mod intake;
mod integrations;
mod json_bridge;
mod links;
mod messaging;
mod mosquitto;
mod mqtt_socket;
mod notices;
mod paging;
mod posts;
mod restore;
mod scripted_gateway;
mod secrets;
mod shared_login;
mod storage;
mod support;
mod suspension;
mod text_calls;
mod weather;
mod websocket;
