//! The routes of the admin API.

use std::sync::Arc;

use heliograph_cluster_api::entities::{EntityHandler, OnDeletion};
use heliograph_server::{ClientContext, Frontend, FrontendContext, Port, ServerBuilder};
use utoipa_axum::routes;

use crate::{
    AdminToken,
    audit::{self, AUDIT, AuditLog, AuditOutput},
    authorizer::Authorizer,
    backup,
    ca::{self, CLUSTER_CA, CaCheck},
    cluster, console,
    credentials::{CREDENTIALS, Credentials},
    identity_routes as identity,
    last_backup::{self, LAST_BACKUP},
    oidc::{self, OidcConfig},
    prometheus::{self, RenderMetrics},
    secrets,
};

/// The frontend that serves the admin API and the web console.
pub struct AdminFrontend {
    /// The token that the frontend accepts, in addition to the cluster's named tokens.
    pub token: AdminToken,
    /// The check that a CA must pass before the frontend stores it.
    pub ca_check: CaCheck,
    /// If set, users can sign in to the console with OpenID Connect.
    pub oidc: Option<OidcConfig>,
    /// If set, every audit record is also written to this output.
    pub audit_output: Option<AuditOutput>,
    /// The source of the page `/metrics`.
    pub metrics: RenderMetrics,
}

impl AdminFrontend {
    /// Registers the port's guard and audit log, and the routes that manage access.
    fn register_access(self, context: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        let (entities, env) = (&context.cluster.entities, context.cluster.env.clone());
        let (audit_log, audit_writer) = AuditLog::new(entities.clone(), env, self.audit_output);
        context.tasks.spawn_critical("audit-writer", audit_writer);
        let audit_log = Arc::new(audit_log);
        let state = (Arc::clone(&audit_log), Arc::clone(&context.cluster.admin));
        context.tasks.spawn_restarting("audit-admissions", state, AuditLog::record_admissions);
        let credentials = Credentials::new(&context.cluster);
        let task = Credentials::keep_copy_current;
        context.tasks.spawn_restarting("credential-copy", Arc::clone(&credentials), task);
        let cookie = oidc::register(builder, self.oidc, &context.cluster.env, &credentials);
        let guard = Authorizer::new(self.token, Arc::clone(&credentials), entities.clone(), cookie);
        builder
            .routes(Port::Admin)
            .guard(&Arc::new(guard), |guard, request, operation| {
                let address = ClientContext::of(&request.extensions).addr();
                Box::pin(async move { guard.authorize(request, address, operation).await })
            })
            .audit(&audit_log, AuditLog::record)
            .add("admin_audit", entities, routes!(audit::list))
            .add("admin_metrics", &self.metrics, routes!(prometheus::read))
            .add("admin_whoami", &(), routes!(identity::whoami))
            .add(
                "admin_tokens",
                &credentials,
                routes!(identity::list_tokens, identity::create_token, identity::revoke_all_tokens),
            )
            .add("admin_tokens", &credentials, routes!(identity::revoke_token))
            .add("admin_sessions", &credentials, routes!(identity::sign_in, identity::sign_out))
            .add("admin_sessions", &credentials, routes!(identity::end_sessions));
    }
}

/// Returns this crate's entity handlers. Every node must register them, even if the admin port is
/// disabled.
pub fn entity_handlers() -> Vec<EntityHandler> {
    [
        (CLUSTER_CA, "cluster CA keys"),
        (AUDIT, "audit log entries"),
        (LAST_BACKUP, "backup records"),
        (CREDENTIALS, "admin tokens and sessions"),
    ]
    .map(|(kind, name)| {
        EntityHandler::without_messages(kind, name, OnDeletion::Keep("No client owns these rows"))
    })
    .into()
}

impl Frontend for AdminFrontend {
    fn name(&self) -> &'static str {
        "admin"
    }

    fn entity_handlers(&self) -> Vec<EntityHandler> {
        entity_handlers()
    }

    fn register(self: Box<Self>, context: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        console::register(builder);
        let (admin, entities) = (&context.cluster.admin, &context.cluster.entities);
        let ca_state = (entities.clone(), Arc::clone(&self.ca_check));
        self.register_access(context, builder);
        last_backup::spawn_watcher(context);
        builder
            .routes(Port::Admin)
            .add("admin_authority", entities, routes!(ca::status, ca::remove))
            .add("admin_authority", &ca_state, routes!(ca::store))
            .add("admin_last_backup", entities, routes!(last_backup::read, last_backup::record))
            .add("admin_status", admin, routes!(cluster::status))
            .add("admin_apply", admin, routes!(cluster::apply))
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
            .add("admin_secrets", &context.cluster, routes!(secrets::list))
            .add("admin_secrets", &context.cluster, routes!(secrets::replace))
            .add("admin_quota", &context.cluster, routes!(cluster::set_quota))
            .add("admin_cut", admin, routes!(backup::start_backup))
            .add("admin_copy", admin, routes!(backup::wait_for_snapshot))
            .add("admin_piece", admin, routes!(backup::read_snapshot_chunk))
            .add("admin_diverged", admin, routes!(backup::read_diverged))
            .add("admin_blob", admin, routes!(backup::read_blob_chunk));
    }
}
