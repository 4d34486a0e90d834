//! Routes and authentication of the admin API.

use std::sync::Arc;

use heliograph_cluster_api::entities::{EntityHandler, NoopHandler};
use heliograph_server::{
    Frontend, FrontendContext, Port, Problem, Rate, RateLimiter, ServerBuilder, codes,
};
use http::{HeaderValue, header, request::Parts};
use tokio::time::Instant;
use utoipa_axum::routes;

use crate::{
    AdminToken,
    audit::{self, AUDIT, AuditLog},
    backup,
    ca::{self, CLUSTER_CA},
    cluster, console, desired,
    last_backup::{self, LAST_BACKUP},
};

/// Admin API rate limit, well above the needs of one operator with a dashboard and a script.
const RATE: Rate = Rate { per_second: 20, burst: 60 };

/// The frontend that serves the admin API and the web console.
#[derive(Debug)]
pub struct AdminFrontend(AdminToken);

impl AdminFrontend {
    /// Creates a frontend that accepts requests authenticated with `token`.
    pub fn new(token: AdminToken) -> Self {
        Self(token)
    }
}

/// Returns this crate's entity handlers. Every node must register them, even if the admin port is
/// disabled.
pub fn entity_handlers() -> Vec<Arc<dyn EntityHandler>> {
    [CLUSTER_CA, AUDIT, LAST_BACKUP]
        .map(|kind| Arc::new(NoopHandler(kind)) as Arc<dyn EntityHandler>)
        .into()
}

impl Frontend for AdminFrontend {
    fn name(&self) -> &'static str {
        "admin"
    }

    fn entity_handlers(&self) -> Vec<Arc<dyn EntityHandler>> {
        entity_handlers()
    }

    fn register(self: Box<Self>, context: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        console::register(builder);
        let (admin, entities) = (&context.cluster.admin, &context.cluster.entities);
        let (audit_log, audit_writer) = AuditLog::new(entities.clone());
        context.tasks.spawn_critical("audit-writer", audit_writer);
        last_backup::spawn_metric_updater(context);
        builder
            .routes(Port::Admin)
            .guard(&Arc::new(Authorizer::new(self.0)), Authorizer::authorize)
            .audit(&Arc::new(audit_log), AuditLog::record)
            .add("admin_audit", entities, routes!(audit::list))
            .add("admin_authority", entities, routes!(ca::status, ca::store, ca::remove))
            .add("admin_last_backup", entities, routes!(last_backup::read, last_backup::record))
            .add("admin_status", admin, routes!(cluster::status))
            .add("admin_apply", admin, routes!(desired::apply))
            .add("admin_init", admin, routes!(cluster::init))
            .add("admin_invite", admin, routes!(cluster::invite))
            .add("admin_replace", admin, routes!(cluster::replace))
            .add("admin_drain", admin, routes!(cluster::drain))
            .add("admin_undrain", admin, routes!(cluster::undrain))
            .add("admin_remove", admin, routes!(cluster::remove))
            .add("admin_salvage", admin, routes!(cluster::salvage))
            .add("admin_stuck", admin, routes!(cluster::pending_issues))
            .add("admin_repeat", admin, routes!(cluster::retry_dead_letter))
            .add("admin_drop", admin, routes!(cluster::drop_dead_letter))
            .add("admin_blob_loss", admin, routes!(cluster::accept_blob_loss))
            .add("admin_clock_confirm", admin, routes!(cluster::confirm_clock))
            .add("admin_clock_reset", admin, routes!(cluster::reset_clock))
            .add("admin_rebalance", admin, routes!(cluster::rebalance))
            .add("admin_split", admin, routes!(cluster::split_shard))
            .add("admin_finish_upgrade", admin, routes!(cluster::finish_upgrade))
            .add("admin_settings", admin, routes!(cluster::update_setting))
            .add("admin_quota", admin, routes!(cluster::set_quota))
            .add("admin_cut", admin, routes!(backup::start_backup))
            .add("admin_copy", admin, routes!(backup::wait_for_snapshot))
            .add("admin_piece", admin, routes!(backup::read_snapshot_chunk))
            .add("admin_blob", admin, routes!(backup::read_blob_chunk));
    }
}

/// Rate limiter key that separates authenticated from unauthenticated requests.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Caller {
    Operator,
    Unauthenticated,
}

/// The guard of the admin port.
struct Authorizer {
    token: AdminToken,
    limiter: RateLimiter<Caller>,
}

impl Authorizer {
    fn new(token: AdminToken) -> Self {
        Self { token, limiter: RateLimiter::new() }
    }

    /// Rejects requests without a valid admin token.
    ///
    /// Unauthenticated requests have a separate rate limit. This slows down token guessing without
    /// locking out operators.
    fn authorize(&self, parts: &Parts) -> Result<(), Problem> {
        let now = Instant::now();
        let rejection = match heliograph_server::bearer_token(&parts.headers) {
            Ok(token) if self.token.verify(token.expose()) => {
                return self.limiter.acquire(&Caller::Operator, RATE, now).check();
            }
            Ok(_) => Problem::from(codes::TOKEN_INVALID).detail(
                "The admin token is not valid. Send the token from the node's \
                     `admin.token-file`.",
            ),
            Err(problem) => problem.detail(
                "Send `Authorization: Bearer <TOKEN>` with the token from the node's \
                     `admin.token-file`.",
            ),
        };
        self.limiter.acquire(&Caller::Unauthenticated, RATE, now).check()?;
        let realm = HeaderValue::from_static("Bearer realm=\"heliograph-admin\"");
        Err(rejection.header(header::WWW_AUTHENTICATE, realm))
    }
}

#[cfg(test)]
mod tests {

    use http::Request;

    use super::*;

    #[test]
    fn token_guessing_is_rate_limited_separately_from_operators() {
        let secret = "0123456789abcdef".repeat(2);
        let token = AdminToken::from_text(&secret).unwrap();
        let state = Authorizer::new(token);
        let authorize = |token: Option<&str>| {
            let mut request = Request::builder();
            if let Some(token) = token {
                request = request.header("authorization", format!("Bearer {token}"));
            }
            let (parts, ()) = request.body(()).unwrap().into_parts();
            state.authorize(&parts).map_err(|problem| problem.code())
        };
        assert_eq!(authorize(None), Err(codes::TOKEN_MISSING));
        assert_eq!(authorize(Some("guess")), Err(codes::TOKEN_INVALID));
        let guesses = (0..1_000).map(|_| authorize(Some("guess")));
        assert!(guesses.into_iter().any(|result| result == Err(codes::RATE_LIMITED)));
        assert_eq!(authorize(Some(&secret)), Ok(()));
        let operator = (0..1_000).map(|_| authorize(Some(&secret)));
        assert!(operator.into_iter().any(|result| result == Err(codes::RATE_LIMITED)));
        assert_eq!(
            authorize(Some("guess")),
            Err(codes::RATE_LIMITED),
            "token guesses should still be rate limited"
        );
    }
}
