//! What the door answers, and where.

use std::{sync::Arc, time::Duration};

use heliograph_contracts::entities::{Domain, Untold};
use heliograph_server::{Answer, Answers, Call, Door, House, Port, Problem, Security, answer_json};
use http::{Method, StatusCode};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::{
    blobs::BlobHandler,
    config::{Config, Inbox},
    connection,
    desk::Desk,
    dht::{self, TOLD},
    hidden::{self, HIDDEN},
    identity::Identity,
    metrics::METRICS,
    records::{Authors, Tags, rows::SERVER},
    storage::{self, lease::LedgerHandler},
    users::USERS,
    websocket,
};

/// By which clients name the protocol.
const PROTOCOL: &str = "mosaic";
/// Between two looks for the cluster.
const PAUSE: Duration = Duration::from_millis(200);

/// The door, before it is opened.
#[derive(Debug)]
pub struct Mosaic(pub Config);

impl Door for Mosaic {
    fn name(&self) -> &'static str {
        "mosaic"
    }

    fn domains(&self) -> Vec<Arc<dyn Domain>> {
        domains()
    }

    fn open(self: Box<Self>, house: &House, answers: &mut Answers<'_>) {
        answers.measure(METRICS);
        answers.describe(include_str!("../openapi.json"));
        let identity = Arc::new(Identity::default());
        let known = CancellationToken::new();
        let security = Security::Keys(Arc::clone(&identity) as _, known.clone());
        let desk =
            Arc::new(Desk::new(&self.0, identity, house.cluster.clone(), answers.limit_cpu()));
        dht::begin(house, &desk);
        house.run(introduce(Arc::clone(&desk), known));
        answers
            .on(Port::Clients)
            .get("/api/v1/mosaic", "mosaic", &desk, Desk::describe)
            .get("/mosaic/{key}", "mosaic_page", &desk, Desk::page)
            .get("/mosaic/style.css", "mosaic_page", &desk, Desk::style)
            .websocket(
                websocket::PATH,
                websocket::SUBPROTOCOL,
                websocket::config(),
                &desk,
                websocket::accept,
            );
        let (hidden, one) = ("/admin/v1/mosaic/hidden", "/admin/v1/mosaic/hidden/{key}");
        answers
            .on(Port::Operators)
            .get(hidden, "admin_mosaic", &desk, Desk::list_hidden)
            .route(Method::PUT, one, "admin_mosaic", &desk, Desk::hide)
            .route(Method::DELETE, one, "admin_mosaic", &desk, Desk::show);
        let (users, one) = ("/admin/v1/mosaic/users", "/admin/v1/mosaic/users/{key}");
        answers
            .on(Port::Operators)
            .get(users, "admin_mosaic", &desk, Desk::list_users)
            .route(Method::PUT, one, "admin_mosaic", &desk, Desk::add_user)
            .route(Method::DELETE, one, "admin_mosaic", &desk, Desk::remove_user);
        let path = "/admin/v1/mosaic/unapproved";
        let approve = "/admin/v1/mosaic/unapproved/{key}/approve";
        let decline = "/admin/v1/mosaic/unapproved/{key}/decline";
        answers
            .on(Port::Operators)
            .get("/admin/v1/mosaic/log", "admin_mosaic", &desk, Desk::list_log)
            .get(path, "admin_mosaic", &desk, Desk::list_unapproved)
            .route(Method::POST, approve, "admin_mosaic", &desk, Desk::approve)
            .route(Method::POST, decline, "admin_mosaic", &desk, Desk::decline);
        storage::start(house, answers, &desk);
        if self.0.inbox == Inbox::Moderated {
            house.run(Arc::clone(&desk).count_unapproved());
        }
        let following = Arc::clone(&desk);
        house.follow(hidden::list(), move || {
            let desk = Arc::clone(&following);
            async move { desk.look_at_hidden().await }
        });
        let (listen, shared) = (self.0.listen, Arc::clone(&desk));
        answers.listen(PROTOCOL, listen, security.clone(), None, move |stream, visitor| {
            connection::serve_stream(stream, visitor, Arc::clone(&shared))
        });
        answers.listen_quic(PROTOCOL, listen, security, move |session, visitor| {
            connection::serve(session, visitor, Arc::clone(&desk))
        });
    }
}

/// Who receives what its entities are told: each node has them, also one without the door.
pub fn domains() -> Vec<Arc<dyn Domain>> {
    vec![
        Arc::new(Authors),
        Arc::new(Tags),
        Arc::new(Untold(SERVER)),
        Arc::new(Untold(HIDDEN)),
        Arc::new(BlobHandler),
        Arc::new(LedgerHandler),
        Arc::new(Untold(USERS)),
        Arc::new(Untold(TOLD)),
    ]
}

/// Without its key nobody can connect: `known` falls once it is there.
async fn introduce(desk: Arc<Desk>, known: CancellationToken) {
    while desk.key().await.is_err() {
        tokio::time::sleep(PAUSE).await;
    }
    known.cancel();
}

impl Desk {
    /// By what clients know the server.
    async fn describe(&self, _: &mut Call) -> Result<Answer, Problem> {
        let key = self.key().await?.to_string();
        Ok(answer_json(StatusCode::OK, &json!({ "server_key": key, "urls": self.urls })))
    }
}
