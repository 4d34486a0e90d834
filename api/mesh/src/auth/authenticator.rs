//! Authenticates the HTTP requests of web users.

use std::sync::Arc;

use heliograph_cluster_api::entities::Transaction;
use heliograph_server::{Problem, Rate, RateLimiter, RequestContext};
use tokio::{sync::OnceCell, time::Instant};

use super::{
    oidc::ExternalIssuers,
    revocation,
    token::{TokenIssuer, VerifiedToken},
};
use crate::{cluster::ClusterClient, codes, model::account::account_entity};

/// Request rate limit per account.
const REQUEST_RATE: Rate = Rate { per_second: 10, burst: 100 };

/// Verifies bearer tokens and applies each account's request rate limit.
pub(crate) struct TokenAuthenticator {
    cluster: Arc<ClusterClient>,
    external_issuers: Arc<ExternalIssuers>,
    issuer: OnceCell<TokenIssuer>,
    request_limiter: RateLimiter<String>,
}

impl TokenAuthenticator {
    pub(crate) fn new(cluster: Arc<ClusterClient>, external_issuers: Arc<ExternalIssuers>) -> Self {
        Self {
            cluster,
            external_issuers,
            issuer: OnceCell::new(),
            request_limiter: RateLimiter::new(),
        }
    }

    /// Returns the token issuer, loading its key on first use.
    pub(crate) async fn issuer(&self) -> Result<&TokenIssuer, Problem> {
        let load = || TokenIssuer::load_or_create(&self.cluster);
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
        let token = match self.issuer().await?.verify(bearer.expose(), self.cluster.now_ms()) {
            Some(token) => token,
            None => self
                .external_issuers
                .verify(bearer.expose(), self.cluster.now_ms())
                .await
                .ok_or(codes::SESSION_INVALID)?,
        };
        let limit = self.request_limiter.acquire(&token.account, REQUEST_RATE, Instant::now());
        limit.write_headers(&mut ctx.response_headers);
        limit.check()?;
        ctx.buffer_body().await?;
        let check = |txn: &mut Transaction<'_>| revocation::is_revoked(txn, &token);
        if self.cluster.read(&account_entity(&token.account), check).await? {
            return Err(codes::SESSION_INVALID.into());
        }
        Ok(token)
    }
}
