//! Tests for MessagePack WebSocket frames, which are meant for low-bandwidth links.

use futures_util::{SinkExt as _, StreamExt as _};
use rmpv::Value;
use tokio::net::TcpStream;
use tokio_tungstenite::{
    client_async,
    tungstenite::{Message, client::IntoClientRequest as _},
};

use crate::support::{start_server, with_timeout, ws::WsClient};

fn msgpack_frame(fields: &[(&str, Value)]) -> Message {
    let fields = fields.iter().map(|(name, value)| (Value::from(*name), value.clone()));
    let mut encoded = Vec::new();
    rmpv::encode::write_value(&mut encoded, &Value::Map(fields.collect())).unwrap();
    Message::binary(encoded)
}

#[tokio::test]
async fn msgpack_and_json_clients_interoperate() {
    let server = start_server();
    let (alice, bob) = (server.relay.device("alice"), server.relay.device("bob"));
    let mut request = format!("ws://{}/ws", server.address).into_client_request().unwrap();
    let protocol = "mosa.v1.msgpack".parse().unwrap();
    request.headers_mut().insert("sec-websocket-protocol", protocol);
    let stream = TcpStream::connect(server.address).await.unwrap();
    let (mut msgpack_client, response) = client_async(request, stream).await.unwrap();
    assert_eq!(response.headers()["sec-websocket-protocol"], "mosa.v1.msgpack");
    let mut exchange = async |send: Option<Message>| loop {
        if let Some(message) = send.clone() {
            msgpack_client.send(message).await.unwrap();
            return Value::Nil;
        }
        if let Message::Binary(frame) = with_timeout(msgpack_client.next()).await.unwrap().unwrap()
        {
            return rmpv::decode::read_value(&mut &frame[..]).unwrap();
        }
    };
    exchange(Some(msgpack_frame(&[("type", "auth".into()), ("token", alice.expose().into())])))
        .await;
    assert_eq!(exchange(None).await["type"], Value::from("auth_success"));

    let mut json_client = WsClient::open(server.address, &bob).await;
    let content = Value::Binary(b"hi".to_vec());
    let fields = [("type", "message".into()), ("recipient_id", "bob".into()), ("content", content)];
    exchange(Some(msgpack_frame(&fields))).await;
    assert_eq!(exchange(None).await["type"], Value::from("accepted"));
    assert_eq!(json_client.next_json().await["content"], "aGk=");
    json_client
        .send(&serde_json::json!({
            "type": "message", "recipient_id": "alice", "content": "aGk=", "message_id": "m"
        }))
        .await;
    let received = exchange(None).await;
    assert_eq!(
        (&received["content"], &received["sender_id"]),
        (&Value::Binary(b"hi".to_vec()), &"bob".into())
    );
}
