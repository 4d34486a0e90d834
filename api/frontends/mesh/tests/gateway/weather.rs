//! Tests for the weather that radios report through gateways.

use heliograph_mesh::{MeshConfig, Plan};
use heliograph_mesh_wire::{Channel, Data, Environment, NodeNum, PacketBuilder, User};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use crate::support::{MeshTestNode, TEST_TIMEOUT, TestUser, fake_cluster, free_addr};

/// Logs in as `gateway` and uploads each `(from, to, data)`. Returns when all are stored.
async fn upload(node: &MeshTestNode, gateway: NodeNum, packets: &[(NodeNum, NodeNum, Data)]) {
    let channel = Channel::new("LongFast", &[1]).unwrap();
    let topic = format!("msh/2/e/LongFast/{gateway}");
    let mut bytes = format!("\x10\x15\0\x04MQTT\x04\x02\0\x3c\0\x09{gateway}").into_bytes();
    for (id, (from, to, data)) in (1_u8..).zip(packets) {
        let packet = PacketBuilder::new(*from, *to, id.into());
        let envelope = packet.channel_envelope(&channel, data, gateway).to_bytes();
        let body = [&[0, 26], topic.as_bytes(), &[0, id], &envelope].concat();
        bytes.extend([0x32, u8::try_from(body.len()).ok().filter(|len| *len < 128).unwrap()]);
        bytes.extend(body);
    }
    let mut socket =
        TcpStream::connect(node.mqtt_url.strip_prefix("mqtt://").unwrap()).await.unwrap();
    socket.write_all(&bytes).await.unwrap();
    // The CONNACK and each PUBACK have 4 bytes.
    let mut acks = vec![0; 4 * (1 + packets.len())];
    timeout(TEST_TIMEOUT, socket.read_exact(&mut acks)).await.unwrap().unwrap();
}

#[tokio::test]
async fn free_plan_sees_weather_that_radios_share() {
    let plans = vec![Plan { name: "free".into(), messages: Some(0), ..Plan::default() }];
    let config = MeshConfig { plans, ..MeshConfig::new(free_addr()) };
    let node = MeshTestNode::start_with(&fake_cluster(), config);
    let [hut, private, direct, unknown] = [11, 12, 13, 14].map(NodeNum);
    let all = NodeNum::BROADCAST;
    let name = |radio| (radio, all, Data::user(&User::new(radio, "Hut", "H", &[]), false));
    let (temperature, humidity) = (Some(-2.3), Some(f32::NAN));
    let weather = Data::environment(Environment { temperature, humidity, ..Default::default() });
    let packets = [
        name(hut),
        name(private),
        name(direct),
        (hut, all, weather.clone()),
        (private, all, Data { bitfield: Some(0), ..weather.clone() }),
        (direct, hut, weather.clone()),
        (unknown, all, weather),
    ];
    for gateway in [NodeNum(0xa1b2_c3d4), NodeNum(0xa1b2_c3d5)] {
        upload(&node, gateway, &packets).await;
    }

    let user = TestUser::sign_in(node.client_addr, 1).await;
    let stations =
        heliograph_testkit::eventually("a station is listed", TEST_TIMEOUT, async || {
            let (_, list) = user.request("GET", "weather", Value::Null).await;
            if list["stations"][0].is_object() { Ok(list["stations"].clone()) } else { Err(list) }
        })
        .await;
    let expected = json!([{
        "node_id": hut, "long_name": "Hut", "position": null,
        "measured_at": stations[0]["measured_at"], "temperature": -2.3, "humidity": null,
        "pressure": null, "wind_direction": null, "wind_speed": null, "wind_gust": null,
        "rainfall": null,
    }]);
    assert_eq!(stations, expected);
}
