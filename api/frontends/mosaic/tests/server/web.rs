//! Tests for the HTML pages and for Mosaic over WebSocket, where clients authenticate by signing a
//! nonce.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{Bytes, BytesMut};
use futures_util::{SinkExt as _, StreamExt as _};
use heliograph_mosaic_wire::{
    HEADER_BYTES, Kind, MessageHeader, MosaicMessage, RecordDraft, ResultCode, SecretKey, Tag,
};
use tokio::net::TcpStream;
use tokio_tungstenite::{
    WebSocketStream, client_async,
    tungstenite::{self, client::IntoClientRequest as _, handshake::client::Response},
};

use crate::{QUERY_ID, TestNode, draft, publish, user_key, with_timeout};

struct WebSocketClient(WebSocketStream<TcpStream>);

impl WebSocketClient {
    async fn open(
        node: &TestNode,
        headers: &[(&'static str, &str)],
    ) -> Result<(Self, Response), tungstenite::Error> {
        let stream = TcpStream::connect(node.server.address).await.unwrap();
        let mut request = format!("ws://{}/", node.server.address).into_client_request().unwrap();
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        let (socket, response) = with_timeout(client_async(request, stream)).await?;
        Ok((Self(socket), response))
    }

    async fn send(&mut self, message: &MosaicMessage) {
        let mut bytes = BytesMut::new();
        message.encode(&mut bytes);
        self.0.send(tungstenite::Message::Binary(bytes.freeze())).await.unwrap();
    }

    async fn recv(&mut self) -> MosaicMessage {
        let mut bytes: Bytes = loop {
            match with_timeout(self.0.next()).await.unwrap().unwrap() {
                tungstenite::Message::Binary(bytes) => break bytes,
                // Ignore heartbeats.
                tungstenite::Message::Ping(_) | tungstenite::Message::Pong(_) => {}
                other => panic!("{other:?}"),
            }
        };
        let header = MessageHeader::parse(bytes.split_to(HEADER_BYTES)[..].try_into().unwrap());
        MosaicMessage::parse(header, bytes).unwrap()
    }
}

const PROTOCOL: (&str, &str) = ("sec-websocket-protocol", "mosaic2025");

#[tokio::test]
async fn websocket_client_authenticates_by_signing_nonce() {
    let (node, author) = (TestNode::start().await, user_key(1));
    let (private, large) = (draft(&author, 5, b"a draft"), vec![7; 900_000]);
    let connection = node.connect(None).await;
    let private = publish(&connection, &RecordDraft { kind: Kind(0), ..private }, &author).await;
    let large = publish(&connection, &draft(&author, 6, &large), &author).await;
    let author_key = author.public_key().to_string();
    let headers = [
        PROTOCOL,
        ("x-mosaic-versions", "1, 0"),
        ("x-mosaic-server-authenticate-nonce", "who are you?"),
        ("x-mosaic-authenticate-as", &author_key),
    ];
    let (mut socket, response) = WebSocketClient::open(&node, &headers).await.unwrap();
    let header = |name: &str| response.headers()[name].to_str().unwrap();
    assert_eq!((header(PROTOCOL.0), header("x-mosaic-version")), ("mosaic2025", "0"));
    let signature = STANDARD.decode(header("x-mosaic-server-authentication")).unwrap();
    assert!(node.key.verify(b"who are you?", &signature.try_into().unwrap()));
    let nonce = header("x-mosaic-client-authenticate-nonce");
    socket.send(&MosaicMessage::HelloAuth(author.sign(nonce.as_bytes()))).await;
    socket.send(&MosaicMessage::Hello(0, vec![1])).await;
    assert_eq!(socket.recv().await, MosaicMessage::HelloAck(ResultCode::SUCCESS, 0, vec![1]));
    socket.send(&MosaicMessage::Get(QUERY_ID, vec![private.id(), large.id()])).await;
    for record in [private, large] {
        assert_eq!(socket.recv().await, MosaicMessage::Record(QUERY_ID, record.bytes().clone()));
    }
    assert_eq!(socket.recv().await, MosaicMessage::QueryClosed(QUERY_ID, ResultCode::SUCCESS));

    let (mut socket, _) = WebSocketClient::open(&node, &headers).await.unwrap();
    let impostor: SecretKey = user_key(2);
    socket.send(&MosaicMessage::HelloAuth(impostor.sign(nonce.as_bytes()))).await;
    assert_eq!(socket.recv().await, MosaicMessage::Closing(ResultCode::UNAUTHORIZED));
}

#[tokio::test]
async fn invalid_websocket_handshake_is_rejected() {
    let node = TestNode::start().await;
    for headers in [
        &[][..],
        &[PROTOCOL, ("x-mosaic-versions", "1")],
        &[PROTOCOL, ("x-mosaic-authenticate-as", "me")],
    ] {
        let error = WebSocketClient::open(&node, headers).await.err();
        let Some(tungstenite::Error::Http(response)) = error else { panic!("{error:?}") };
        assert_eq!(response.status(), 400);
    }
}

/// Fetches an HTML page and returns the raw HTTP response.
#[tokio::test]
async fn html_pages_show_only_public_records_and_replies() {
    let (node, author, other) = (TestNode::start().await, user_key(1), user_key(2));
    let connection = node.connect(None).await;
    let author_draft = |time, text| draft(&author, time, text);
    let post = publish(&connection, &author_draft(1, b"<b>Hello</b>"), &author).await;
    let private = RecordDraft { kind: Kind(0b1_0000), ..author_draft(2, b"my diary") };
    publish(&connection, &private, &author).await;
    let tags = Tag::reply((post.kind(), &post.id()), (post.kind(), &post.id()));
    let reply = RecordDraft { kind: Kind::REPLY_COMMENT, tags: &tags, ..draft(&other, 3, b"Hi!") };
    publish(&connection, &reply, &other).await;
    let author_page = node.get_page(&format!("/mosaic/{}", author.public_key())).await.text();
    assert!(author_page.contains("<p>&#60;b&#62;Hello&#60;/b&#62;</p>"), "{author_page}");
    assert!(!author_page.contains("diary") && !author_page.contains("Hi!"), "{author_page}");
    let record_page = node.get_page(&format!("/mosaic/{}?language=de", post.id())).await.text();
    assert!(record_page.contains("<h2>Antworten</h2>") && record_page.contains("<p>Hi!</p>"));
    for time in 10..70 {
        publish(&connection, &author_draft(time, b"more"), &author).await;
    }
    let first = node.get_page(&format!("/mosaic/{}", author.public_key())).await.text();
    let older = node.get_page(&format!("/mosaic/{}?until=19", author.public_key())).await.text();
    let count = |html: &str| html.matches("<li>").count();
    assert_eq!((count(&first), count(&older)), (50, 11));
    for unknown in ["mopub0", "x", &author_draft(9, b"").sign(&author).unwrap().id().to_string()] {
        node.get_page(&format!("/mosaic/{unknown}")).await.expect_status(404);
    }
}

#[tokio::test]
async fn hostile_records_and_parameters_cannot_add_markup() {
    const HOSTILE: &[u8] = b"</p>'\"><script>alert(1)</script>&lt;{{ author }}\xc0<!--";
    const ESCAPED: &str = "<p>&#60;/p&#62;&#39;&#34;&#62;&#60;script&#62;alert(1)&#60;/script&#62;\
                           &#38;lt;{{ author }}\u{fffd}&#60;!--</p>";
    let (node, author) = (TestNode::start().await, user_key(1));
    let connection = node.connect(None).await;
    let post = publish(&connection, &draft(&author, 1, HOSTILE), &author).await;
    let tags = Tag::reply((post.kind(), &post.id()), (post.kind(), &post.id()));
    let reply =
        RecordDraft { kind: Kind::REPLY_COMMENT, tags: &tags, ..draft(&author, 2, HOSTILE) };
    publish(&connection, &reply, &author).await;
    let query = "language=%22%3E%3Cscript%3E&until=%22%3E%3Cscript%3E";
    for key in [author.public_key().to_string(), post.id().to_string()] {
        let response = node.get_page(&format!("/mosaic/{key}?{query}")).await;
        let page = response.text();
        assert_eq!(page.matches(ESCAPED).count(), 2, "{page}");
        assert!(!page.contains("<script") && page.contains("<html lang=\"en\">"), "{page}");
        let policy = response.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'none'"), "{policy}");
    }
}
