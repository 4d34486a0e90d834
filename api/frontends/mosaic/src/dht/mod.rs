//! Publishes and looks up users' server lists and servers' URLs in the BitTorrent DHT (BEP 44).
//!
//! - `publish`: publishes the cluster's URLs and its users' server lists. One node republishes each
//!   entry every hour.
//! - `rows`: stores the published entries and their schedule.
//! - `lookup`: queries the DHT for clients that cannot reach it themselves.
//! - `client`: joins the DHT, gets and puts entries, and caches lookups.

pub(crate) mod client;
pub(crate) mod lookup;
pub(crate) mod publish;
mod rows;

pub(crate) use self::rows::{DHT_PUBLICATIONS, prune_publications};
