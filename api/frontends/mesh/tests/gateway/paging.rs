//! Tests for the admin lists that have several pages.

use heliograph_mesh_wire::NodeNum;

use crate::support::{MeshTestNode, fake_cluster_with_secrets};

#[tokio::test]
async fn page_of_gateways_reads_same_number_of_rows_with_more_gateways() {
    let (cluster, backend) = fake_cluster_with_secrets();
    let node = MeshTestNode::start(&cluster);
    let mut rows_read = Vec::new();
    for numbers in [10..120, 120..460] {
        for number in numbers {
            node.add_gateway(NodeNum(number)).await;
        }
        backend.take_rows_read();
        node.admin_get("gateways").await;
        node.admin_get(&format!("gateways/{}", NodeNum(10))).await;
        rows_read.push(backend.take_rows_read());
    }
    assert_eq!(rows_read[0], rows_read[1]);

    let (mut listed, mut next) = (Vec::new(), Some(String::new()));
    while let Some(cursor) = next {
        let page = node.admin_get(&format!("gateways?cursor={cursor}")).await;
        let gateways = page["gateways"].as_array().unwrap().iter();
        listed.extend(gateways.map(|gateway| gateway["node_id"].as_str().unwrap().to_owned()));
        next = page["next"].as_str().map(str::to_owned);
    }
    assert_eq!(listed, Vec::from_iter((10..460).map(|number| NodeNum(number).to_string())));
}
