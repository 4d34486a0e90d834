//! The leader side of the relay: serves requests for the shards that this node leads.
//!
//! `request_dispatch` assembles the parts and dispatches each request to the handler of its family:
//! `auth`, `calls`, `contacts`, `device_admin`, `entities`, `rest_reads`, `sender_queries` or
//! `subscriptions`. The handlers build on these parts:
//!
//! - `led_shards` checks leadership and proposes commands.
//! - `granted_leases` records each node's subscriptions and cached API keys, and `lease_grantor`
//!   creates and ends those leases.
//! - `mailboxes` runs the mailbox actors.
//! - `notifier` and `key_invalidation` send notices and key revocations to other nodes.
//! - `sender_quotas` and `recipient_check` decide which quotas apply to a new message.
//! - `held_calls` keeps call offers until their recipients wake up.
//! - `push_triggers` finds the devices that need a push notification.

mod auth;
pub(crate) mod calls;
mod contacts;
pub(super) mod device_admin;
mod disk_admission;
pub(crate) mod dispatch_signal;
mod entities;
pub(crate) mod granted_leases;
mod held_calls;
mod key_invalidation;
mod lease_grantor;
pub(crate) mod led_shards;
mod mailboxes;
mod network_allowance;
pub(crate) mod notifier;
pub(crate) mod push_triggers;
mod quota_sync;
mod recipient_check;
pub(crate) mod request_dispatch;
mod rest_reads;
mod sender_queries;
pub(crate) mod sender_quotas;
mod sender_usage;
mod subscriptions;
mod transient_usage;
