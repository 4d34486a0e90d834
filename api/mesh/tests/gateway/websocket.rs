//! Radios behind phones and proxies: MQTT within WebSocket.

use std::net::SocketAddr;

use futures_util::{SinkExt as _, StreamExt as _};
use heliograph_mesh_radio::{Config, Event, Handle, Refusal, Seed};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tokio_tungstenite::tungstenite::{Message, client::IntoClientRequest as _};

use crate::support::{Node, PATIENCE, User, cluster};

/// What a phone does for its radio: it passes on what that says, in pieces as they come.
async fn phone(to: SocketAddr) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((radio, _)) = listener.accept().await {
            tokio::spawn(pass_on(radio, to));
        }
    });
    format!("mqtt://{address}")
}

async fn pass_on(mut radio: TcpStream, to: SocketAddr) {
    let mut request = format!("ws://{to}/mqtt").into_client_request().unwrap();
    request.headers_mut().insert("sec-websocket-protocol", "mqtt".parse().unwrap());
    let (mut socket, answer) = tokio_tungstenite::connect_async(request).await.unwrap();
    assert_eq!(answer.headers()["sec-websocket-protocol"], "mqtt");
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

async fn first(radio: &mut Handle) -> Event {
    timeout(PATIENCE, radio.event()).await.expect("something happens").expect("it is on")
}

#[tokio::test]
async fn a_radio_behind_a_phone_comes_in_with_its_password() {
    let node = Node::of(&cluster());
    let seed = Seed { identity: [7; 32], run: [8; 32] };
    let address = phone(node.web).await;
    let mut radio =
        heliograph_mesh_radio::start(Config::default(), &seed, vec![address.clone()]).unwrap();
    // Also from a trusted network: a proxy there brings everybody.
    assert_eq!(first(&mut radio).await, Event::Refused(Refusal::Login));
    let number = radio.numbers()[0];
    drop(radio);

    let password = node.admit(number).await;
    let config = Config { password, ..Config::default() };
    let mut radio = heliograph_mesh_radio::start(config, &seed, vec![address]).unwrap();
    assert_eq!(first(&mut radio).await, Event::Connected);
    User::sign_in(node.web, 4).await.find(number).await;
}
