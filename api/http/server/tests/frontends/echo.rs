//! A minimal frontend for tests.
//!
//! It echoes data over HTTP, WebSocket, TCP, TLS and QUIC, and stores the number of echoes in the
//! cluster.

use std::{
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::extract::State;
use bytes::Bytes;
use heliograph_cluster_api::entities::{
    ChangeError, Entities, EntityId, EntityKind, IdempotencyKey, Transaction, TxnError,
};
use heliograph_server::{
    Frontend, FrontendContext, IdempotencyHeader, Io, Json, Path, Port, Problem, RequestBody,
    Security, ServerBuilder, codes, problems,
};
use heliograph_websocket::{self as websocket, Protocol, SendBuffer, codec::Flow};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::Instant,
};
use utoipa_axum::routes;

/// A test frontend that echoes what it receives. The fields are the address and the TLS settings of
/// its own listener.
pub(crate) struct EchoFrontend(pub(crate) SocketAddr, pub(crate) Security);

impl Frontend for EchoFrontend {
    fn name(&self) -> &'static str {
        "echo"
    }

    fn register(self: Box<Self>, context: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        let state = Arc::new(EchoState(context.cluster.entities.clone()));
        let config = websocket::WebSocketConfig::default();
        builder
            .routes(Port::Client)
            .add("echo", &state, routes!(echo, echo_again, get_count))
            .websocket("/echo", "echo", config, &state, |state, _| {
                Ok(Box::new(EchoProtocol { state: Arc::clone(state), pending: None }))
            });
        let serve = move |mut stream: Box<dyn Io>, _| {
            let state = Arc::clone(&state);
            async move {
                let mut line = [0; 5];
                while stream.read_exact(&mut line).await.is_ok() {
                    state.increment("stream", state.0.new_idempotency_key()).await.unwrap();
                    stream.write_all(&line).await.unwrap();
                    stream.flush().await.unwrap();
                }
            }
        };
        let plaintext_networks = vec!["127.0.0.1".parse().unwrap()];
        let Self(address, security) = *self;
        builder.listen("echo", address, security.clone(), Some(plaintext_networks), serve.clone());
        builder.listen_quic("echo", address, security, move |connection, conn| {
            let serve = serve.clone();
            async move {
                if let Some(stream) = connection.accept_bi().await {
                    serve(stream, conn).await;
                }
            }
        });
    }
}

struct EchoState(Entities);

problems!(ClusterProblems: codes::NOT_READY, codes::UNAVAILABLE);

/// Echo the request body and count it.
#[utoipa::path(
    post,
    path = "/echo/{who}",
    params(IdempotencyHeader),
    request_body(content = String, content_type = "text/plain"),
    responses((status = 200, body = String), codes::LENGTH_REQUIRED, ClusterProblems),
)]
async fn echo(
    State(state): State<Arc<EchoState>>,
    Path(who): Path<String>,
    idempotency: IdempotencyHeader,
    body: RequestBody,
) -> Result<Bytes, Problem> {
    let body = body.bytes(1000).await?;
    state.increment(&who, idempotency.key(&who, &state.0)?).await?;
    Ok(body)
}

/// Echo the request body with another method.
#[utoipa::path(put, path = "/echo/{who}", responses((status = 200, body = String)))]
async fn echo_again(
    state: State<Arc<EchoState>>,
    who: Path<String>,
    idempotency: IdempotencyHeader,
    body: RequestBody,
) -> Result<Bytes, Problem> {
    echo(state, who, idempotency, body).await
}

/// Get the number of echoes.
#[utoipa::path(get, path = "/echo/{who}", responses((status = 200, body = i64), ClusterProblems))]
async fn get_count(
    State(state): State<Arc<EchoState>>,
    Path(who): Path<String>,
) -> Result<Json<i64>, Problem> {
    let count =
        |txn: &mut Transaction<'_>| Ok::<_, TxnError>(txn.get("echoed")?.unwrap_or_default());
    Ok(Json(state.0.read(&entity(&who), deadline(), count).await?))
}

impl EchoState {
    async fn increment(
        &self,
        name: &str,
        idempotency_key: IdempotencyKey,
    ) -> Result<(), ChangeError<TxnError>> {
        let change = |txn: &mut Transaction<'_>| {
            txn.increment("echoed", 1, 0..=i64::MAX);
            Ok(())
        };
        self.0.transact(&entity(name), idempotency_key, deadline(), change).await
    }
}

fn entity(name: &str) -> EntityId {
    EntityId::new(EntityKind(60_000), name).unwrap()
}

fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(5)
}

/// WebSocket protocol that counts each message and then echoes it.
struct EchoProtocol {
    state: Arc<EchoState>,
    pending: Option<Pin<Box<dyn Future<Output = EchoMessage> + Send>>>,
}

enum EchoMessage {
    Text(String),
    Binary(Vec<u8>),
}

impl EchoProtocol {
    /// Starts incrementing the stored echo counter for `message`. Pauses WebSocket input until the
    /// counter is updated and the message has been echoed.
    fn count(&mut self, message: EchoMessage) -> Flow {
        let state = Arc::clone(&self.state);
        self.pending = Some(Box::pin(async move {
            state.increment("websocket", state.0.new_idempotency_key()).await.unwrap();
            message
        }));
        Flow::Pause
    }
}

impl Protocol for EchoProtocol {
    fn on_text(&mut self, text: &str, _: &mut SendBuffer, _: &mut Context<'_>) -> Flow {
        self.count(EchoMessage::Text(text.to_owned()))
    }

    fn on_binary(&mut self, bytes: &[u8], _: &mut SendBuffer, _: &mut Context<'_>) -> Flow {
        self.count(EchoMessage::Binary(bytes.to_vec()))
    }

    fn is_ready_for_input(&self) -> bool {
        self.pending.is_none()
    }

    fn poll(&mut self, out: &mut SendBuffer, cx: &mut Context<'_>) {
        let poll = self.pending.as_mut().map(|pending| pending.as_mut().poll(cx));
        if let Some(Poll::Ready(message)) = poll {
            self.pending = None;
            match message {
                EchoMessage::Text(text) => out.push_text(text.as_bytes()),
                EchoMessage::Binary(bytes) => out.push_binary(&bytes),
            }
        }
    }
}
