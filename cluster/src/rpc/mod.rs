//! Typed requests between nodes.
//!
//! A request is a type that implements [`Request`], which names its response and contains its
//! handler. [`call`] sends a request to any node, and `node::endpoints` lists the requests that a
//! node serves. Only Raft has its own encoding.
//!
//! An encoded request is the service tag, the version byte, the length of the request's name, that
//! name, and the request as MessagePack. An encoded response is the version byte and MessagePack.

pub(crate) mod endpoints;
pub(crate) mod heartbeat;
pub(crate) mod join;
pub(crate) mod service_tag;

use std::{
    marker::PhantomData,
    sync::atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use heliograph_transport::{CallError, GuestCallError, Lane, Network, NodeId};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use crate::telemetry::metrics;

/// Protocol version, which precedes each request, response and notice.
const VERSION: u8 = 1;
/// Initial buffer size for a request or notice. Most of them fit without reallocation.
const REQUEST_BUFFER_BYTES: usize = 256;
/// Initial buffer size for a response. Most responses are short confirmations.
const RESPONSE_BUFFER_BYTES: usize = 64;

/// A request that one node sends to another node, or to itself.
pub(crate) trait Request: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The unique name that identifies the request on the wire.
    const NAME: &'static str;
    /// Whether the request and its response are encoded with the names of their fields. Names let
    /// a release ignore the fields that the next release adds, but take more time and space.
    const HAS_FIELD_NAMES: bool = true;
    /// The component of the receiving node that the handler uses.
    type Handler: Sync + 'static;
    type Response: Serialize + DeserializeOwned + Send;

    /// Handles the request on the receiving node. Returning `None` fails the call with
    /// [`CallError::Rejected`].
    fn handle(
        self,
        handler: &Self::Handler,
        call: Call,
    ) -> impl Future<Output = Option<Self::Response>> + Send;

    /// Returns the size of any large content in the request, so that encoding copies it only once.
    fn content_bytes(&self) -> usize {
        0
    }

    /// Like [`Self::content_bytes`], for a response.
    fn response_bytes(_response: &Self::Response) -> usize {
        0
    }
}

/// The sender and the deadline of the request that is being handled.
#[derive(Clone, Copy)]
pub(crate) struct Call {
    pub(crate) from: NodeId,
    pub(crate) deadline: Instant,
}

/// Sends a request to node `to`. If that is this node, passes the request to `handler` without
/// encoding it.
pub(crate) async fn call<R: Request>(
    network: &dyn Network,
    handler: &R::Handler,
    (to, lane): (NodeId, Lane),
    request: R,
    deadline: Instant,
) -> Result<R::Response, CallError> {
    if to != network.local_id() {
        return Encoded::new(&request).send(network, to, lane, deadline).await;
    }
    let call = Call { from: to, deadline };
    request.handle(handler, call).await.ok_or(CallError::Rejected(to))
}

/// Sends a request to the node at `address`, which need not be a peer. Returns that node's id and
/// its response.
pub(crate) async fn call_as_guest<R: Request>(
    network: &dyn Network,
    address: &str,
    request: &R,
    deadline: Instant,
) -> Result<(NodeId, R::Response), GuestCallError> {
    let (node, bytes) =
        network.call_as_guest(address, Encoded::new(request).bytes, deadline).await?;
    Ok((node, read_response::<R>(&bytes).ok_or(GuestCallError::NoResponse)?))
}

/// An encoded request, which can be sent to other nodes any number of times.
pub(crate) struct Encoded<R> {
    pub(crate) bytes: Bytes,
    request: PhantomData<R>,
}

impl<R: Request> Encoded<R> {
    pub(crate) fn new(request: &R) -> Self {
        Self::from_fields(request, request.content_bytes())
    }

    /// Encodes a request from its borrowed fields, which must have the same encoding as `R`.
    pub(crate) fn from_fields(fields: &impl Serialize, content_bytes: usize) -> Self {
        let mut buffer =
            service_tag::buffer(service_tag::REQUEST, REQUEST_BUFFER_BYTES + content_bytes);
        buffer.extend([VERSION, R::NAME.len() as u8]);
        buffer.extend(R::NAME.as_bytes());
        write::<R>(&mut buffer, fields);
        Self { bytes: buffer.into(), request: PhantomData }
    }

    /// Sends the request to a peer. The request is queued before this function returns.
    pub(crate) fn send(
        &self,
        network: &dyn Network,
        to: NodeId,
        lane: Lane,
        deadline: Instant,
    ) -> impl Future<Output = Result<R::Response, CallError>> + use<R> {
        let response = network.call(to, lane, self.bytes.clone(), deadline);
        // A peer whose response is unreadable may have processed the request, and
        // `ConnectionLost` has that meaning.
        async move { read_response::<R>(&response.await?).ok_or(CallError::ConnectionLost(to)) }
    }
}

/// Splits an encoded request into its name and its encoded fields.
pub(crate) fn split_request(bytes: &[u8]) -> Option<(&str, &[u8])> {
    let [service_tag::REQUEST, VERSION, name_bytes, rest @ ..] = bytes else { return None };
    let (name, fields) = rest.split_at_checked(usize::from(*name_bytes))?;
    Some((str::from_utf8(name).ok()?, fields))
}

/// Encodes the response to a request of type `R`.
pub(crate) fn encode_response<R: Request>(response: &R::Response) -> Bytes {
    let mut buffer = Vec::with_capacity(RESPONSE_BUFFER_BYTES + R::response_bytes(response));
    buffer.push(VERSION);
    write::<R>(&mut buffer, response);
    buffer.into()
}

/// Decodes the response to a request of type `R`, and reports a malformed response.
pub(crate) fn read_response<R: Request>(bytes: &[u8]) -> Option<R::Response> {
    let response = decode(bytes);
    if response.is_none() {
        report_protocol_error(R::NAME, "cannot decode the response");
    }
    response
}

/// Encodes a one-way message with its service tag, and without field names.
pub(crate) fn encode_notice(tag: u8, notice: &impl Serialize, content_bytes: usize) -> Bytes {
    let mut buffer = service_tag::buffer(tag, REQUEST_BUFFER_BYTES + content_bytes);
    buffer.push(VERSION);
    rmp_serde::encode::write(&mut buffer, notice)
        .expect("encoding plain data into memory cannot fail");
    buffer.into()
}

/// Decodes a response, or a notice without its service tag. Returns `None` for an unknown version
/// or a malformed message.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    rmp_serde::from_slice(bytes.strip_prefix(&[VERSION])?).ok()
}

fn write<R: Request>(buffer: &mut Vec<u8>, value: &impl Serialize) {
    // The condition is a constant, so only one of the two encoders is compiled for each request.
    let result = if R::HAS_FIELD_NAMES {
        rmp_serde::encode::write_named(buffer, value)
    } else {
        rmp_serde::encode::write(buffer, value)
    };
    result.expect("encoding plain data into memory cannot fail");
}

/// Counts and logs a violation of the protocol, which means a bug or an incompatible release.
///
/// Callers may repeat a request quickly, so only the 1st, 2nd, 4th, 8th and so on are logged. The
/// decoder's own error is not logged, because it can quote private data.
pub(crate) fn report_protocol_error(request: &str, problem: &'static str) {
    static TOTAL: AtomicU64 = AtomicU64::new(0);
    ::metrics::counter!(metrics::PROTOCOL_ERRORS_TOTAL).increment(1);
    let total = TOTAL.fetch_add(1, Ordering::Relaxed) + 1;
    if total.is_power_of_two() {
        tracing::error!(request, problem, total, "protocol error between nodes (this is a bug)");
    }
}

#[cfg(test)]
mod tests;
