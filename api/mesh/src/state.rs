//! State shared by all HTTP requests and MQTT connections of the mesh frontend.

use std::sync::{Arc, Weak};

use heliograph_cluster_api::{
    Env,
    entities::{Entities, Transaction},
};
use heliograph_egress::{EgressClient, EgressPolicy};
use heliograph_mesh_wire::Channel;
use heliograph_server::{
    ClientAddr, DrainController, FrontendContext, Problem, Rate, RateLimiter, RequestContext,
};
use tokio::{
    sync::{Mutex, OnceCell},
    time::Instant,
};

use crate::{
    accounts::{ExternalIssuers, TokenIssuer, VerifiedToken},
    auth::revocation,
    billing::BtcPayClient,
    codes,
    config::MeshConfig,
    gateways::LoginLimiter,
    model::account::account_entity,
    plans::PlanCatalog,
    push::PushNotifier,
    service_node::ServiceNode,
};

/// Request rate limit per account.
const REQUEST_RATE: Rate = Rate { per_second: 10, burst: 100 };
/// Sign-in rate limit per address. The burst lets a whole village behind one NAT sign in at once.
const SIGN_IN_RATE: Rate = Rate { per_second: 1, burst: 100 };

/// A cached JSON response body, shared between requests.
pub(crate) type CachedResponse = Arc<serde_json::Value>;

/// Shared state of the mesh frontend on one cluster node.
pub(crate) struct MeshState {
    pub(crate) config: MeshConfig,
    pub(crate) channel: Channel,
    pub(crate) plans: PlanCatalog,
    /// Client for the billing server, or `None` if billing is not configured.
    pub(crate) btcpay: Option<BtcPayClient>,
    pub(crate) entities: Entities,
    pub(crate) env: Env,
    pub(crate) drain: Arc<DrainController>,
    /// The cached list of reachable radios and the time when it was built.
    pub(crate) node_list_cache: Mutex<Option<(Instant, CachedResponse)>>,
    /// Random id that identifies this cluster node as a lease holder.
    pub(crate) lease_holder_id: u64,
    pub(crate) push: PushNotifier,
    /// HTTP client for customer-supplied URLs.
    pub(crate) egress: EgressClient,
    pub(crate) service_node: OnceCell<ServiceNode>,
    issuer: OnceCell<TokenIssuer>,
    pub(crate) external_issuers: ExternalIssuers,
    request_limiter: RateLimiter<String>,
    sign_in_limiter: RateLimiter<ClientAddr>,
    pub(crate) login_limiter: LoginLimiter,
    weak_self: Weak<Self>,
}

impl MeshState {
    pub(crate) fn new(
        config: MeshConfig,
        channel: Channel,
        context: &FrontendContext,
    ) -> Arc<Self> {
        let mut lease_holder_id = [0; 8];
        context.cluster.env.entropy.fill(&mut lease_holder_id);
        let networks = config.networks.clone();
        let policy = EgressPolicy::new(move |address| {
            networks.iter().any(|network| network.contains(address))
        });
        let egress = EgressClient::new(policy);
        Arc::new_cyclic(|weak_self| Self {
            plans: PlanCatalog(config.plans.clone()),
            btcpay: config.billing.clone().map(BtcPayClient::new),
            channel,
            entities: context.cluster.entities.clone(),
            env: context.cluster.env.clone(),
            drain: Arc::clone(&context.drain),
            node_list_cache: Mutex::new(None),
            lease_holder_id: u64::from_le_bytes(lease_holder_id),
            push: PushNotifier::new(egress.clone()),
            service_node: OnceCell::new(),
            issuer: OnceCell::new(),
            external_issuers: ExternalIssuers::new(
                &config.issuers,
                egress.clone().with_trusted_permits(),
            ),
            egress,
            config,
            request_limiter: RateLimiter::new(),
            sign_in_limiter: RateLimiter::new(),
            login_limiter: LoginLimiter::new(),
            weak_self: Weak::clone(weak_self),
        })
    }

    /// Returns an owned handle to the state, for tasks that outlive a request.
    pub(crate) fn to_arc(&self) -> Arc<Self> {
        self.weak_self.upgrade().expect("the caller keeps the Arc alive")
    }

    /// Returns the deadline for a cluster request that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.config.request_timeout
    }

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        self.env.clock.wall_ms()
    }

    /// Returns the token issuer, loading its key on first use.
    pub(crate) async fn issuer(&self) -> Result<&TokenIssuer, Problem> {
        let load = || TokenIssuer::load_or_create(&self.entities, &self.env, self.deadline());
        Ok(self.issuer.get_or_try_init(load).await?)
    }

    /// Authenticates the request and returns the name of its account.
    pub(crate) async fn authorize(&self, ctx: &mut RequestContext) -> Result<String, Problem> {
        Ok(self.authenticate(ctx).await?.account)
    }

    /// Verifies the request's token and applies the account's rate limit.
    ///
    /// Revocation is checked after the whole body has arrived, so a client cannot keep a request
    /// open to use a token after its account is deleted.
    pub(crate) async fn authenticate(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<VerifiedToken, Problem> {
        let bearer = ctx.bearer_token()?;
        let token = match self.issuer().await?.verify(bearer.expose(), self.now_ms()) {
            Some(token) => token,
            None => self
                .external_issuers
                .verify(bearer.expose(), self.now_ms())
                .await
                .ok_or(codes::SIGN_IN)?,
        };
        let limit = self.request_limiter.acquire(&token.account, REQUEST_RATE, Instant::now());
        limit.write_headers(&mut ctx.response_headers);
        limit.check()?;
        ctx.buffer_body().await?;
        let check = |txn: &mut Transaction<'_>| revocation::is_revoked(txn, &token);
        if self.entities.read(&account_entity(&token.account), self.deadline(), check).await? {
            return Err(codes::SIGN_IN.into());
        }
        Ok(token)
    }

    /// Counts a sign-in attempt against the client address's rate limit.
    pub(crate) fn check_sign_in_rate(&self, ctx: &RequestContext) -> Result<(), Problem> {
        let Some(client_addr) = ctx.client_addr() else { return Ok(()) };
        let limit = self.sign_in_limiter.acquire(
            &client_addr,
            client_addr.scale_rate(SIGN_IN_RATE),
            Instant::now(),
        );
        limit.check().inspect_err(|_| ctx.record_rejection())
    }
}
