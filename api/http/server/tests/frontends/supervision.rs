//! Tests of what a panic in a frontend's background task does to the server.

use std::time::Duration;

use futures_util::FutureExt as _;
use heliograph_cluster_api::entities::{EntityId, EntityKind};
use heliograph_http_testkit::TestServer;
use heliograph_server::{Frontend, FrontendContext, ServerBuilder};
use tokio::{sync::mpsc, time::timeout};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A frontend that only spawns tasks.
struct TaskFrontend<F>(F);

impl<F: FnOnce(&FrontendContext) + Send + Sync + 'static> Frontend for TaskFrontend<F> {
    fn name(&self) -> &'static str {
        "tasks"
    }

    fn register(self: Box<Self>, context: &FrontendContext, _: &mut ServerBuilder<'_>) {
        (self.0)(context);
    }
}

fn start(spawn: impl FnOnce(&FrontendContext) + Send + Sync + 'static) -> TestServer {
    TestServer::builder().frontend(TaskFrontend(spawn)).start()
}

#[tokio::test(start_paused = true)]
async fn entity_watch_restarts_after_panic_until_shutdown() {
    let (calls_tx, mut calls_rx) = mpsc::channel(8);
    let server = start(|context| {
        let entity = EntityId::new(EntityKind(1), "watched").unwrap();
        context.watch_entity("watch", entity, move || {
            calls_tx.try_send(()).unwrap();
            async { panic!("injected panic") }
        });
    });
    for _ in 0..3 {
        assert_eq!(timeout(TIMEOUT, calls_rx.recv()).await, Ok(Some(())));
    }
    server.shutdown.cancel();
    assert_eq!(timeout(TIMEOUT, calls_rx.recv()).await, Ok(None));
    assert_eq!(server.inner().failed().now_or_never(), None);
}

#[tokio::test(start_paused = true)]
async fn panic_in_critical_task_fails_server() {
    let server = start(|context| {
        context.tasks.spawn_critical("writer", async { panic!("injected panic") });
    });
    assert_eq!(timeout(TIMEOUT, server.inner().failed()).await, Ok("writer"));
}
