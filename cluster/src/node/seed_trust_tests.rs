//! Tests that a node which lies in guest calls cannot destroy a member or create a second cluster.

use std::{future::ready, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use heliograph_storage::GroupId;
use heliograph_testkit::{eventually, secs};
use heliograph_transport::{Handler, Lane, Network, NodeId, PeerEvent, SimFabric};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::{Instant, timeout};

use super::supervision_tests::start_node;
use crate::{
    Config, InitialMember, Node, NodeFailure,
    metadata::group_ids::{METADATA_GROUP, QUARANTINE_GROUPS},
    rpc::{
        self,
        join::{Candidate, InitialCluster, JoinResponse, Presence, WaitReason},
    },
    runtime::write_durably,
};

/// The id of a seed that is not a member.
const STRANGER: NodeId = NodeId(9);

/// A process that gives the same response to every guest call.
struct Fake {
    network: Arc<dyn Network>,
    response: Mutex<Bytes>,
}

impl Fake {
    fn start(fabric: &SimFabric, id: NodeId, response: impl Serialize) -> Arc<Self> {
        fabric.set_address(id, address(id));
        let fake = Arc::new(Self { network: fabric.start_node(id), response: Mutex::default() });
        fake.respond_with(response);
        fake.network.serve(fake.clone());
        fake
    }

    fn respond_with(&self, response: impl Serialize) {
        // A response is encoded like a notice without a service tag.
        *self.response.lock() = rpc::encode_notice(0, &response, 0).slice(1..);
    }
}

impl Handler for Fake {
    fn call(
        self: Arc<Self>,
        _: NodeId,
        _: Lane,
        _: Bytes,
        _: Instant,
    ) -> BoxFuture<'static, Option<Bytes>> {
        Box::pin(ready(None))
    }

    fn notify(&self, _: NodeId, _: Lane, _: Bytes) {}

    fn on_peer_event(&self, _: PeerEvent) {}

    fn guest_call(self: Arc<Self>, _: NodeId, _: Bytes) -> BoxFuture<'static, Option<Bytes>> {
        Box::pin(ready(Some(self.response.lock().clone())))
    }
}

fn address(node: NodeId) -> String {
    format!("node-{node}:1")
}

async fn start(fabric: &SimFabric, id: NodeId, members: &[NodeId]) -> Node {
    fabric.set_address(id, address(id));
    let members = members.iter().map(|id| InitialMember::new(*id, address(*id))).collect();
    let (seeds, address) = (vec![address(STRANGER)], Some(address(id)));
    start_node(Config { shards: 1, seeds, address, ..Config::new(id, [7; 16], members) }, fabric)
        .await
}

/// Starts three nodes, and stops all but one follower. Returns it and the ids of the stopped nodes.
async fn start_isolated_member(fabric: &SimFabric) -> (Node, [NodeId; 2]) {
    let (ids, mut nodes) = ([1, 2, 3].map(NodeId), Vec::new());
    for id in ids {
        nodes.push(start(fabric, id, &ids).await);
    }
    for node in &nodes {
        timeout(secs(60), node.ready()).await.unwrap().unwrap();
    }
    let metadata = nodes[0].components.replicas.group(METADATA_GROUP).unwrap();
    let index = usize::from(metadata.current_leadership().leader == Some(ids[0]));
    let (follower, others) = (nodes.remove(index), [ids[1 - index], ids[2]]);
    others.into_iter().for_each(|id| fabric.crash(id));
    for node in nodes {
        node.shutdown(secs(0)).await;
    }
    (follower, others)
}

async fn wait_for_reason(node: &Node, expected: Option<WaitReason>) {
    eventually("the node waits for the expected reason", secs(120), async || {
        let reason = node.components.membership.wait_reason();
        if reason == expected { Ok(()) } else { Err((reason, expected)) }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn member_erases_only_if_two_members_agree_and_nothing_is_quarantined() {
    let fabric = SimFabric::new(0);
    let (node, [first, second]) = start_isolated_member(&fabric).await;
    let stranger = Fake::start(&fabric, STRANGER, JoinResponse::Erase);
    wait_for_reason(&node, Some(WaitReason::UnknownMembers)).await;
    let first = Fake::start(&fabric, first, JoinResponse::Erase);
    wait_for_reason(&node, Some(WaitReason::UnknownData)).await;

    let (replicas, copy) = (&node.components.replicas, GroupId(QUARANTINE_GROUPS.start));
    let log = replicas.stores.log.as_ref();
    write_durably(log, |log, done| log.save_vote(copy, "copy".into(), done)).await.unwrap();
    // A member may redirect to a leader that the node does not know.
    let second = Fake::start(&fabric, second, JoinResponse::Redirect(address(STRANGER)));
    wait_for_reason(&node, Some(WaitReason::QuarantinedData)).await;
    assert!(timeout(secs(0), node.failed()).await.is_err());

    replicas.drop_group(copy).await.unwrap();
    assert_eq!(timeout(secs(60), node.failed()).await, Ok(NodeFailure::DataObsolete));
    drop((stranger, first, second));
}

#[tokio::test(start_paused = true)]
async fn member_obeys_only_a_members_refusal_and_only_until_it_is_accepted() {
    let fabric = SimFabric::new(0);
    let (node, [member, _]) = start_isolated_member(&fabric).await;
    let refusal = JoinResponse::Wait(WaitReason::Removed);
    let _stranger = Fake::start(&fabric, STRANGER, refusal.clone());
    wait_for_reason(&node, Some(WaitReason::UnknownMembers)).await;
    assert_eq!(node.components.membership.peers().len(), 2);
    let member = Fake::start(&fabric, member, refusal);
    wait_for_reason(&node, Some(WaitReason::Removed)).await;
    member.respond_with(JoinResponse::Peers { peers: Vec::new(), generation: 0 });
    wait_for_reason(&node, None).await;
    assert_eq!(node.components.membership.peers().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn init_is_accepted_only_if_it_is_valid_and_all_seeds_are_empty() {
    let (fabric, id) = (SimFabric::new(0), NodeId(1));
    let node = start(&fabric, id, &[]).await;
    let sender = Fake::start(&fabric, NodeId(8), Presence::InCluster);
    let is_accepted = async |ids: &[u16], replicas| {
        let member =
            |id| Candidate { id, address: address(id), zone: String::new(), has_data: false };
        let members = ids.iter().copied().map(NodeId).map(member).collect();
        let request = InitialCluster {
            members,
            replicas,
            settings: Default::default(),
            leader_zones: Vec::new(),
        };
        let (address, deadline) = (address(id), Instant::now() + secs(10));
        let (_, _response) =
            rpc::call_as_guest(&*sender.network, &address, &request, deadline).await.unwrap();
        node.components.membership.initial_cluster().is_some() || node.topology().is_some()
    };
    assert!(!is_accepted(&[1], 1).await, "the seed has no address");
    fabric.set_address(STRANGER, address(STRANGER));
    assert!(!is_accepted(&[1], 1).await, "the seed is silent");
    let seed = Fake::start(&fabric, STRANGER, Presence::InCluster);
    assert!(!is_accepted(&[1], 1).await, "the seed is in a cluster");
    seed.respond_with(Presence::NoCluster(Vec::new()));
    for (ids, replicas) in [(&[1][..], 0), (&[1], 3), (&[1, 1], 1), (&[0, 1], 1), (&[2], 1)] {
        assert!(!is_accepted(ids, replicas).await, "{ids:?} with {replicas} replicas");
    }
    assert!(is_accepted(&[1], 1).await);
}
