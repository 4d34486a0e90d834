//! State and request checks shared by all MOSA handlers.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_cluster_api::{
    Env, Feature, NewMessage, Principal, Relay,
    entities::Entities,
    model::{DeviceId, MessageId},
};
use heliograph_server::{
    ClientAddr, DrainController, FrontendContext, Origin, Problem, Rate, RateLimitStatus,
    RateLimiter, RequestContext,
};
use http::Method;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{auth::takeover_requests, bandwidth::DeviceBandwidth, codes, config::MosaConfig, devices::push::PushNotifier, files::{self, FileStore, UploadMatcher}, wire::{metadata::{self, MessageMetadata}, headers, message::MessageRequest}, public_urls::PublicUrls};

/// Rate limit for registration requests per IP address. The burst lets a village behind one address
/// register at once. At the sustained rate, claiming every name would take years.
const REGISTRATION_REQUEST_RATE: Rate = Rate { per_second: 1, burst: 200 };

/// State shared by all MOSA handlers on one node.
pub(crate) struct Gateway {
    pub(crate) config: MosaConfig,
    pub(crate) relay: Arc<dyn Relay>,
    pub(crate) entities: Entities,
    pub(crate) file_store: FileStore,
    pub(crate) drain: Arc<DrainController>,
    pub(crate) env: Env,
    request_limiter: RateLimiter<DeviceId>,
    registration_request_limiter: RateLimiter<ClientAddr>,
    /// Rate limiter for recovery code and link code attempts, per device and client address.
    pub(crate) code_attempt_limiter: RateLimiter<(DeviceId, ClientAddr)>,
    /// Rate limiter for requests to take over a device id, per client address.
    pub(crate) takeover_limiter: RateLimiter<ClientAddr>,
    pub(crate) upload_matcher: UploadMatcher,
    pub(crate) bandwidth: Arc<DeviceBandwidth>,
    pub(crate) push: PushNotifier,
    /// The most recently computed public URLs, cached because most clients get the same ones.
    public_urls: Mutex<Arc<PublicUrls>>,
}

impl Gateway {
    pub(crate) fn new(config: MosaConfig, context: &FrontendContext) -> Self {
        let file_store = FileStore {
            entities: context.cluster.entities.clone(),
            blobs: Arc::clone(&context.cluster.blobs),
            relay: Arc::clone(&context.cluster.relay),
            env: context.cluster.env.clone(),
            step_timeout: config.request_timeout,
            blob_list_cache: Arc::default(),
            lost_chunks: Arc::default(),
        };
        let push = PushNotifier::new(&config.push);
        Self {
            config,
            push,
            relay: Arc::clone(&context.cluster.relay),
            entities: context.cluster.entities.clone(),
            file_store,
            drain: Arc::clone(&context.drain),
            env: context.cluster.env.clone(),
            request_limiter: RateLimiter::new(),
            registration_request_limiter: RateLimiter::new(),
            code_attempt_limiter: RateLimiter::new(),
            takeover_limiter: RateLimiter::new(),
            upload_matcher: UploadMatcher::default(),
            bandwidth: DeviceBandwidth::new(),
            public_urls: Mutex::default(),
        }
    }

    /// Starts watching the replicated lists that every node tracks: senders of unaddressed files,
    /// and takeover requests.
    pub(crate) fn watch_entity_lists(self: &Arc<Self>, context: &FrontendContext) {
        let gateway = Arc::clone(self);
        let refresh_senders = move || {
            let gateway = Arc::clone(&gateway);
            async move { gateway.upload_matcher.refresh_senders(&gateway.file_store).await }
        };
        context.watch_entity(files::sender_list_entity(), refresh_senders);
        let gateway = Arc::clone(self);
        let update_gauge = move || {
            let gateway = Arc::clone(&gateway);
            async move { gateway.update_takeover_gauge().await }
        };
        context.watch_entity(takeover_requests::list_entity(), update_gauge);
    }

    /// Returns the deadline for a cluster request that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.config.request_timeout
    }

    /// Returns the server's wall-clock time in milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        self.env.clock.wall_ms()
    }

    /// Validates the `Accept`, `Content-Type` and timestamp headers, and checks that the body is at
    /// most `max_bytes` long. Returns the timestamp as the client sent it.
    pub(crate) fn check_headers<'a>(
        &self,
        ctx: &'a RequestContext,
        max_bytes: usize,
    ) -> Result<&'a str, Problem> {
        let request_headers = &ctx.parts.headers;
        headers::check_accept(request_headers)?;
        ctx.check_content_length(max_bytes)?;
        if ctx.parts.method != Method::GET && ctx.has_body() {
            headers::check_content_type(request_headers)?;
        }
        headers::check_timestamp(
            request_headers,
            self.now_ms(),
            self.relay.client_policy().max_timestamp_skew,
        )
    }

    /// Validates the headers and the API key, and counts the request against the device's rate
    /// limit.
    pub(crate) async fn authorize(&self, ctx: &mut RequestContext) -> Result<Principal, Problem> {
        self.check_headers(ctx, ctx.max_body_bytes())?;
        self.authenticate(ctx).await
    }

    /// Authorizes a request that has a body, and returns the caller and the body.
    pub(crate) async fn authorize_body(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<(Principal, Bytes), Problem> {
        self.authorize(ctx).await?;
        self.read_body(ctx, ctx.max_body_bytes()).await
    }

    /// Reads the body of an authorized request, then checks the API key again.
    ///
    /// The client decides how long the body takes, so the key may have been revoked since the
    /// headers arrived. Every route that requires an API key must read its body here.
    async fn read_body(
        &self,
        ctx: &mut RequestContext,
        max_bytes: usize,
    ) -> Result<(Principal, Bytes), Problem> {
        let body = ctx.body(max_bytes).await?;
        let principal = self.relay.authenticate(&ctx.bearer_token()?, self.deadline()).await?;
        Ok((principal, body))
    }

    /// Authorizes a file upload, and returns the caller and a body of at most `max_bytes`.
    pub(crate) async fn authorize_upload(
        &self,
        ctx: &mut RequestContext,
        max_bytes: usize,
    ) -> Result<(Principal, Bytes), Problem> {
        self.check_headers(ctx, max_bytes)?;
        self.authenticate(ctx).await?;
        if !self.relay.client_policy().files_enabled {
            let detail = "File transfers are disabled on this gateway. Send messages instead.";
            return Err(Problem::from(codes::SWITCHED_OFF).detail(detail));
        }
        match self.entities.has_feature(Feature::MessageMetadata) {
            true => self.read_body(ctx, max_bytes).await,
            false => Err(Problem::from(codes::UNAVAILABLE).detail(
                "File transfers are unavailable until all nodes of the cluster are upgraded.",
            )),
        }
    }

    /// Validates only the API key, and counts the request against the device's rate limit.
    pub(crate) async fn authenticate(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<Principal, Problem> {
        let principal = self.relay.authenticate(&ctx.bearer_token()?, self.deadline()).await?;
        let rate_limit = self.consume_rate_limit(&principal.device);
        rate_limit.write_headers(&mut ctx.response_headers);
        rate_limit.check()?;
        self.apply_throttle(ctx, &principal.device);
        Ok(principal)
    }

    /// Returns the public URLs to advertise to a client that connected through `origin`.
    pub(crate) fn public_urls(&self, origin: &Origin) -> Arc<PublicUrls> {
        let urls = PublicUrls::new(&self.config, origin);
        let mut cached = self.public_urls.lock();
        if **cached != urls {
            *cached = Arc::new(urls);
        }
        Arc::clone(&cached)
    }

    /// Converts a client's send request into the message that the cluster stores.
    pub(crate) fn build_message(
        &self,
        sender: &Principal,
        message_id: MessageId,
        request: MessageRequest,
    ) -> NewMessage {
        self.upload_matcher.on_message_sent(
            &self.file_store,
            &sender.device,
            (&message_id, &request.recipient),
        );
        let mut metadata = MessageMetadata::default();
        // Nodes without this feature would treat the metadata as part of the content.
        if !request.extra_fields.is_empty() && self.entities.has_feature(Feature::MessageMetadata) {
            metadata.extra_fields = request.extra_fields.into();
        }
        let (content, metadata_bytes) = metadata.prepend_to(request.content);
        let receipt = request.wants_receipt.then(|| metadata::build_receipts(&message_id));
        NewMessage {
            sender: sender.device.clone(),
            is_new_device: sender.is_new_device(self.now_ms()),
            auto_approves_contacts: sender.auto_approves_contacts,
            recipient: request.recipient,
            message_id,
            priority: request.priority,
            ttl: request.ttl,
            content,
            metadata_bytes,
            receipt,
        }
    }

    /// Counts one request against the device's rate limit.
    pub(crate) fn consume_rate_limit(&self, device: &DeviceId) -> RateLimitStatus {
        self.request_limiter.acquire(device, self.relay.client_policy().into(), Instant::now())
    }

    /// Counts one registration request against the rate limit of the client's IP address.
    pub(crate) fn check_registration_rate(&self, ctx: &RequestContext) -> Result<(), Problem> {
        let is_limited = self.relay.client_policy().registrations_per_hour > 0;
        let Some(client_addr) = ctx.client_addr().filter(|_| is_limited) else { return Ok(()) };
        let rate_limit = self.registration_request_limiter.acquire(
            &client_addr,
            client_addr.scale_rate(REGISTRATION_REQUEST_RATE),
            Instant::now(),
        );
        rate_limit.check().inspect_err(|_| ctx.record_rejection())
    }
}
