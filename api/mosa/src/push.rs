//! `/api/v1/push`: devices that sleep leave an address at which a push service wakes them when something waits.

use std::{sync::Arc, time::Duration};

use heliograph_contracts::{
    ContactChange, Feature,
    entities::{EntityId, EntityKind, Row, Rows, Stop},
    model::DeviceId,
};
use heliograph_push::{Identity, May, NotATarget, Outgoing, PushError, Pusher, Target};
use heliograph_server::{Answer, Call, Problem, answer_json};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::{OnceCell, Semaphore};

use crate::{
    codes,
    config::PushConfig,
    fields::{Gather, Object, field},
    gateway::Gateway,
};

/// How a device is woken: an entity of its own, beside its mailbox.
pub(crate) const TARGET: EntityKind = EntityKind(9);
/// Devices that are woken at a time.
const CALLS_MAX: usize = 128;
/// Between attempts at a push service that does not take a call now.
const RETRIES: [Duration; 3] =
    [Duration::from_secs(5), Duration::from_secs(30), Duration::from_secs(5 * 60)];

impl Row for Wakened {}
/// The row of a device.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Wakened(Target);

fn target(device: &DeviceId) -> EntityId {
    EntityId::of_device(TARGET, device)
}

/// What wakes devices.
pub(crate) struct Push {
    pusher: Pusher,
    contact: Option<String>,
    identity: OnceCell<Identity>,
    calls: Semaphore,
}

impl Push {
    pub(crate) fn new(config: &PushConfig) -> Self {
        let networks = config.networks.clone();
        let may = May::call(move |address| networks.iter().any(|one| one.contains(address)));
        let (pusher, contact) = (Pusher::new(Outgoing::new(may)), config.contact.clone());
        let calls = Semaphore::new(CALLS_MAX);
        Self { pusher, contact, identity: OnceCell::new(), calls }
    }
}

impl Gateway {
    async fn identity<'a>(&self, push: &'a Push) -> Result<&'a Identity, Problem> {
        let find = || Identity::find(&self.entities, self.deadline());
        Ok(push.identity.get_or_try_init(find).await?)
    }

    fn wakes(&self) -> Result<&Push, Problem> {
        match self.relay.terms().push {
            true => Ok(&self.push),
            false => Err(Problem::from(codes::SWITCHED_OFF)
                .detail("This gateway wakes no devices: connect now and then.")),
        }
    }

    /// `GET push`: what the device has to subscribe with, and where it has.
    pub(crate) async fn push_key(&self, call: &mut Call) -> Result<Answer, Problem> {
        let device = self.authorize(call).await?.device;
        let key = self.identity(self.wakes()?).await?.public();
        let read = |rows: &mut Rows<'_>| rows.get::<Wakened>("");
        let mut known = self.entities.read(&target(&device), self.deadline(), read).await?;
        if known.is_some() && self.entities.has(Feature::NewOwners) {
            // That of a phone which had the id before is called no more.
            let facts = self.relay.device(&device, self.deadline()).await?;
            known = known.filter(|_| facts.is_some_and(|facts| facts.is_woken));
        }
        let endpoint = known.as_ref().map(|Wakened(target)| target.endpoint());
        Ok(answer_json(StatusCode::OK, &json!({ "push_key": key, "endpoint": endpoint })))
    }

    /// `PUT push`: wakes the device from now on.
    pub(crate) async fn set_push(&self, call: &mut Call) -> Result<Answer, Problem> {
        let (owner, body) = self.authorize_body(call).await?;
        let push = self.wakes()?;
        let wanted = parse(&Object::parse(&body)?)?;
        if !push.pusher.reaches(&wanted) {
            let text = "must be an https:// address of the Internet";
            return Err(one(field("endpoint", "invalid", text)));
        }
        if !self.entities.has(Feature::Senders) {
            return Err(codes::UNAVAILABLE.into());
        }
        let keep = |rows: &mut Rows<'_>| -> Result<(), Stop> {
            rows.put("", &Wakened(wanted.clone()));
            Ok(())
        };
        let (once, deadline) = (self.entities.once(), self.deadline());
        self.entities.change(&target(&owner.device), once, deadline, keep).await?;
        self.change_contacts(&owner, ContactChange::Wake(true)).await?;
        Ok(answer_json(StatusCode::OK, &json!({ "success": true })))
    }

    /// `DELETE push`: lets it sleep.
    pub(crate) async fn end_push(&self, call: &mut Call) -> Result<Answer, Problem> {
        let device = self.authorize(call).await?.device;
        self.let_sleep(&device).await?;
        Ok(answer_json(StatusCode::OK, &json!({ "success": true })))
    }

    pub(crate) async fn let_sleep(&self, device: &DeviceId) -> Result<(), Problem> {
        self.relay
            .change_contacts(device, ContactChange::Wake(false), None, self.deadline())
            .await?;
        let forget = |rows: &mut Rows<'_>| -> Result<(), Stop> {
            rows.delete("");
            Ok(())
        };
        let once = self.entities.once();
        Ok(self.entities.change(&target(device), once, self.deadline(), forget).await?)
    }

    /// Wakes whoever this node is to wake, for ever.
    pub(crate) async fn wake_devices(self: Arc<Self>) {
        loop {
            let device = self.relay.next_asleep().await;
            if !self.relay.terms().push {
                continue;
            }
            let gateway = Arc::clone(&self);
            tokio::spawn(async move { gateway.wake(&device).await });
        }
    }

    async fn wake(&self, device: &DeviceId) {
        let push = &self.push;
        for pause in [Duration::ZERO].into_iter().chain(RETRIES) {
            // Others have their turns meanwhile.
            tokio::time::sleep(pause).await;
            let Ok(_call) = push.calls.acquire().await else { return };
            match self.try_wake(push, device).await {
                Ok(true) => return,
                Ok(false) => {}
                // The cluster is away: so is what waits.
                Err(problem) => {
                    tracing::debug!(code = problem.code().as_str(), "a device was not woken");
                }
            }
        }
    }

    /// Answers whether it is settled.
    async fn try_wake(&self, push: &Push, device: &DeviceId) -> Result<bool, Problem> {
        let read = |rows: &mut Rows<'_>| rows.get::<Wakened>("");
        let known = self.entities.read(&target(device), self.deadline(), read).await?;
        let Some(Wakened(wanted)) = known else { return Ok(true) };
        let identity = self.identity(push).await?;
        match push
            .pusher
            .call(&wanted, identity, push.contact.as_deref(), self.now_ms() / 1000)
            .await
        {
            Ok(()) => Ok(true),
            Err(PushError::Gone) => self.let_sleep(device).await.map(|()| true),
            Err(error @ PushError::Refused(_)) => {
                tracing::info!(%error, "a push service refuses to wake a device");
                Ok(true)
            }
            Err(_) => Ok(false),
        }
    }
}

/// Takes what a browser's `PushSubscription` is as JSON, or its three parts.
fn parse(object: &Object<'_>) -> Result<Target, Problem> {
    let mut errors = Gather::default();
    let endpoint = errors.take(object.required_text("endpoint"));
    let keys = errors.take(object.optional::<Object<'_>>("keys", "must be an object")).flatten();
    let keys = keys.as_ref().unwrap_or(object);
    let key = errors.take(keys.required_text("p256dh"));
    let secret = errors.take(keys.required_text("auth"));
    errors.finish()?;
    let (Some(endpoint), Some(key), Some(secret)) = (endpoint, key, secret) else {
        unreachable!("a missing value has noted an error")
    };
    Target::new(&endpoint, &key, &secret).map_err(|error| {
        let name = match error {
            NotATarget::Endpoint => "endpoint",
            NotATarget::Key => "p256dh",
            NotATarget::Secret => "auth",
        };
        one(field(name, "invalid", error.to_string()))
    })
}

fn one(error: heliograph_server::FieldError) -> Problem {
    vec![error].into()
}
