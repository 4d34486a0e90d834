//! Tests for the invalid values that real radios send.

use heliograph_mesh::{ChannelConfig, MeshConfig, WebAccess};
use heliograph_mesh_wire::{Channel, Data, NodeNum, Position};
use serde_json::{Value, json};

use crate::{
    scripted_gateway::ScriptedGateway,
    support::{MeshTestNode, TestUser, fake_cluster, free_addr},
};

const GATEWAY: NodeNum = NodeNum(0xa1b2_c3d4);
const RADIO: NodeNum = NodeNum(0x1000_0010);

fn long_fast() -> Channel {
    Channel::new("LongFast", &[1]).unwrap()
}

/// Starts a node whose gateway has heard [`RADIO`] on a channel that web users may read.
async fn setup() -> (MeshTestNode, ScriptedGateway, TestUser) {
    let channel =
        ChannelConfig { web_access: WebAccess::Read, ..ChannelConfig::new("LongFast", "AQ==") };
    let config = MeshConfig { channels: vec![channel], ..MeshConfig::new(free_addr()) };
    let node = MeshTestNode::start_with(&fake_cluster(), config);
    let mut gateway = ScriptedGateway::connect(&node, GATEWAY, &["LongFast"]).await;
    gateway.hear_node_info(RADIO, &long_fast()).await;
    let user = TestUser::sign_in(node.client_addr, 1).await;
    (node, gateway, user)
}

/// <https://github.com/meshtastic/web/issues/977>
#[tokio::test]
async fn impossible_position_does_not_replace_last_valid_one() {
    let (_node, mut gateway, user) = setup().await;
    for (latitude, longitude, precision_bits) in [
        (470_000_000, 85_000_000, 32),
        (900_000_001, 85_000_000, 32),
        (i32::MIN, 85_000_000, 32),
        (470_000_000, -1_800_000_001, 32),
        // A receiver without a fix reports zeros, which the firmware moves to the center of a cell.
        (0, 0, 32),
        (0, 0, 0),
        (1 << 18, 1 << 18, 13),
    ] {
        let position =
            Position { latitude: Some(latitude), longitude: Some(longitude), precision_bits };
        gateway.hear(RADIO, &long_fast(), &Data::position(&position)).await;
        let shown = user.wait_for_radio(RADIO).await["position"].take();
        assert_eq!(shown, json!([47.0, 8.5]), "after {latitude} {longitude}");
    }
}

/// <https://github.com/meshtastic/firmware/issues/6444>
#[tokio::test]
async fn post_with_invalid_utf8_keeps_its_readable_part() {
    let (_node, mut gateway, user) = setup().await;
    let data = Data { payload: b"\xffhelp \xf0\x9f"[..].into(), ..Data::text("") };
    gateway.hear(RADIO, &long_fast(), &data).await;
    let (_, page) = user.request("GET", "channels/LongFast/posts", Value::Null).await;
    assert_eq!(page["posts"][0]["text"], "?help ?", "{page}");
}
