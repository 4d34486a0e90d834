//! Webhooks that report message changes to customers, following [Standard
//! Webhooks](https://www.standardwebhooks.com) 1.0.
//!
//! Each webhook stores a cursor into its account's change feed, so it needs no queue and loses
//! nothing. The cluster node that holds the lease delivers all webhooks.

mod dispatcher;
mod routes;
mod rows;
pub(crate) mod rules;

pub(crate) use dispatcher::WebhookDispatcher;
pub(crate) use routes::WebhookService;
pub(crate) use rules::WebhookListHandler;
