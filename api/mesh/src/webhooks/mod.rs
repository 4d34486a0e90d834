//! Programs of customers are told what becomes of messages: [Standard Webhooks] 1.0.
//!
//! A webhook follows the changes of its account, as the page does, and remembers up to which it was told: nothing is
//! queued for it, and nothing is lost. One node tells all of them ([`dispatcher`]), whichever has the turn.
//!
//! [Standard Webhooks]: https://www.standardwebhooks.com

mod dispatcher;
mod routes;
mod rows;
pub(crate) mod rules;

pub(crate) use rules::WebhookListHandler;
