//! Routes of the operators' port.

use std::{str::FromStr, sync::Arc};

use heliograph_contracts::{
    Quota,
    admin::{
        AdminCommand, AdminOutcome, ClockAction, ClusterAdmin, DrainEnd, MessageNumber, NodeNumber,
        Resolution, SalvageAction,
    },
    entities::{Domain, Untold},
    model::DeviceId,
};
use heliograph_server::{
    Answer, Answers, Call, Door, House, Port, Problem, Rate, RateLimiter, answer_json, codes,
};
use http::{HeaderValue, Method, StatusCode, header, request::Parts};
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use crate::{
    AdminToken,
    audit::{AUDIT, Audit},
    authority::{AUTHORITY, Care},
    backup,
    console::Console,
    deadline::deadline,
    last_backup::{self, LAST_BACKUP, LastBackup},
    refusal::problem,
};

/// What one person with a dashboard and a script does not reach.
const RATE: Rate = Rate { per_second: 20, burst: 60 };

/// The door, before it is opened.
#[derive(Debug)]
pub struct Admin(AdminToken);

impl Admin {
    /// Lets in who has `token`.
    pub fn new(token: AdminToken) -> Self {
        Self(token)
    }
}

/// Who receives what its entities are told: each node has them, also one without the door.
pub fn domains() -> Vec<Arc<dyn Domain>> {
    [AUTHORITY, AUDIT, LAST_BACKUP].map(|kind| Arc::new(Untold(kind)) as Arc<dyn Domain>).into()
}

impl Door for Admin {
    fn name(&self) -> &'static str {
        "admin"
    }

    fn domains(&self) -> Vec<Arc<dyn Domain>> {
        domains()
    }

    fn open(self: Box<Self>, house: &House, answers: &mut Answers<'_>) {
        let console = Arc::new(Console);
        answers
            .on(Port::Operators)
            .for_everybody()
            .get("/", "console", &console, Console::index)
            .get("/{file}", "console", &console, Console::file);
        let care = Arc::new(Care(house.cluster.entities.clone()));
        let (audit, write) = Audit::new(house.cluster.entities.clone());
        let audit = Arc::new(audit);
        house.run(write);
        last_backup::measure(house);
        let last_backup = Arc::new(LastBackup(house.cluster.entities.clone()));
        let desk = Arc::new(Desk::new(self.0, Arc::clone(&house.cluster.admin)));
        answers
            .on(Port::Operators)
            .guard(&desk, Desk::authorize)
            .audit(&audit, Audit::hear)
            .get("/admin/v1/audit", "admin_audit", &audit, Audit::list)
            .get("/admin/v1/authority", "admin_authority", &care, Care::tell)
            .route(Method::PUT, "/admin/v1/authority", "admin_authority", &care, Care::keep)
            .route(Method::DELETE, "/admin/v1/authority", "admin_authority", &care, Care::forget)
            .get("/admin/v1/backup", "admin_last_backup", &last_backup, LastBackup::tell)
            .post("/admin/v1/backup", "admin_backup", &last_backup, LastBackup::note)
            .get("/admin/v1/status", "admin_status", &desk, Desk::status)
            .post("/admin/v1/nodes/{node}/invite", "admin_invite", &desk, Desk::invite)
            .post("/admin/v1/nodes/{node}/replace", "admin_replace", &desk, Desk::replace)
            .post("/admin/v1/nodes/{node}/drain", "admin_drain", &desk, Desk::drain)
            .post("/admin/v1/nodes/{node}/undrain", "admin_undrain", &desk, Desk::undrain)
            .post("/admin/v1/nodes/{node}/remove", "admin_remove", &desk, Desk::remove)
            .post("/admin/v1/nodes/{node}/salvage", "admin_salvage", &desk, Desk::salvage)
            .get("/admin/v1/stuck", "admin_stuck", &desk, Desk::stuck)
            .post("/admin/v1/stuck/{message}/repeat", "admin_repeat", &desk, Desk::repeat)
            .post("/admin/v1/stuck/{message}/drop", "admin_drop", &desk, Desk::drop)
            .post("/admin/v1/blobs/accept-loss", "admin_blob_loss", &desk, Desk::accept_blob_loss)
            .post("/admin/v1/clock/confirm", "admin_clock_confirm", &desk, Desk::confirm_clock)
            .post("/admin/v1/clock/reset", "admin_clock_reset", &desk, Desk::reset_clock)
            .post("/admin/v1/rebalance", "admin_rebalance", &desk, Desk::rebalance)
            .post("/admin/v1/finish-upgrade", "admin_finish_upgrade", &desk, Desk::finish_upgrade)
            .post("/admin/v1/settings", "admin_settings", &desk, Desk::set)
            .post("/admin/v1/devices/quota", "admin_quota", &desk, Desk::grant)
            .post("/admin/v1/backup/cut", "admin_cut", &desk, Desk::cut)
            .post("/admin/v1/backup/copies", "admin_copy", &desk, Desk::copy)
            .post("/admin/v1/backup/pieces", "admin_piece", &desk, Desk::piece)
            .post("/admin/v1/backup/blobs", "admin_blob", &desk, Desk::blob);
    }
}

/// Who may ask.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Caller {
    Operator,
    Stranger,
}

/// Answers the operators of one node.
struct Desk {
    token: AdminToken,
    admin: Arc<dyn ClusterAdmin>,
    limiter: RateLimiter<Caller>,
}

/// The body of an invitation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Invitation {
    address: String,
    #[serde(default)]
    zone: String,
}

/// The body of a drain; may be left out.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Drain {
    #[serde(default)]
    until: DrainEnd,
}

/// The body of a salvage request.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Salvage {
    action: SalvageAction,
}

/// The body of a quota.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Grant {
    device: DeviceId,
    quota: Quota,
}

impl Desk {
    fn new(token: AdminToken, admin: Arc<dyn ClusterAdmin>) -> Self {
        Self { token, admin, limiter: RateLimiter::new() }
    }

    async fn status(&self, _: &mut Call) -> Result<Answer, Problem> {
        let status = self.admin.status(deadline()).await.map_err(problem)?;
        Ok(answer_json(StatusCode::OK, &status))
    }

    async fn invite(&self, call: &mut Call) -> Result<Answer, Problem> {
        let node = node(call)?;
        let Invitation { address, zone } = call
            .json("Send {\"address\": \"host:port\", \"zone\": \"…\"}; zone may be left out.")
            .await?;
        self.change(AdminCommand::Invite { node, address, zone }).await
    }

    async fn replace(&self, call: &mut Call) -> Result<Answer, Problem> {
        self.change(AdminCommand::Replace { node: node(call)? }).await
    }

    async fn drain(&self, call: &mut Call) -> Result<Answer, Problem> {
        const ADVICE: &str = "Send nothing, or {\"until\": …} with \"restart\" or \"undrain\".";
        let node = node(call)?;
        let Drain { until } =
            if call.has_body() { call.json(ADVICE).await? } else { Drain::default() };
        self.change(AdminCommand::Drain { node, until }).await
    }

    async fn undrain(&self, call: &mut Call) -> Result<Answer, Problem> {
        self.change(AdminCommand::Undrain { node: node(call)? }).await
    }

    async fn remove(&self, call: &mut Call) -> Result<Answer, Problem> {
        self.change(AdminCommand::Remove { node: node(call)? }).await
    }

    async fn salvage(&self, call: &mut Call) -> Result<Answer, Problem> {
        let node = node(call)?;
        let advice = "Send {\"action\": …} with \"replay\", \"discard\" or \"force-discard\".";
        let Salvage { action } = call.json(advice).await?;
        let deadline = Instant::now() + backup::COPY_TIMEOUT;
        let report = self.admin.salvage(node, action, deadline).await.map_err(problem)?;
        tracing::info!(node, ?action, ?report, "salvage finished");
        Ok(answer_json(StatusCode::OK, &report))
    }

    async fn stuck(&self, _: &mut Call) -> Result<Answer, Problem> {
        let stuck = self.admin.stuck(deadline()).await.map_err(problem)?;
        Ok(answer_json(StatusCode::OK, &stuck))
    }

    async fn repeat(&self, call: &mut Call) -> Result<Answer, Problem> {
        let message = match call.parameter("message") {
            Some("all") => None,
            _ => Some(number(call, "message")?),
        };
        self.resolve(message, Resolution::Repeat).await
    }

    async fn drop(&self, call: &mut Call) -> Result<Answer, Problem> {
        self.resolve(Some(number(call, "message")?), Resolution::Drop).await
    }

    async fn resolve(
        &self,
        message: Option<MessageNumber>,
        how: Resolution,
    ) -> Result<Answer, Problem> {
        let count = self.admin.resolve(message, how, deadline()).await.map_err(problem)?;
        tracing::info!(action = ?how, count, "an operator decided about messages that were set aside");
        Ok(answer_json(StatusCode::OK, &json!({ "outcome": "done", "count": count })))
    }

    async fn accept_blob_loss(&self, _: &mut Call) -> Result<Answer, Problem> {
        let count = self.admin.accept_blob_loss(deadline()).await.map_err(problem)?;
        tracing::info!(count, "operator accepted the loss of blobs");
        Ok(answer_json(StatusCode::OK, &json!({ "outcome": "done", "count": count })))
    }

    async fn confirm_clock(&self, _: &mut Call) -> Result<Answer, Problem> {
        self.adjust_clock(ClockAction::Confirm).await
    }

    async fn reset_clock(&self, _: &mut Call) -> Result<Answer, Problem> {
        self.adjust_clock(ClockAction::Reset).await
    }

    async fn adjust_clock(&self, action: ClockAction) -> Result<Answer, Problem> {
        let count = self.admin.adjust_clock(action, deadline()).await.map_err(problem)?;
        tracing::info!(action = action.name(), count, "an operator adjusted the cluster's date");
        Ok(answer_json(StatusCode::OK, &json!({ "outcome": "done", "count": count })))
    }

    async fn rebalance(&self, _: &mut Call) -> Result<Answer, Problem> {
        self.admin.rebalance(deadline()).await.map_err(problem)?;
        tracing::info!(action = "rebalance", "an operator changed the cluster");
        Ok(answer_json(StatusCode::OK, &json!({ "outcome": "begun" })))
    }

    async fn finish_upgrade(&self, _: &mut Call) -> Result<Answer, Problem> {
        self.change(AdminCommand::FinishUpgrade).await
    }

    async fn set(&self, call: &mut Call) -> Result<Answer, Problem> {
        let setting =
            call.json("Send one of the settings in docs/reference/admin-http.md.").await?;
        self.change(AdminCommand::Set { setting }).await
    }

    async fn grant(&self, call: &mut Call) -> Result<Answer, Problem> {
        let advice = "Send {\"device\": \"…\", \"quota\": {…}} as in docs/reference/admin-http.md.";
        let Grant { device, quota } = call.json(advice).await?;
        self.change(AdminCommand::Grant { device, quota }).await
    }

    async fn cut(&self, _: &mut Call) -> Result<Answer, Problem> {
        backup::cut(self.admin.as_ref()).await
    }

    async fn copy(&self, call: &mut Call) -> Result<Answer, Problem> {
        backup::copy(self.admin.as_ref(), call).await
    }

    async fn piece(&self, call: &mut Call) -> Result<Answer, Problem> {
        backup::piece(self.admin.as_ref(), call, deadline()).await
    }

    async fn blob(&self, call: &mut Call) -> Result<Answer, Problem> {
        backup::blob(self.admin.as_ref(), call, deadline()).await
    }

    /// Each change leaves a line in the log: what, which node, what came of it.
    async fn change(&self, command: AdminCommand) -> Result<Answer, Problem> {
        let (action, node) = (command.name(), command.node());
        match self.admin.change(command, deadline()).await {
            Ok(outcome) => {
                tracing::info!(action, node, "an operator changed the cluster");
                let answer = match outcome {
                    AdminOutcome::Token(token) => {
                        json!({ "outcome": "done", "token": token.expose() })
                    }
                    AdminOutcome::Begun => json!({ "outcome": "begun" }),
                    AdminOutcome::Done => json!({ "outcome": "done" }),
                };
                Ok(answer_json(StatusCode::OK, &answer))
            }
            Err(error) => {
                tracing::info!(action, node, %error, "an operator's change was not made");
                Err(problem(error))
            }
        }
    }

    /// Refuses who does not have the token. Strangers have an allowance of their own, so that
    /// guessing neither goes on for long nor keeps operators out.
    fn authorize(&self, parts: &Parts) -> Result<(), Problem> {
        let now = Instant::now();
        let refused = match heliograph_server::bearer(&parts.headers) {
            Ok(offered) if self.token.is(offered.expose()) => {
                return self.limiter.take(&Caller::Operator, RATE, now).check();
            }
            Ok(_) => Problem::from(codes::TOKEN_INVALID)
                .detail("Send the token of the node's `admin.token-file`."),
            Err(problem) => {
                problem.detail("Send `Authorization: Bearer` and the token of `admin.token-file`.")
            }
        };
        self.limiter.take(&Caller::Stranger, RATE, now).check()?;
        let realm = HeaderValue::from_static("Bearer realm=\"heliograph-admin\"");
        Err(refused.header(header::WWW_AUTHENTICATE, realm))
    }
}

fn node(call: &Call) -> Result<NodeNumber, Problem> {
    number(call, "node")
}

/// A number in the path, in its plain form: "+4" and "04" are none.
fn number<N: FromStr + ToString>(call: &Call, name: &str) -> Result<N, Problem> {
    let text = call.parameter(name).unwrap_or_default();
    let number = text.parse().ok().filter(|number: &N| number.to_string() == text);
    let nowhere = || {
        Problem::from(codes::NOT_FOUND).detail("See docs/reference/admin-http.md for the paths.")
    };
    number.ok_or_else(nowhere)
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::twins;
    use http::Request;

    use super::*;

    #[test]
    fn guessing_ends_soon_and_keeps_no_operator_out() {
        let secret = "0123456789abcdef".repeat(2);
        let token = AdminToken::from_text(&secret).unwrap();
        let desk = Desk::new(token, twins::cluster().admin);
        let ask = |token: Option<&str>| {
            let mut request = Request::builder();
            if let Some(token) = token {
                request = request.header("authorization", format!("Bearer {token}"));
            }
            let (parts, ()) = request.body(()).unwrap().into_parts();
            desk.authorize(&parts).map_err(|problem| problem.code())
        };
        assert_eq!(ask(None), Err(codes::TOKEN_MISSING));
        assert_eq!(ask(Some("guess")), Err(codes::TOKEN_INVALID));
        let guesses = (0..1_000).map(|_| ask(Some("guess")));
        assert!(guesses.into_iter().any(|answer| answer == Err(codes::RATE_LIMITED)));
        assert_eq!(ask(Some(&secret)), Ok(()));
        let operator = (0..1_000).map(|_| ask(Some(&secret)));
        assert!(operator.into_iter().any(|answer| answer == Err(codes::RATE_LIMITED)));
        assert_eq!(ask(Some("guess")), Err(codes::RATE_LIMITED), "still");
    }
}
