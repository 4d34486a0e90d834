//! Sends admin RPCs to a node or to the leader of a group.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use heliograph_cluster_api::admin::AdminError;
use heliograph_storage::GroupId;
use heliograph_transport::{Lane, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    LEADER_RETRY_BACKOFF, handler::AdminHandler, node_report::NodeObservation, report::NodeReport,
};
use crate::{
    metadata::{
        group_ids::{METADATA_GROUP, shard_of},
        topology::Topology,
    },
    replication::{membership::Membership, replicas::Replicas},
    rpc::{self, Call, Request},
};

/// Maximum time to wait for a node's report. Even a busy node responds within milliseconds, so a
/// slower node is shown as not responding.
pub(super) const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Requests a node's report of its own state.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct GetReport;

impl Request for GetReport {
    const NAME: &str = "GetReport";
    type Handler = AdminHandler;
    type Response = NodeReport;

    async fn handle(self, admin: &AdminHandler, _: Call) -> Option<NodeReport> {
        Some(admin.reporter.build_node_report().await)
    }
}

component! {
    /// Sends admin requests to any node, including this one.
    pub(crate) struct AdminClient {
        pub(super) membership: Arc<Membership>,
        replicas: Arc<Replicas>,
        handler: Arc<AdminHandler>,
    }
}

impl AdminClient {
    /// Returns the cluster's metadata. The error makes the caller try another node.
    pub(super) fn topology(&self) -> Result<Arc<Topology>, AdminError> {
        self.membership.topology().ok_or(AdminError::NotBootstrapped)
    }

    /// Sends a request to `node`, which may be this node. Returns `None` if there is no response.
    pub(super) async fn call_node<R: Request<Handler = AdminHandler>>(
        &self,
        node: NodeId,
        lane: Lane,
        request: R,
        deadline: Instant,
    ) -> Option<R::Response> {
        rpc::call(&*self.membership.network, &*self.handler, (node, lane), request, deadline)
            .await
            .ok()
    }

    /// Sends a request to the leader of `group`, retrying until a leader responds. Fails if the
    /// deadline passes. The request must be idempotent.
    pub(super) async fn call_leader<R: Request<Handler = AdminHandler> + Clone>(
        &self,
        group: GroupId,
        lane: Lane,
        request: R,
        deadline: Instant,
    ) -> Result<R::Response, AdminError> {
        loop {
            if let Some(leader) = self.leader_of(group)
                && let Some(response) =
                    self.call_node(leader, lane, request.clone(), deadline).await
            {
                return Ok(response);
            }
            if Instant::now() + LEADER_RETRY_BACKOFF >= deadline {
                return Err(AdminError::GroupWithoutLeader(group.0));
            }
            tokio::time::sleep(LEADER_RETRY_BACKOFF).await;
        }
    }

    fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        if group == METADATA_GROUP {
            return self.replicas.group(METADATA_GROUP)?.current_leadership().leader;
        }
        Some(self.membership.leaders.leader(shard_of(group)?)?.0)
    }

    /// Fetches the report of `node`. Returns `None` if the node does not respond in time.
    pub(super) async fn fetch_report(&self, node: NodeId, deadline: Instant) -> Option<NodeReport> {
        self.call_node(node, Lane::Urgent, GetReport, deadline).await
    }

    /// Fetches the reports of all members concurrently.
    pub(super) async fn observe_members(
        &self,
        topology: &Topology,
        deadline: Instant,
    ) -> BTreeMap<NodeId, NodeObservation> {
        let deadline = deadline.min(Instant::now() + REPORT_TIMEOUT);
        let calls = topology.members.iter().map(|member| async move {
            let report = self.fetch_report(member.id, deadline).await;
            let silence = self.membership.detector.lock().silent_for(member.id, Instant::now());
            (member.id, NodeObservation { report, silence })
        });
        join_all(calls).await.into_iter().collect()
    }
}
