//! Tests that the rows of accounts, radios and gateways are charged to the client's network.

use std::{collections::BTreeSet, sync::Arc};

use heliograph_cluster_api::storage::StorageOwner;
use heliograph_mesh_sim::{RadioSimConfig, Seed};

use crate::support::{MeshTestNode, TestSender, fake_cluster_with};

#[tokio::test]
async fn throwaway_accounts_and_gateways_each_share_one_storage_account() {
    let relay = Arc::default();
    let cluster = fake_cluster_with(Arc::clone(&relay));
    let node = MeshTestNode::start(&cluster);
    let network = cluster.entities.network_id(node.client_addr.ip()).unwrap();
    let accounts = || {
        let mut owners = relay.row_owners();
        // Sign-ins are anonymous.
        owners.retain(|it| it.network == network && *it != StorageOwner::anonymous(network));
        owners.iter().map(|owner| owner.user).collect::<BTreeSet<_>>().len()
    };
    let first = TestSender::register(node.client_addr, 1).await;
    TestSender::register(node.client_addr, 2).await;
    assert_eq!(accounts(), 1);

    for seed in 1..=2 {
        let seed = Seed { identity: [seed; 32], run: [seed; 32] };
        let urls = vec![node.mqtt_url.clone()];
        let radios = heliograph_mesh_sim::start(RadioSimConfig::default(), &seed, urls).unwrap();
        first.user.wait_for_radio(radios.node_numbers()[0]).await;
        assert_eq!(accounts(), 2);
    }
}
