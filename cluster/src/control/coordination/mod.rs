//! The protocols by which nodes join the cluster and keep every group led.
//!
//! - `bootstrap`: bootstraps a new cluster, or joins an existing one.
//! - `seed_client`, `cluster_init`: find or create a cluster through seed addresses.
//! - `restore_start`: decides whether a restored node starts a new cluster.
//! - `announcer`: keeps a node that has lost its disk from creating a second cluster.
//! - `metadata_client`: sends requests to the leader of the metadata group.
//! - `heartbeat`: exchanges heartbeats and runs the failure detector.
//! - `election`, `drain`: replace a failed leader, and hand leaderships to other nodes.
//! - `election_delays`: derives the delays of elections from the round-trip time.
//! - `disk_fail_safe`, `disk_watchdog`: give up leaderships when the disk fails, fills up or
//!   stalls.

pub(crate) mod announcer;
pub(crate) mod bootstrap;
pub(crate) mod cluster_init;
pub(crate) mod disk_fail_safe;
pub(crate) mod disk_watchdog;
pub(crate) mod drain;
pub(crate) mod election;
mod election_delays;
pub(crate) mod heartbeat;
pub(crate) mod metadata_client;
mod restore_start;
pub(crate) mod seed_client;
pub(crate) mod shared_config;
