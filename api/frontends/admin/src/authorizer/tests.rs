//! Tests of authentication and authorization.

use std::{
    net::IpAddr,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use heliograph_cluster_api::{
    ClusterServices,
    entities::{EntityError, EntityView},
};
use heliograph_server::ProblemCode;
use heliograph_testkit::{Interceptor, ReadCall, intercept};
use http::Request;

use super::*;
use crate::credentials::Credential;

const FILE_TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// An entity backend that can lose its quorum.
#[derive(Default)]
struct Backend {
    is_down: AtomicBool,
    reads: AtomicU64,
}

impl Interceptor for Backend {
    async fn read(&self, call: ReadCall<'_>) -> Result<EntityView, EntityError> {
        self.reads.fetch_add(1, Relaxed);
        if self.is_down.load(Relaxed) {
            Err(EntityError::Unavailable)
        } else {
            call.forward().await
        }
    }
}

/// One node's guard, and the credentials as a second node sees them.
struct Fixture {
    backend: Arc<Backend>,
    guard: Authorizer,
    other_node: Arc<Credentials>,
}

impl Fixture {
    fn new() -> Self {
        let cluster = heliograph_testkit::cluster();
        let backend = Arc::new(Backend::default());
        let other_node = Credentials::new(&cluster);
        let cluster =
            ClusterServices { entities: intercept(&cluster.entities, backend.clone()), ..cluster };
        let (token, cookie) = (AdminToken::from_text(FILE_TOKEN).unwrap(), Cookie::session(false));
        let credentials = Credentials::new(&cluster);
        let guard = Authorizer::new(token, credentials, cluster.entities, Some(cookie));
        Self { backend, guard, other_node }
    }

    async fn create(&self, kind: Kind, role: Role, expires: Option<u64>) -> String {
        let (name, owner) = (role.to_string(), String::new());
        let credential = Credential { name, role, owner, created: 0, expires };
        self.other_node.create(kind, &credential, None).await.unwrap()
    }

    async fn send(
        &self,
        method: &str,
        role: Option<&str>,
        headers: &[(&str, &str)],
    ) -> Result<(), ProblemCode> {
        let request = Request::builder().method(method);
        let request = headers.iter().fold(request, |it, (name, value)| it.header(*name, *value));
        let (mut parts, ()) = request.body(()).unwrap().into_parts();
        let operation = HttpOperation {
            id: "test".into(),
            role: role.map(str::to_owned),
            ..HttpOperation::default()
        };
        let address = IpAddr::from([192, 0, 2, 1]).into();
        let result = self.guard.authorize(&mut parts, address, Some(&operation)).await;
        result.map_err(|problem| problem.code())
    }

    async fn call(&self, token: &str, method: &str, role: &str) -> Result<(), ProblemCode> {
        self.send(method, Some(role), &[("authorization", &format!("Bearer {token}"))]).await
    }
}

#[tokio::test]
async fn route_without_valid_role_needs_admin() {
    let fixture = Fixture::new();
    for role in Role::ALL {
        let header = format!("Bearer {}", fixture.create(Kind::Token, role, None).await);
        for declared in [None, Some("misspelled")] {
            let result = fixture.send("GET", declared, &[("authorization", &header)]).await;
            assert_eq!(result.err(), (role != Role::Admin).then_some(codes::ACCESS_DENIED));
        }
    }
}

#[tokio::test]
async fn revoked_or_expired_token_is_rejected_despite_local_copy() {
    let fixture = Fixture::new();
    let token = fixture.create(Kind::Token, Role::Admin, Some(u64::MAX)).await;
    let expired = fixture.create(Kind::Token, Role::Viewer, Some(1)).await;
    fixture.guard.credentials.refresh().await.unwrap();
    assert_eq!(fixture.call(&token, "GET", "viewer").await, Ok(()));
    assert_eq!(fixture.call(&expired, "GET", "viewer").await, Err(codes::TOKEN_INVALID));
    fixture.other_node.delete(Kind::Token, |_, _| true).await.unwrap();
    assert_eq!(fixture.call(&token, "GET", "viewer").await, Err(codes::TOKEN_INVALID));
    fixture.backend.is_down.store(true, Relaxed);
    assert_eq!(fixture.call(&token, "GET", "viewer").await, Err(codes::NOT_READY));
}

#[tokio::test(start_paused = true)]
async fn without_quorum_named_token_only_reads_status_for_one_hour() {
    let fixture = Fixture::new();
    let token = fixture.create(Kind::Token, Role::Admin, None).await;
    fixture.guard.credentials.refresh().await.unwrap();
    fixture.backend.is_down.store(true, Relaxed);
    assert_eq!(fixture.call(&token, "GET", "viewer").await, Ok(()));
    for (method, role) in [("GET", "operator"), ("DELETE", "viewer"), ("POST", "admin")] {
        assert_eq!(fixture.call(&token, method, role).await, Err(codes::NOT_READY));
    }
    tokio::time::advance(Duration::from_secs(3600)).await;
    assert_eq!(fixture.call(&token, "GET", "viewer").await, Err(codes::NOT_READY));
    assert_eq!(fixture.call(FILE_TOKEN, "POST", "admin").await, Ok(()));
}

#[tokio::test]
async fn verified_token_reads_status_if_quorum_is_lost_before_the_first_refresh() {
    let fixture = Fixture::new();
    let token = fixture.create(Kind::Token, Role::Viewer, None).await;
    assert_eq!(fixture.call(&token, "GET", "viewer").await, Ok(()));
    fixture.backend.is_down.store(true, Relaxed);
    assert_eq!(fixture.call(&token, "GET", "viewer").await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn guessing_is_rate_limited_and_locks_out_no_operator() {
    let fixture = Fixture::new();
    let viewer = fixture.create(Kind::Token, Role::Viewer, None).await;
    let admin = fixture.create(Kind::Token, Role::Admin, None).await;
    fixture.guard.credentials.refresh().await.unwrap();
    assert_eq!(fixture.send("GET", None, &[]).await, Err(codes::TOKEN_MISSING));
    assert_eq!(fixture.call("guess", "GET", "viewer").await, Err(codes::TOKEN_INVALID));
    let (guess, reads) = (format!("hgt_{:064}", 0), fixture.backend.reads.load(Relaxed));
    for _ in 0..200 {
        assert!(fixture.call(&guess, "GET", "viewer").await.is_err());
    }
    assert!(fixture.backend.reads.load(Relaxed) - reads <= ADDRESS_FAILURE_RATE.burst.into());
    assert_eq!(fixture.call("guess", "GET", "viewer").await, Err(codes::RATE_LIMITED));
    // Each actor has its own limit, so a viewer cannot use up that of an admin.
    for token in [&viewer, &admin, FILE_TOKEN] {
        for _ in 0..ACTOR_RATE.burst {
            assert_eq!(fixture.call(token, "GET", "viewer").await, Ok(()));
        }
        assert_eq!(fixture.call(token, "GET", "viewer").await, Err(codes::RATE_LIMITED));
    }
}

#[tokio::test]
async fn session_cookie_works_only_from_console_page() {
    let mut fixture = Fixture::new();
    let secret = fixture.create(Kind::Session, Role::Admin, None).await;
    let cookie = format!("heliograph-session={secret}");
    let (cookie, console) = (("cookie", cookie.as_str()), (CSRF_HEADER, "1"));
    assert_eq!(fixture.send("POST", None, &[cookie, console]).await, Ok(()));
    for forged in [&[cookie][..], &[cookie, console, ("sec-fetch-site", "same-site")]] {
        assert_eq!(fixture.send("POST", None, forged).await, Err(codes::ACCESS_DENIED));
        assert_eq!(fixture.send("GET", None, forged).await, Err(codes::TOKEN_MISSING));
    }
    fixture.guard.cookie = None;
    assert_eq!(fixture.send("POST", None, &[cookie, console]).await, Err(codes::TOKEN_MISSING));
}
