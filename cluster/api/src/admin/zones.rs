//! The status of zones and of the network between them.

use serde::{Deserialize, Serialize};
use strum::Display;
use utoipa::ToSchema;

use super::NodeNumber;

/// The status of a zone, which is a set of nodes that can fail together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ZoneStatus {
    /// The zone's name.
    pub name: String,
    /// The zone's nodes. A node that is joining or leaving is listed only if it holds replicas.
    #[schema(value_type = Vec<u16>)]
    pub nodes: Vec<NodeNumber>,
    /// The zone's nodes that responded to the status request.
    #[schema(value_type = Vec<u16>)]
    pub live: Vec<NodeNumber>,
    /// Whether no node of the zone responded, and no responding node is connected to the zone.
    pub unreachable: bool,
    /// The number of Raft groups whose leader is in the zone.
    #[serde(rename = "leads")]
    pub leader_count: u32,
    /// The zone's position in `leader-zones`, starting at 1. `None` if the zone is not listed.
    pub leader_preference: Option<usize>,
    /// Whether every Raft group would keep a quorum if the zone were lost now.
    pub survives_loss: Survival,
    /// The number of Raft groups that are not certain to keep a quorum if the zone were lost now.
    pub groups_at_risk: usize,
}

/// Whether the cluster would survive the loss of a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Survival {
    /// In every Raft group, a majority of the voters is healthy, connected and in other zones.
    Yes,
    /// At least one Raft group would have no quorum.
    No,
    /// The result depends on nodes that have no zone, or on nodes that may be running although the
    /// reporting node cannot reach them.
    Unknown,
}

/// The network between two zones, in both directions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ZoneLink {
    /// The zone whose name sorts first.
    pub from: String,
    /// The other zone.
    pub to: String,
    /// Whether the zones reach each other.
    pub state: LinkState,
    /// The median round-trip time between the zones' nodes, in microseconds. `None` unless the
    /// zones are connected.
    pub round_trip_us: Option<u64>,
}

/// The state of the network between two zones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum LinkState {
    /// At least one pair of nodes is connected.
    Connected,
    /// One of the zones receives nothing from the other.
    Unreachable,
    /// No node of either zone has reported a measurement.
    Unknown,
}
