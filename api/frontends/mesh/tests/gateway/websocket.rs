//! Tests for MQTT over WebSocket, which radios behind phones and proxies use.

use std::net::SocketAddr;

use futures_util::{SinkExt as _, StreamExt as _};
use heliograph_mesh_sim::{ConnectRejection, RadioSimConfig, RadioSimEvent, RadioSimHandle, Seed};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};
use tokio_tungstenite::tungstenite::{Message, client::IntoClientRequest as _};

use crate::support::{MeshTestNode, TestUser, fake_cluster, fast_forward};

/// Starts a proxy that forwards a radio's MQTT bytes over WebSocket, like a phone. Returns the
/// proxy's URL.
async fn spawn_phone_proxy(to: SocketAddr) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((radio, _)) = listener.accept().await {
            tokio::spawn(forward(radio, to));
        }
    });
    format!("mqtt://{address}")
}

async fn forward(mut radio: TcpStream, to: SocketAddr) {
    let mut request = format!("ws://{to}/mqtt").into_client_request().unwrap();
    request.headers_mut().insert("sec-websocket-protocol", "mqtt".parse().unwrap());
    let (mut socket, response) = tokio_tungstenite::connect_async(request).await.unwrap();
    assert_eq!(response.headers()["sec-websocket-protocol"], "mqtt");
    let mut buffer = [0; 64];
    loop {
        tokio::select! {
            read = radio.read(&mut buffer) => match read {
                Ok(bytes) if bytes > 0 => {
                    let message = Message::binary(buffer[..bytes].to_vec());
                    socket.send(message).await.unwrap();
                }
                _ => return,
            },
            message = socket.next() => match message {
                Some(Ok(Message::Binary(bytes))) => radio.write_all(&bytes).await.unwrap(),
                Some(Ok(Message::Ping(_) | Message::Pong(_))) => {}
                _ => return,
            },
        }
    }
}

async fn next_event(radio: &mut RadioSimHandle) -> RadioSimEvent {
    fast_forward(radio.next_event())
        .await
        .expect("the radio should report an event")
        .expect("the simulated radio should be running")
}

#[tokio::test]
async fn websocket_gateway_requires_password_on_trusted_network() {
    let node = MeshTestNode::start(&fake_cluster());
    let seed = Seed { identity: [7; 32], run: [8; 32] };
    let address = spawn_phone_proxy(node.client_addr).await;
    let mut radio =
        heliograph_mesh_sim::start(RadioSimConfig::default(), &seed, vec![address.clone()])
            .unwrap();
    // A login over WebSocket needs a password even on a trusted network, because a proxy in that
    // network could forward connections from any client.
    assert_eq!(
        next_event(&mut radio).await,
        RadioSimEvent::Rejected(ConnectRejection::BadCredentials)
    );
    let number = radio.node_numbers()[0];
    drop(radio);

    let password = node.add_gateway(number).await;
    let config = RadioSimConfig { password, ..RadioSimConfig::default() };
    let mut radio = heliograph_mesh_sim::start(config, &seed, vec![address]).unwrap();
    assert_eq!(next_event(&mut radio).await, RadioSimEvent::Connected);
    TestUser::sign_in(node.client_addr, 4).await.wait_for_radio(number).await;
}
