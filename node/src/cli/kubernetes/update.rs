//! Decides which pod a rolling update may restart. This module performs no I/O.
//!
//! The rolling update of a StatefulSet does not wait for pods with a lower ordinal, and knows
//! nothing about Raft groups. The chart therefore uses the strategy `OnDelete`, and the Job deletes
//! the outdated pods.

use std::collections::BTreeSet;

use heliograph_cluster_api::admin::{
    ClusterStatus, NodeNumber, NodeState, RaftGroupStatus, format_nodes,
};
use serde_json::Value;

use crate::cli::cluster::wait_condition::{always_needs_node, has_majority_without};

/// The pod of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pod {
    pub(super) node: NodeNumber,
    pub(super) uid: Value,
    pub(super) is_ready: bool,
    pub(super) is_terminating: bool,
    /// Whether the pod was created from an earlier pod template.
    pub(super) is_outdated: bool,
}

impl Pod {
    /// Returns `None` if the pod does not belong to a StatefulSet. `template_hash` identifies the
    /// current pod template.
    pub(super) fn parse(object: &Value, template_hash: &str) -> Option<Self> {
        let metadata = &object["metadata"];
        let labels = &metadata["labels"];
        let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
        let is_terminating = !metadata["deletionTimestamp"].is_null();
        Some(Self {
            node: labels["apps.kubernetes.io/pod-index"].as_str()?.parse().ok()?,
            uid: metadata["uid"].clone(),
            is_ready: !is_terminating
                && conditions.any(|it| it["type"] == "Ready" && it["status"] == "True"),
            is_terminating,
            is_outdated: labels["controller-revision-hash"] != template_hash,
        })
    }
}

/// The work that remains in a rolling update.
#[derive(Debug)]
pub(super) struct Progress<'a> {
    /// The wanted nodes that have no ready pod.
    unready: Vec<NodeNumber>,
    /// The outdated pods that may restart next, unless [`blocker`] objects.
    pub(super) candidates: Vec<&'a Pod>,
}

impl<'a> Progress<'a> {
    /// Compares `pods` with the wanted `nodes`.
    ///
    /// A ready pod restarts only while all pods are ready, so a template that does not work stops
    /// the update after one pod. Other pods do not wait, because the update may be their repair.
    pub(super) fn new(nodes: &BTreeSet<NodeNumber>, pods: &'a [Pod]) -> Self {
        let is_ready = |node: &NodeNumber| pods.iter().any(|pod| pod.node == *node && pod.is_ready);
        let unready: Vec<_> = nodes.iter().copied().filter(|node| !is_ready(node)).collect();
        let find = |node: &NodeNumber| pods.iter().find(|pod| pod.node == *node);
        let candidates = nodes.iter().rev().filter_map(find).filter(|pod| {
            pod.is_outdated && !pod.is_terminating && (unready.is_empty() || !pod.is_ready)
        });
        // Ready pods restart in a fixed order, so that two Jobs never choose different pods.
        let limit = if unready.is_empty() { 1 } else { nodes.len() };
        let candidates = candidates.take(limit).collect();
        Self { unready, candidates }
    }

    /// Returns `true` if every wanted node has a ready pod with the current template.
    pub(super) fn is_complete(&self) -> bool {
        self.unready.is_empty() && self.candidates.is_empty()
    }

    /// Describes the pods that the update waits for.
    pub(super) fn describe_unready(&self) -> String {
        format!(
            "no ready pod restarts until these nodes are ready: {}. Repair their pods, or list \
             them in removedNodes",
            format_nodes(&self.unready)
        )
    }
}

/// Returns the reason why the cluster cannot spare `pod`, or `None` if the pod may restart.
pub(super) fn blocker(pod: &Pod, pods: &[Pod], mut status: ClusterStatus) -> Option<String> {
    let id = pod.node;
    // A terminating node still responds, but stops at any moment.
    for node in &mut status.nodes {
        if pods.iter().any(|other| other.node == node.id && other.is_terminating) {
            node.state = NodeState::Restarting;
        }
    }
    // A pod that is not ready can still be the vote that keeps a group available.
    let depends_on_pod = |group: &RaftGroupStatus| {
        if pod.is_ready {
            group.voters.iter().any(|voter| voter.node == id)
        } else {
            group.live.contains(&id) && group.live.len() > group.voters.len() / 2
        }
    };
    let group = status.groups.iter().find(|group| {
        depends_on_pod(group)
            && !has_majority_without(&status, group, id)
            && !always_needs_node(group, id)
    })?;
    Some(format!("node {id} cannot restart, because {} needs it for a majority", group.name))
}
