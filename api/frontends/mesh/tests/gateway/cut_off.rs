//! Tests a node that has lost contact with its cluster.

use std::sync::Arc;

use heliograph_cluster_api::Connectivity;
use heliograph_mesh_wire::NodeNum;
use heliograph_testkit::InMemoryRelay;

use crate::{
    scripted_gateway::ScriptedGateway,
    support::{MeshTestNode, fake_cluster_with},
};

#[tokio::test]
async fn cut_off_node_closes_mqtt_connections() {
    let relay = Arc::new(InMemoryRelay::default());
    let node = MeshTestNode::start(&fake_cluster_with(Arc::clone(&relay)));
    let mut gateway = ScriptedGateway::connect(&node, NodeNum(0xa1b2_c3d4), &["LongFast"]).await;
    relay.set_connectivity(Connectivity::CutOff);
    gateway.wait_for_close().await;
}
