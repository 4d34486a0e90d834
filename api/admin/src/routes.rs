//! Routes and authentication of the admin API.

use std::{str::FromStr, sync::Arc};

use heliograph_cluster_api::{
    Quota,
    admin::{
        AdminCommand, AdminOutcome, ClockAction, ClusterAdmin, DeadLetterAction, DeadLetterId,
        DrainUntil, NodeNumber, SalvageAction,
    },
    entities::{EntityHandler, NoopHandler},
    model::DeviceId,
};
use heliograph_server::{
    Frontend, FrontendContext, HttpResponse, Port, Problem, Rate, RateLimiter, RequestContext,
    ServerBuilder, codes, json_response,
};
use http::{HeaderValue, Method, StatusCode, header, request::Parts};
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use crate::{
    AdminToken,
    audit::{AUDIT, AuditLog},
    backup,
    ca::{CLUSTER_CA, CaStore},
    console::Console,
    deadline::deadline,
    error::to_problem,
    last_backup::{self, LAST_BACKUP, LastBackupStore},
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
        Console::register(builder);
        let ca_store = Arc::new(CaStore(context.cluster.entities.clone()));
        let (audit, audit_writer) = AuditLog::new(context.cluster.entities.clone());
        let audit = Arc::new(audit);
        context.tasks.spawn_critical("audit-writer", audit_writer);
        last_backup::spawn_metric_updater(context);
        let last_backup = Arc::new(LastBackupStore(context.cluster.entities.clone()));
        let state = Arc::new(AdminState::new(self.0, Arc::clone(&context.cluster.admin)));
        builder
            .routes(Port::Admin)
            .guard(&state, AdminState::authorize)
            .audit(&audit, AuditLog::record)
            .get("/admin/v1/audit", "admin_audit", &audit, AuditLog::list)
            .get("/admin/v1/authority", "admin_authority", &ca_store, CaStore::status)
            .route(Method::PUT, "/admin/v1/authority", "admin_authority", &ca_store, CaStore::store)
            .route(
                Method::DELETE,
                "/admin/v1/authority",
                "admin_authority",
                &ca_store,
                CaStore::delete,
            )
            .get("/admin/v1/backup", "admin_last_backup", &last_backup, LastBackupStore::get)
            .post("/admin/v1/backup", "admin_backup", &last_backup, LastBackupStore::record)
            .get("/admin/v1/status", "admin_status", &state, AdminState::status)
            .post("/admin/v1/nodes/{node}/invite", "admin_invite", &state, AdminState::invite)
            .post("/admin/v1/nodes/{node}/replace", "admin_replace", &state, AdminState::replace)
            .post("/admin/v1/nodes/{node}/drain", "admin_drain", &state, AdminState::drain)
            .post("/admin/v1/nodes/{node}/undrain", "admin_undrain", &state, AdminState::undrain)
            .post("/admin/v1/nodes/{node}/remove", "admin_remove", &state, AdminState::remove)
            .post("/admin/v1/nodes/{node}/salvage", "admin_salvage", &state, AdminState::salvage)
            .get("/admin/v1/stuck", "admin_stuck", &state, AdminState::pending_issues)
            .post(
                "/admin/v1/stuck/{message}/repeat",
                "admin_repeat",
                &state,
                AdminState::retry_dead_letter,
            )
            .post(
                "/admin/v1/stuck/{message}/drop",
                "admin_drop",
                &state,
                AdminState::drop_dead_letter,
            )
            .post(
                "/admin/v1/blobs/accept-loss",
                "admin_blob_loss",
                &state,
                AdminState::accept_blob_loss,
            )
            .post(
                "/admin/v1/clock/confirm",
                "admin_clock_confirm",
                &state,
                AdminState::confirm_clock,
            )
            .post("/admin/v1/clock/reset", "admin_clock_reset", &state, AdminState::reset_clock)
            .post("/admin/v1/rebalance", "admin_rebalance", &state, AdminState::rebalance)
            .post(
                "/admin/v1/finish-upgrade",
                "admin_finish_upgrade",
                &state,
                AdminState::finish_upgrade,
            )
            .post("/admin/v1/settings", "admin_settings", &state, AdminState::update_setting)
            .post("/admin/v1/devices/quota", "admin_quota", &state, AdminState::set_quota)
            .post("/admin/v1/backup/cut", "admin_cut", &state, AdminState::start_backup)
            .post("/admin/v1/backup/copies", "admin_copy", &state, AdminState::wait_for_snapshot)
            .post("/admin/v1/backup/pieces", "admin_piece", &state, AdminState::read_snapshot_chunk)
            .post("/admin/v1/backup/blobs", "admin_blob", &state, AdminState::read_blob_chunk);
    }
}

/// Rate limiter key that separates authenticated from unauthenticated requests.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Caller {
    Operator,
    Unauthenticated,
}

/// Shared state of the admin API handlers.
struct AdminState {
    token: AdminToken,
    admin: Arc<dyn ClusterAdmin>,
    limiter: RateLimiter<Caller>,
}

/// Request body for inviting a node.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct InviteRequest {
    address: String,
    #[serde(default)]
    zone: String,
}

/// Optional request body for draining a node.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct DrainRequest {
    #[serde(default)]
    until: DrainUntil,
}

/// Request body for recovering (salvaging) messages from a replica whose data no longer matches its
/// Raft group. Such a replica's data is kept separately, in quarantine.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SalvageRequest {
    action: SalvageAction,
}

/// Request body for setting a device's quota.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct QuotaRequest {
    device: DeviceId,
    quota: Quota,
}

impl AdminState {
    fn new(token: AdminToken, admin: Arc<dyn ClusterAdmin>) -> Self {
        Self { token, admin, limiter: RateLimiter::new() }
    }

    async fn status(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let status = self.admin.status(deadline()).await.map_err(to_problem)?;
        Ok(json_response(StatusCode::OK, &status))
    }

    async fn invite(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let node = node(ctx)?;
        let InviteRequest { address, zone } = ctx
            .json("Send {\"address\": \"host:port\", \"zone\": \"…\"}. The zone is optional.")
            .await?;
        self.execute(AdminCommand::Invite { node, address, zone }).await
    }

    async fn replace(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        self.execute(AdminCommand::Replace { node: node(ctx)? }).await
    }

    async fn drain(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        const HINT: &str = "Send an empty body, or send {\"until\": …} to choose when the drain ends. `until` \
             must be \"restart\" or \"undrain\".";
        let node = node(ctx)?;
        let DrainRequest { until } =
            if ctx.has_body() { ctx.json(HINT).await? } else { DrainRequest::default() };
        self.execute(AdminCommand::Drain { node, until }).await
    }

    async fn undrain(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        self.execute(AdminCommand::Undrain { node: node(ctx)? }).await
    }

    async fn remove(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        self.execute(AdminCommand::Remove { node: node(ctx)? }).await
    }

    async fn salvage(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let node = node(ctx)?;
        let hint = "Send {\"action\": …}, where `action` is \"replay\", \"discard\" or \
             \"force-discard\".";
        let SalvageRequest { action } = ctx.json(hint).await?;
        let deadline = Instant::now() + backup::SNAPSHOT_TIMEOUT;
        let report = self.admin.salvage(node, action, deadline).await.map_err(to_problem)?;
        tracing::info!(node, ?action, ?report, "salvage finished");
        Ok(json_response(StatusCode::OK, &report))
    }

    async fn pending_issues(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let pending_issues = self.admin.pending_issues(deadline()).await.map_err(to_problem)?;
        Ok(json_response(StatusCode::OK, &pending_issues))
    }

    async fn retry_dead_letter(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let message = match ctx.path_param("message") {
            Some("all") => None,
            _ => Some(numeric_param(ctx, "message")?),
        };
        self.resolve_dead_letters(message, DeadLetterAction::Retry).await
    }

    async fn drop_dead_letter(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        self.resolve_dead_letters(Some(numeric_param(ctx, "message")?), DeadLetterAction::Drop)
            .await
    }

    async fn resolve_dead_letters(
        &self,
        message: Option<DeadLetterId>,
        resolution: DeadLetterAction,
    ) -> Result<HttpResponse, Problem> {
        let count = self
            .admin
            .resolve_dead_letters(message, resolution, deadline())
            .await
            .map_err(to_problem)?;
        tracing::info!(
            action = ?resolution,
            count,
            "operator retried or dropped dead letters (internal messages that keep failing)"
        );
        Ok(json_response(StatusCode::OK, &json!({ "outcome": "done", "count": count })))
    }

    async fn accept_blob_loss(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let count = self.admin.accept_blob_loss(deadline()).await.map_err(to_problem)?;
        tracing::info!(
            count,
            "operator accepted the loss of blobs (stored files or large messages)"
        );
        Ok(json_response(StatusCode::OK, &json!({ "outcome": "done", "count": count })))
    }

    async fn confirm_clock(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        self.adjust_clock(ClockAction::Confirm).await
    }

    async fn reset_clock(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        self.adjust_clock(ClockAction::Reset).await
    }

    async fn adjust_clock(&self, action: ClockAction) -> Result<HttpResponse, Problem> {
        let count = self.admin.adjust_clock(action, deadline()).await.map_err(to_problem)?;
        tracing::info!(action = action.name(), count, "operator adjusted the cluster clock");
        Ok(json_response(StatusCode::OK, &json!({ "outcome": "done", "count": count })))
    }

    async fn rebalance(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        self.admin.rebalance(deadline()).await.map_err(to_problem)?;
        tracing::info!(action = "rebalance", "admin command accepted");
        Ok(json_response(StatusCode::OK, &json!({ "outcome": "begun" })))
    }

    async fn finish_upgrade(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        self.execute(AdminCommand::FinishUpgrade).await
    }

    async fn update_setting(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let setting = ctx.json("Send one of the settings in docs/reference/admin-http.md.").await?;
        self.execute(AdminCommand::Set { setting }).await
    }

    async fn set_quota(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let hint = "Send {\"device\": \"…\", \"quota\": {…}}. The fields of `quota` are described in \
             docs/reference/admin-http.md.";
        let QuotaRequest { device, quota } = ctx.json(hint).await?;
        self.execute(AdminCommand::SetQuota { device, quota }).await
    }

    async fn start_backup(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        backup::start_backup(self.admin.as_ref()).await
    }

    async fn wait_for_snapshot(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        backup::wait_for_snapshot(self.admin.as_ref(), ctx).await
    }

    async fn read_snapshot_chunk(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        backup::read_snapshot_chunk(self.admin.as_ref(), ctx, deadline()).await
    }

    async fn read_blob_chunk(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        backup::read_blob_chunk(self.admin.as_ref(), ctx, deadline()).await
    }

    /// Executes an admin command and logs its action, target node and outcome.
    async fn execute(&self, command: AdminCommand) -> Result<HttpResponse, Problem> {
        let (action, node) = (command.name(), command.node());
        match self.admin.execute(command, deadline()).await {
            Ok(outcome) => {
                tracing::info!(action, node, "admin command accepted");
                let body = match outcome {
                    AdminOutcome::Token(token) => {
                        json!({ "outcome": "done", "token": token.expose() })
                    }
                    AdminOutcome::Started => json!({ "outcome": "begun" }),
                    AdminOutcome::Done => json!({ "outcome": "done" }),
                };
                Ok(json_response(StatusCode::OK, &body))
            }
            Err(error) => {
                tracing::info!(action, node, %error, "admin command failed");
                Err(to_problem(error))
            }
        }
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

fn node(ctx: &RequestContext) -> Result<NodeNumber, Problem> {
    numeric_param(ctx, "node")
}

/// Parses a numeric path parameter. Rejects non-canonical forms such as "+4" and "04".
fn numeric_param<N: FromStr + ToString>(ctx: &RequestContext, name: &str) -> Result<N, Problem> {
    let text = ctx.path_param(name).unwrap_or_default();
    let number = text.parse().ok().filter(|number: &N| number.to_string() == text);
    let not_found = || {
        Problem::from(codes::NOT_FOUND).detail(
            "The path contains an invalid number. See docs/reference/admin-http.md for valid \
             paths.",
        )
    };
    number.ok_or_else(not_found)
}

#[cfg(test)]
mod tests {

    use http::Request;

    use super::*;

    #[test]
    fn token_guessing_is_rate_limited_separately_from_operators() {
        let secret = "0123456789abcdef".repeat(2);
        let token = AdminToken::from_text(&secret).unwrap();
        let state = AdminState::new(token, heliograph_testkit::cluster().admin);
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
