//! The rules that all calls share.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_contracts::{
    Feature, Outgoing, Principal, Relay, Surroundings,
    entities::Entities,
    model::{DeviceId, MessageId},
};
use heliograph_server::{
    Allowance, Call, Departures, House, Origin, Problem, Rate, RateLimiter, Source,
};
use http::Method;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    address::Address,
    annex::{self, Annex},
    codes,
    config::Config,
    files::{self, Claims, Store},
    headers,
    pace::Paces,
    push::Push,
    waiting,
    wire::MessageRequest,
};

/// Registrations from one source: a village behind one address comes in at once, and whoever wants all names
/// takes years.
const REGISTRATIONS: Rate = Rate { per_second: 1, burst: 200 };

/// The MOSA gateway of one node.
pub(crate) struct Gateway {
    pub(crate) config: Config,
    pub(crate) relay: Arc<dyn Relay>,
    pub(crate) entities: Entities,
    pub(crate) store: Store,
    pub(crate) departures: Arc<Departures>,
    pub(crate) surroundings: Surroundings,
    limiter: RateLimiter<DeviceId>,
    registrations: RateLimiter<Source>,
    /// Recovery codes that were tried, by device and where that came from.
    pub(crate) guesses: RateLimiter<(DeviceId, Source)>,
    /// Phones that have begun to wait for an operator.
    pub(crate) waits: RateLimiter<Source>,
    pub(crate) claims: Claims,
    pub(crate) paces: Arc<Paces>,
    pub(crate) push: Push,
    /// The last one that somebody was told: most are told the same.
    address: Mutex<Arc<Address>>,
}

impl Gateway {
    pub(crate) fn new(config: Config, house: &House) -> Self {
        let store = Store {
            entities: house.cluster.entities.clone(),
            blobs: Arc::clone(&house.cluster.blobs),
            relay: Arc::clone(&house.cluster.relay),
            surroundings: house.cluster.surroundings.clone(),
            step_timeout: config.request_timeout,
            fetched: Arc::default(),
            lost: Arc::default(),
        };
        let push = Push::new(&config.push);
        Self {
            config,
            push,
            relay: Arc::clone(&house.cluster.relay),
            entities: house.cluster.entities.clone(),
            store,
            departures: Arc::clone(&house.departures),
            surroundings: house.cluster.surroundings.clone(),
            limiter: RateLimiter::new(),
            registrations: RateLimiter::new(),
            guesses: RateLimiter::new(),
            waits: RateLimiter::new(),
            claims: Claims::default(),
            paces: Paces::new(),
            address: Mutex::default(),
        }
    }

    /// Follows the lists that each node has to know.
    pub(crate) fn follow_lists(self: &Arc<Self>, house: &House) {
        let gateway = Arc::clone(self);
        let look = move || {
            let gateway = Arc::clone(&gateway);
            async move { gateway.claims.look(&gateway.store).await }
        };
        house.follow(files::senders(), look);
        let gateway = Arc::clone(self);
        let count = move || {
            let gateway = Arc::clone(&gateway);
            async move { gateway.count_waiting().await }
        };
        house.follow(waiting::list(), count);
    }

    /// When the cluster must have answered a request that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.config.request_timeout
    }

    /// The server's time, milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        self.surroundings.clock.wall_ms()
    }

    /// The header rules of every call but status: timestamp, and the body's type and length where
    /// there is one, at most `bytes_max`. Answers the timestamp's text.
    pub(crate) fn check_headers<'a>(
        &self,
        call: &'a Call,
        bytes_max: usize,
    ) -> Result<&'a str, Problem> {
        let fields = &call.parts.headers;
        headers::check_accept(fields)?;
        call.check_declared(bytes_max)?;
        if call.parts.method != Method::GET && call.has_body() {
            headers::check_content_type(fields)?;
        }
        headers::check_timestamp(fields, self.now_ms(), self.relay.terms().timestamp_skew)
    }

    /// The header rules and the API key; takes one request from the device's allowance.
    pub(crate) async fn authorize(&self, call: &mut Call) -> Result<Principal, Problem> {
        self.check_headers(call, call.body_bytes_max())?;
        self.identify(call).await
    }

    /// Authorizes a request that has a body, and returns the caller and the body.
    pub(crate) async fn authorize_body(
        &self,
        call: &mut Call,
    ) -> Result<(Principal, Bytes), Problem> {
        self.authorize(call).await?;
        self.read_body(call, call.body_bytes_max()).await
    }

    /// Reads the body of an authorized request, then checks the API key again.
    ///
    /// The client decides how long the body takes, so the key may have been revoked since the
    /// headers arrived. Every route that requires an API key must read its body here.
    async fn read_body(
        &self,
        call: &mut Call,
        bytes_max: usize,
    ) -> Result<(Principal, Bytes), Problem> {
        let body = call.body(bytes_max).await?;
        let principal = self.relay.authenticate(&call.bearer()?, self.deadline()).await?;
        Ok((principal, body))
    }

    /// Like [`Self::authorize_body`], for a file upload, which has its own size limit.
    pub(crate) async fn authorize_upload(
        &self,
        call: &mut Call,
        bytes_max: usize,
    ) -> Result<(Principal, Bytes), Problem> {
        self.check_headers(call, bytes_max)?;
        self.identify(call).await?;
        if !self.relay.terms().files {
            let detail = "This gateway takes no files: send messages.";
            return Err(Problem::from(codes::SWITCHED_OFF).detail(detail));
        }
        match self.entities.has(Feature::Annexes) {
            true => self.read_body(call, bytes_max).await,
            false => Err(Problem::from(codes::UNAVAILABLE)
                .detail("The gateway takes files once all its nodes are upgraded.")),
        }
    }

    /// The API key alone; takes one request from the device's allowance.
    pub(crate) async fn identify(&self, call: &mut Call) -> Result<Principal, Problem> {
        let principal = self.relay.authenticate(&call.bearer()?, self.deadline()).await?;
        let allowance = self.take(&principal.device);
        allowance.write(&mut call.answer);
        allowance.check()?;
        self.pace(call, &principal.device);
        Ok(principal)
    }

    /// Where a client reaches us that found us there.
    pub(crate) fn address(&self, origin: &Origin) -> Arc<Address> {
        let address = Address::new(&self.config, origin);
        let mut last = self.address.lock();
        if **last != address {
            *last = Arc::new(address);
        }
        Arc::clone(&last)
    }

    /// What the cluster is to store for a client.
    pub(crate) fn outgoing(
        &self,
        sender: &Principal,
        message_id: MessageId,
        request: MessageRequest,
    ) -> Outgoing {
        self.claims.note(&self.store, &sender.device, (&message_id, &request.recipient));
        let mut annex = Annex::default();
        // Nodes of the release before would take it for a part of the content.
        if !request.members.is_empty() && self.entities.has(Feature::Annexes) {
            annex.members = request.members.into();
        }
        let (content, annex_bytes) = annex.join(request.content);
        let receipt = request.wants_receipt.then(|| annex::receipts(&message_id));
        Outgoing {
            sender: sender.device.clone(),
            is_newcomer: sender.is_newcomer(self.now_ms()),
            notes_contacts: sender.notes_contacts,
            recipient: request.recipient,
            message_id,
            priority: request.priority,
            ttl: request.ttl,
            content,
            annex_bytes,
            receipt,
        }
    }

    /// Takes one request from the device's allowance.
    pub(crate) fn take(&self, device: &DeviceId) -> Allowance {
        self.limiter.take(device, self.relay.terms().into(), Instant::now())
    }

    /// Takes one registration from the allowance of where it comes from.
    pub(crate) fn take_registration(&self, call: &Call) -> Result<(), Problem> {
        let is_bounded = self.relay.terms().registrations_per_hour > 0;
        let Some(source) = call.source().filter(|_| is_bounded) else { return Ok(()) };
        let allowance =
            self.registrations.take(&source, source.rate(REGISTRATIONS), Instant::now());
        allowance.check().inspect_err(|_| call.note_refused())
    }
}
