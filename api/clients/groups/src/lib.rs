//! Groups with forward secrecy and several devices per user, using MLS (RFC 9420).
//!
//! The crate `heliograph-mls` holds the protocol logic. This crate connects that logic to a relay
//! and to a directory on disk. Applications use [`GroupClient`].
//!
//! # Examples
//!
//! Create a group, send a message, and print the replies. This needs a running gateway.
//!
//! ```no_run
//! use heliograph_group::{EventKind, GroupClient, GroupOptions, Key, generate_phrase};
//! use heliograph_client::{Client, ClientConfig, DeviceKey, Nodes, RelayDevice};
//! use heliograph_cluster_api::model::{DeviceId, MessageId};
//!
//! # async fn example(bob: Key) -> Result<(), Box<dyn std::error::Error>> {
//! let nodes = Nodes::new(vec![Client::new("http://127.0.0.1:8080", &ClientConfig::default())?]);
//! let key = DeviceKey::load_or_generate("alice.key".as_ref())?;
//! let alice = RelayDevice::new(nodes, DeviceId::new("alice")?, key);
//! let groups = GroupClient::open(alice, GroupOptions::new("alice.key.groups")).await?;
//! if groups.user().await.is_none() {
//!     let phrase = generate_phrase();
//!     println!("Write down your recovery phrase: {phrase}");
//!     groups.link(&phrase).await?;
//! }
//!
//! let group = groups.create(Some("Hike"), &[bob]).await?;
//! groups.send(&group.id, MessageId::random().as_str(), b"Did you reach the hut?").await?;
//! loop {
//!     let event = groups.next_event().await?;
//!     if let EventKind::Message { origin, data } = &event.kind {
//!         println!("{:?}: {:?}", origin.author.sender, String::from_utf8_lossy(data));
//!     }
//!     groups.acknowledge(&event.group_id, &[event.seq]).await?;
//! }
//! # }
//! ```

mod client;
mod host;
mod store;

pub use client::{GroupClient, GroupOptions, is_temporary};
pub use heliograph_mls::*;
pub use host::{RelayHost, host_error};
pub use store::{DirectoryStore, INVALID_STORE, STORE_LOCKED};
