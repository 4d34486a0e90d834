//! What doors see of the cluster, and the words that both use. Free of Raft, disks and peers, so that a door
//! is built and tested without them.
//!
//! - [`Relay`]: mailboxes, and the connections that read them.
//! - [`entities`]: rows that change together, and the code over them, for every domain but messages.
//! - [`blobs`]: what is too large for rows.
//! - [`admin`]: what operators see and ask.
//! - [`model`]: identifiers, priorities, messages.
//! - [`fakes`]: all of it in memory, for tests.

pub mod admin;
pub mod base64;
pub mod blobs;
mod client_policy;
mod cluster;
mod device_link;
pub mod entities;
mod env;
pub mod fakes;
mod features;
mod join_token;
pub mod model;
mod quota;
mod recovery_codes;
mod relay;
mod settings;
mod size;
mod subnet;
mod traces;

pub use futures_util::future::BoxFuture;

pub use features::{Feature, SUPPORTED_FEATURES};

pub use client_policy::ClientPolicy;
pub use cluster::Cluster;
pub use device_link::DeviceLink;
pub use env::{Clock, Entropy, Env};
pub use join_token::{JoinToken, ParseJoinTokenError};
pub use quota::Quota;
pub use recovery_codes::{RecoveryCode, RecoveryCodes, RecoveryProof, SetCodeError};
pub use relay::*;
pub use settings::{Acknowledgement, RegistrationPolicy, Setting, SettingError};
pub use size::{Size, SizeError};
pub use subnet::{ParseSubnetError, Subnet};
pub use traces::{AttributeValue, Span, TraceSink, TraceStage};
