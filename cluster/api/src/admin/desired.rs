//! The desired state of a cluster, which operators declare with `heliograph cluster apply`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::NodeNumber;
use crate::Setting;

/// The nodes, replica count, zones and settings that a cluster should have. An absent field is left
/// as it is.
// The metadata group stores this type positionally, so append new fields at the end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DesiredState {
    /// The number of replicas of each shard: 1, 3 or 5.
    pub replicas: Option<u8>,
    /// The ids of all nodes. The cluster removes members that are not listed.
    pub nodes: Option<BTreeSet<NodeNumber>>,
    /// The zones of nodes, by node id. A node that is not listed keeps its zone.
    pub zones: Option<BTreeMap<NodeNumber, String>>,
    /// Cluster settings. A setting that is not listed keeps its value.
    pub settings: Option<Vec<Setting>>,
}
