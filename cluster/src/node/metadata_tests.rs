//! Tests of the requests that nodes send to the metadata leader.

use heliograph_testkit::secs;
use heliograph_transport::{NodeId, SimFabric};
use tokio::time::{Instant, timeout};

use super::supervision_tests::start_node;
use crate::{
    Config, InitialMember,
    control::coordination::metadata_client::ProposeResult,
    metadata::{MetadataCommand, group_ids::METADATA_GROUP},
};

#[tokio::test(start_paused = true)]
async fn proposal_that_fails_in_remote_leaders_raft_has_unknown_outcome() {
    let (fabric, ids, mut nodes) = (SimFabric::new(0), [1, 2, 3].map(NodeId), Vec::new());
    let members = ids.map(|id| InitialMember::new(id, format!("node-{id}:1")));
    for id in ids {
        let config = Config { shards: 1, ..Config::new(id, [7; 16], members.to_vec()) };
        nodes.push(start_node(config, &fabric).await);
    }
    for node in &nodes {
        timeout(secs(60), node.ready()).await.unwrap().unwrap();
    }
    let metadata = |index: usize| nodes[index].components.replicas.group(METADATA_GROUP).unwrap();
    let leader = (0..nodes.len()).find(|index| metadata(*index).leased_term().is_some()).unwrap();
    metadata(leader).raft.shutdown().await.unwrap();

    let follower = &nodes[(leader + 1) % nodes.len()].components.metadata;
    let command = MetadataCommand::SetAddress { node: ids[0], address: "elsewhere:7400".into() };
    assert_eq!(follower.propose(&command, Instant::now() + secs(1)).await, ProposeResult::Unknown);
}
