//! What all calls and connections share.

use std::sync::{Arc, Weak};

use heliograph_contracts::{
    Surroundings,
    entities::{Entities, Rows},
};
use heliograph_mesh_wire::Channel;
use heliograph_outgoing::{May, Outgoing};
use heliograph_server::{Call, Departures, House, Problem, Rate, RateLimiter, Source};
use tokio::{
    sync::{Mutex, OnceCell},
    time::Instant,
};

use crate::{
    accounts::{Issuer, OutsideIssuers, VerifiedToken, revocation, rows::account},
    billing::BtcPay,
    codes,
    config::Config,
    gateways::LoginLimiter,
    plans::Plans,
    push::Push,
    service::Service,
};

/// What one account may ask for.
const REQUESTS: Rate = Rate { per_second: 10, burst: 100 };
/// Who signs in: a village behind one address comes in at once.
const SIGN_INS: Rate = Rate { per_second: 1, burst: 100 };

/// An answer that many get.
pub(crate) type Answered = Arc<serde_json::Value>;

/// The mesh gateway of one node.
pub(crate) struct Desk {
    pub(crate) config: Config,
    pub(crate) channel: Channel,
    pub(crate) plans: Plans,
    /// `None` where nothing is sold.
    pub(crate) btcpay: Option<BtcPay>,
    pub(crate) entities: Entities,
    pub(crate) surroundings: Surroundings,
    pub(crate) departures: Arc<Departures>,
    /// Whom web users can write to, as they were told last.
    pub(crate) nodes: Mutex<Option<(Instant, Answered)>>,
    /// Names this node among those that do something for all.
    pub(crate) id: u64,
    pub(crate) push: Push,
    /// Calls addresses that customers name.
    pub(crate) outgoing: Outgoing,
    pub(crate) service: OnceCell<Service>,
    issuer: OnceCell<Issuer>,
    pub(crate) outside: OutsideIssuers,
    limiter: RateLimiter<String>,
    sign_ins: RateLimiter<Source>,
    pub(crate) mqtt_logins: LoginLimiter,
    this: Weak<Self>,
}

impl Desk {
    pub(crate) fn new(config: Config, channel: Channel, house: &House) -> Arc<Self> {
        let mut id = [0; 8];
        house.cluster.surroundings.entropy.fill(&mut id);
        let networks = config.networks.clone();
        let may = May::call(move |address| networks.iter().any(|one| one.contains(address)));
        let outgoing = Outgoing::new(may);
        Arc::new_cyclic(|this| Self {
            plans: Plans(config.plans.clone()),
            btcpay: config.billing.clone().map(BtcPay::new),
            channel,
            entities: house.cluster.entities.clone(),
            surroundings: house.cluster.surroundings.clone(),
            departures: Arc::clone(&house.departures),
            nodes: Mutex::new(None),
            id: u64::from_le_bytes(id),
            push: Push::new(outgoing.clone()),
            service: OnceCell::new(),
            issuer: OnceCell::new(),
            outside: OutsideIssuers::new(&config.issuers, outgoing.clone().of_operator()),
            outgoing,
            config,
            limiter: RateLimiter::new(),
            sign_ins: RateLimiter::new(),
            mqtt_logins: LoginLimiter::new(),
            this: Weak::clone(this),
        })
    }

    /// Itself, for what outlives a call.
    pub(crate) fn shared(&self) -> Arc<Self> {
        self.this.upgrade().expect("whoever calls it has it")
    }

    /// When the cluster must have answered a request that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.config.request_timeout
    }

    /// The server's time, milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        self.surroundings.clock.wall_ms()
    }

    /// Who issues tokens.
    pub(crate) async fn issuer(&self) -> Result<&Issuer, Problem> {
        let find = || Issuer::find(&self.entities, &self.surroundings, self.deadline());
        Ok(self.issuer.get_or_try_init(find).await?)
    }

    /// Authenticates the request and returns the name of its account.
    pub(crate) async fn authorize(&self, call: &mut Call) -> Result<String, Problem> {
        Ok(self.authenticate(call).await?.account)
    }

    /// Verifies the request's token and applies the account's rate limit.
    ///
    /// Revocation is checked after the whole body has arrived, so a client cannot keep a request
    /// open to use a token after its account is deleted.
    pub(crate) async fn authenticate(&self, call: &mut Call) -> Result<VerifiedToken, Problem> {
        let bearer = call.bearer()?;
        let token = match self.issuer().await?.verify(bearer.expose(), self.now_ms()) {
            Some(token) => token,
            None => {
                self.outside.verify(bearer.expose(), self.now_ms()).await.ok_or(codes::SIGN_IN)?
            }
        };
        let allowance = self.limiter.take(&token.account, REQUESTS, Instant::now());
        allowance.write(&mut call.answer);
        allowance.check()?;
        call.buffer_body().await?;
        let check = |rows: &mut Rows<'_>| revocation::is_revoked(rows, &token);
        if self.entities.read(&account(&token.account), self.deadline(), check).await? {
            return Err(codes::SIGN_IN.into());
        }
        Ok(token)
    }

    /// Takes one attempt to sign in from the allowance of where it comes from.
    pub(crate) fn take_sign_in(&self, call: &Call) -> Result<(), Problem> {
        let Some(source) = call.source() else { return Ok(()) };
        let allowance = self.sign_ins.take(&source, source.rate(SIGN_INS), Instant::now());
        allowance.check().inspect_err(|_| call.note_refused())
    }
}
