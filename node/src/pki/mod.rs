//! Certificate authorities and certificates of a cluster.
//!
//! A cluster has two CAs, so that a client listener's certificate can never authenticate a node.
//! The *cluster CA* signs node certificates for mutual TLS between peers. The *client CA* signs
//! server certificates for clusters without a public DNS name.

pub(crate) mod ca;
pub(crate) mod certificate;
pub(crate) mod cluster_file;
mod node_spec;

pub(crate) use self::node_spec::NodeSpec;
