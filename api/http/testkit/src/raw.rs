//! HTTP as raw bytes, for tests that send malformed, partial or slow requests, or that must control
//! when the connection is read or closed.

use std::{
    io::{Read, Write as _},
    net::SocketAddr,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{Request, Response, TEST_TIMEOUT, with_timeout};

const END_OF_HEAD: &[u8] = b"\r\n\r\n";
/// Maximum number of headers in a response. The server sends about 10.
const MAX_HEADERS: usize = 64;

impl Request {
    /// Encodes the request without validating it. For example, `content-length` may be wrong.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut head = format!("{} {} HTTP/1.1", self.method, self.path);
        head.extend(self.headers.iter().map(|(name, value)| format!("\r\n{name}: {value}")));
        [head.as_bytes(), END_OF_HEAD, &self.body].concat()
    }
}

/// Opens a connection, writes all of `bytes`, and returns the connection.
pub async fn send(address: SocketAddr, bytes: impl AsRef<[u8]>) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    with_timeout(stream.write_all(bytes.as_ref())).await.unwrap();
    stream
}

/// Reads one response, whose body has the length in its `content-length` header or is empty.
/// Returns `None` if the connection closes first.
pub async fn read_response(stream: &mut (impl AsyncRead + Unpin)) -> Option<Response> {
    with_timeout(async {
        let mut head = Vec::new();
        while !head.ends_with(END_OF_HEAD) {
            head.push(stream.read_u8().await.ok()?);
        }
        let mut response = parse_head(&head);
        let length = response.header("content-length").map_or(0, |text| text.parse().unwrap());
        response.body.resize(length, 0);
        stream.read_exact(&mut response.body).await.ok()?;
        Some(response)
    })
    .await
}

/// Like [`send`], for a test without an async runtime.
pub fn send_blocking(address: SocketAddr, bytes: impl AsRef<[u8]>) -> std::net::TcpStream {
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(TEST_TIMEOUT)).unwrap();
    stream.write_all(bytes.as_ref()).unwrap();
    stream
}

/// Reads the head of a response, and leaves the body in `stream`. Panics if there is no response.
pub fn read_head_blocking(stream: &mut impl Read) -> Response {
    let (mut head, mut byte) = (Vec::new(), [0]);
    while !head.ends_with(END_OF_HEAD) {
        stream.read_exact(&mut byte).expect("the server should send a response");
        head.extend(byte);
    }
    parse_head(&head)
}

fn parse_head(head: &[u8]) -> Response {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut parsed = httparse::Response::new(&mut headers);
    parsed.parse(head).expect("the response should be valid HTTP");
    let headers = parsed.headers.iter();
    let headers = headers.map(|it| (it.name.parse().unwrap(), it.value.try_into().unwrap()));
    Response { status: parsed.code.unwrap(), headers: headers.collect(), body: Vec::new() }
}
