//! Reads the cluster status from the admin API of a node.

use std::{collections::BTreeSet, fmt, net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use hyper::StatusCode;
use serde_json::Value;

use super::{LocalCluster, layout::ClusterLayout};
use crate::{clock::unix_seconds, history::NodeRoles, text, wire::RestClient};

/// The timeout of a status request. The node itself waits up to 2 s for its peers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The allowed difference in seconds between a node's observed clock offset and the injected
/// offset. Some difference is normal, because the node reloads the offset only once a second, and
/// because responses take time.
const CLOCK_TOLERANCE_SECS: i64 = 5;

/// The parts of the cluster status that the tests use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatusSummary {
    /// The node that reported the status.
    pub reported_by: u16,
    /// The number of groups that each node leads and the number of replicas that it hosts.
    pub nodes: Vec<NodeRoles>,
    /// The active leaders, as `(group, node, term)`.
    pub leaders: Vec<(u32, u16, u64)>,
    /// The cluster's health: `healthy`, `degraded` or `unavailable`.
    pub health: String,
    /// The number of replica moves that are in progress or queued.
    pub pending_moves: u32,
    /// The distinct sets of voters among all groups.
    pub voters: Vec<Vec<u16>>,
    /// The number of shards.
    pub shards: u64,
    /// Whether a shard split is in progress.
    pub is_splitting: bool,
    /// Whether a node supports features that the cluster has not enabled.
    pub is_upgrading: bool,
}

impl fmt::Display for StatusSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { reported_by, health, shards, pending_moves, .. } = self;
        let nodes = self.nodes.iter().map(|NodeRoles { node, leader_count, replica_count }| {
            format!("node {node} leads {leader_count} of {replica_count} groups")
        });
        let voters = self.voters.iter().map(|voters| format!("({})", text::list(voters)));
        write!(
            f,
            "node {reported_by} reports {health} with {shards} shards{}, {pending_moves} pending \
             moves and the voters {}; {}",
            if self.is_splitting { ", a split in progress" } else { "" },
            text::list(voters),
            text::list(nodes)
        )
    }
}

/// Returns a client for the admin API at `admin`, authenticated with the admin token.
pub(crate) fn admin_client(admin: SocketAddr) -> RestClient {
    RestClient::new(admin, Some(ClusterLayout::admin_token()))
}

impl StatusSummary {
    /// Fetches the status from the admin API at `admin`.
    ///
    /// # Errors
    /// Returns an error if the request fails or the response is malformed.
    pub async fn fetch(admin: SocketAddr) -> Result<Self> {
        let response = admin_client(admin).get("/admin/v1/status", REQUEST_TIMEOUT).await?;
        ensure!(response.status == StatusCode::OK, "{} {}", response.status, response.body);
        Self::from_json(&response.body).context("cannot parse the cluster status")
    }

    fn from_json(status: &Value) -> Option<Self> {
        let number = |value: &Value| value.as_u64().and_then(|number| u16::try_from(number).ok());
        let count = |value: &Value| value.as_u64().and_then(|count| u32::try_from(count).ok());
        let nodes = status["nodes"].as_array()?.iter().map(|node| {
            let (leader_count, replica_count) = (count(&node["leads"])?, count(&node["holds"])?);
            Some(NodeRoles { node: number(&node["id"])?, leader_count, replica_count })
        });
        let leaders = status["groups"].as_array()?.iter().filter_map(|group| {
            let id = u32::try_from(group["id"].as_u64()?).ok()?;
            Some((id, number(&group["leader"])?, group["acting_term"].as_u64()?))
        });
        // The number of queued replica moves is unknown while the cluster's metadata group has no
        // leader. Assume that one move is pending in that case.
        let queued = count(&status["progress"]["to_do"]).unwrap_or(1);
        let in_progress = u32::try_from(status["moves"].as_array()?.len()).ok()?;
        let mut nodes: Vec<NodeRoles> = nodes.collect::<Option<_>>()?;
        nodes.sort_by_key(|roles| roles.node);
        let voters = status["groups"].as_array()?.iter().filter_map(|group| {
            let replicas = group["held"].as_array()?.iter();
            replicas.map(|replica| number(&replica["node"])).collect::<Option<BTreeSet<u16>>>()
        });
        let voters: BTreeSet<_> = voters.collect();
        Some(Self {
            voters: voters.into_iter().map(Vec::from_iter).collect(),
            shards: status["groups"].as_array()?.len().checked_sub(1)? as u64,
            is_splitting: status["split"].is_object(),
            is_upgrading: status["upgrade"].is_object(),
            pending_moves: in_progress + queued,
            reported_by: number(&status["answered_by"])?,
            nodes,
            leaders: leaders.collect(),
            health: status["health"].as_str()?.to_owned(),
        })
    }

    /// Returns the number of replicas on node `id`, or `None` if it is not a member.
    pub fn replica_count(&self, id: u16) -> Option<u32> {
        self.nodes.iter().find(|roles| roles.node == id).map(|roles| roles.replica_count)
    }

    /// Returns `true` if the cluster is healthy, has exactly these members and has no pending
    /// replica moves.
    pub fn is_converged(&self, members: &[u16]) -> bool {
        let ids: Vec<u16> = self.nodes.iter().map(|roles| roles.node).collect();
        self.health == "healthy" && self.pending_moves == 0 && !self.is_splitting && ids == members
    }

    /// Returns the leader of the metadata group, if there is one.
    pub fn metadata_leader(&self) -> Option<u16> {
        self.leaders.iter().find(|(group, ..)| *group == 0).map(|(_, node, _)| *node)
    }

    /// Returns the groups that the reporting node leads, as `(group, term)` pairs.
    pub fn led_groups(&self) -> Vec<(u32, u64)> {
        let led = self.leaders.iter().filter(|(_, node, _)| *node == self.reported_by);
        led.map(|(group, _, term)| (*group, *term)).collect()
    }
}

impl LocalCluster {
    /// Returns `true` if the wall clock of node `id` is offset by about `seconds`, according to its
    /// `Date` header.
    ///
    /// # Errors
    /// Returns an error if the node is unknown or its response has no `Date` header.
    pub async fn has_clock_offset(&self, id: u16, seconds: i64) -> Result<bool> {
        let mut client = self.endpoint(self.node(id)?).rest_client(None);
        let Ok(response) = client.get("/livez", REQUEST_TIMEOUT).await else { return Ok(false) };
        let date = response.date.context("the response has no Date header")?;
        let offset = i64::try_from(date)? - i64::try_from(unix_seconds())?;
        Ok((offset - seconds).abs() <= CLOCK_TOLERANCE_SECS)
    }

    /// Returns the status from the first running node that responds.
    ///
    /// # Errors
    /// Returns an error if no node responds.
    pub async fn status(&mut self) -> Result<StatusSummary> {
        let mut last_error = None;
        for id in self.ids() {
            if !self.is_running(id) {
                continue;
            }
            let admin = self.node(id)?.admin.context("the node has no admin address")?;
            match StatusSummary::fetch(admin).await {
                Ok(status) => return Ok(status),
                Err(error) => last_error = Some(error),
            }
        }
        Err(last_error.context("no node is running")?)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn summary_is_parsed_from_status_json() {
        let mut status = json!({"answered_by": 2, "health": "healthy", "moves": [],
            "progress": {"under_way": 0, "done": 0, "to_do": 0},
            "nodes": [{"id": 1, "leads": 0, "holds": 17}, {"id": 2, "leads": 2, "holds": 17}],
            "groups": [{"id": 0, "leader": 2, "acting_term": 3}, {"id": 1, "leader": null},
                {"id": 2, "leader": 1, "acting_term": 4, "held": [{"node": 2}, {"node": 1}]}]});
        let summary = StatusSummary::from_json(&status).unwrap();
        assert_eq!(summary.nodes[1], NodeRoles { node: 2, leader_count: 2, replica_count: 17 });
        assert_eq!((summary.metadata_leader(), summary.led_groups()), (Some(2), vec![(0, 3)]));
        assert_eq!(summary.voters, [[1, 2]]);
        assert_eq!(summary.leaders, [(0, 2, 3), (2, 1, 4)]);
        assert_eq!((summary.replica_count(1), summary.replica_count(3)), (Some(17), None));
        assert!(summary.is_converged(&[1, 2]) && !summary.is_converged(&[1, 2, 3]));
        status["moves"] = json!([{"group": 3, "adding": [], "removing": []}]);
        assert!(!StatusSummary::from_json(&status).unwrap().is_converged(&[1, 2]));
        status["moves"] = json!([]);
        status["progress"] = Value::Null;
        assert!(
            !StatusSummary::from_json(&status).unwrap().is_converged(&[1, 2]),
            "the cluster should not count as converged while rebalancing progress is unknown"
        );
        assert_eq!(StatusSummary::from_json(&json!({"answered_by": 2})), None);
    }
}
