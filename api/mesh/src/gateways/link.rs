//! A gateway that is connected: what it is to transmit comes from its jobs, what it hears goes to accounts and nodes
//! ([`super::uplink`]).

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use heliograph_contracts::entities::{ChangeError, Rows, Stop, Watch};
use heliograph_server::Source;
use metrics::{counter, gauge, histogram};
use parking_lot::Mutex;
use tokio::{
    sync::{Mutex as AsyncMutex, Notify},
    time::Instant,
};

use super::{
    gateway,
    out::{Next, Out, Purpose},
    routes::access,
    rows::Access,
    rules,
    uplink::Noted,
};
use crate::{
    air::{self, Said, Uplink},
    desk::Desk,
    metrics::{FAILED_LOGINS, GATEWAYS, HEARD, QUEUED, TRANSMITTED},
    mqtt::{Downlink, Filters, Gatekeeper, Link, Login, Published, Refused},
};

/// After a change that was not done.
const AGAIN: Duration = Duration::from_secs(1);

/// See the module.
pub(super) struct Connected {
    pub(super) desk: Arc<Desk>,
    pub(super) number: u32,
    /// What it came in with; an operator may end it.
    access: Option<Access>,
    _place: Place,
    out: Mutex<Out>,
    more: Notify,
    takes_texts: AtomicBool,
    /// Whether it has ever said what became of one.
    pub(super) tells_outcomes: AtomicBool,
    jobs: AsyncMutex<Jobs>,
    pub(super) noted: Noted,
}

/// A gateway that is counted as long as it is connected.
struct Place;

impl Place {
    fn new() -> Self {
        gauge!(GATEWAYS).increment(1);
        Self
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        gauge!(GATEWAYS).decrement(1);
    }
}

/// The gateway's rows, followed by whoever waits for the next packet.
struct Jobs {
    watch: Watch,
    are_old: bool,
}

impl Gatekeeper for Desk {
    fn admit(&self, login: Login) -> BoxFuture<'_, Result<Arc<dyn Link>, Refused>> {
        Box::pin(async move {
            let number = login.node().ok_or(Refused::BadLogin)?.0;
            let entity = gateway(number);
            let is_trusted = self.is_trusted(login.peer.address);
            let given = (!is_trusted).then(|| access(&login.password));
            if let Some(given) = given {
                self.check_password(number, given, login.peer.source).await?;
            }
            let watch = self.entities.watch(&entity).map_err(|_| Refused::Unavailable)?;
            let signed_in = self.entities.change(
                &entity,
                self.entities.once(),
                self.deadline(),
                rules::sign_in,
            );
            signed_in.await.map_err(|_| Refused::Unavailable)?;
            let link: Arc<dyn Link> = Arc::new(Connected {
                desk: self.shared(),
                number,
                access: given,
                _place: Place::new(),
                out: Mutex::new(Out::new(given)),
                more: Notify::new(),
                takes_texts: AtomicBool::new(false),
                tells_outcomes: AtomicBool::new(false),
                jobs: AsyncMutex::new(Jobs { watch, are_old: true }),
                noted: Noted::default(),
            });
            Ok(link)
        })
    }
}

impl Desk {
    /// Checks a gateway's password. An unknown gateway gets the same error as a wrong password.
    async fn check_password(
        &self,
        number: u32,
        given: Access,
        source: Source,
    ) -> Result<(), Refused> {
        // Phones stop retrying after a login error, so the limit is reported as unavailability.
        let check_limit = || {
            if self.mqtt_logins.allows(source, number, Instant::now()) {
                return Ok(());
            }
            counter!(FAILED_LOGINS, "reason" => "rate-limited").increment(1);
            Err(Refused::Unavailable)
        };
        check_limit()?;
        let read = |rows: &mut Rows<'_>| rows.get::<Access>("");
        let known = self.entities.read(&gateway(number), self.deadline(), read).await;
        let known = known.map_err(|_| Refused::Unavailable)?;
        // Parallel guesses have all passed the first check.
        check_limit()?;
        // Both are hashes, so the time that the comparison takes reveals nothing.
        if known != Some(given) {
            counter!(FAILED_LOGINS, "reason" => "bad-credentials").increment(1);
            return Err(self.mqtt_logins.record_failure(source, number, Instant::now()));
        }
        self.mqtt_logins.record_success(source, number);
        Ok(())
    }

    fn is_trusted(&self, source: Option<IpAddr>) -> bool {
        let networks = &self.config.trusted_networks;
        source.is_some_and(|source| networks.iter().any(|network| network.contains(source)))
    }
}

impl Link for Connected {
    fn heard(&self, published: Published) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let done = match published {
                _ if self.is_shut_out() => Ok(()),
                Published::Envelope(envelope) => self.heard_envelope(&envelope).await,
                Published::Text(text) => {
                    counter!(HEARD, "kind" => "text").increment(1);
                    self.hear_text(text).await
                }
                Published::Outcome(status) => {
                    counter!(HEARD, "kind" => "outcome").increment(1);
                    self.hear_status(&status).await
                }
            };
            // A radio repeats what got no answer.
            if let Err(error) = done {
                tracing::debug!(%error, "what a gateway heard was not kept");
            }
        })
    }

    fn asks(&self, asked: Filters) {
        let takes_texts = asked.take_texts();
        if self.takes_texts.swap(takes_texts, Ordering::Relaxed) != takes_texts {
            // It is noted with each radio that it hears.
            self.noted.clear();
        }
        self.out.lock().asked(asked);
        self.more.notify_one();
    }

    fn next(&self) -> BoxFuture<'_, Downlink> {
        Box::pin(async move {
            let mut jobs = self.jobs.lock().await;
            loop {
                if jobs.are_old {
                    // In a box: what it needs is not to be held while there is nothing to do.
                    match Box::pin(self.look()).await {
                        Ok(()) => jobs.are_old = false,
                        Err(_) => Box::pin(tokio::time::sleep(AGAIN)).await,
                    }
                    continue;
                }
                if self.is_shut_out() {
                    jobs.watch.changed().await;
                    jobs.are_old = true;
                    continue;
                }
                let next = || {
                    self.out.lock().next(&self.desk.channel, (Instant::now(), self.desk.now_ms()))
                };
                let mut time: BoxFuture<'_, ()> = match next() {
                    Next::Send(downlink) => return downlink,
                    Next::At(time) => Box::pin(tokio::time::sleep_until(time)),
                    Next::Nothing => Box::pin(std::future::pending()),
                };
                tokio::select! {
                    () = jobs.watch.changed() => jobs.are_old = true,
                    () = self.more.notified() => {}
                    () = &mut time => {}
                }
            }
        })
    }

    fn taken(&self, id: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some((purpose, airtime)) = self.out.lock().taken(id) else { return };
            let kind = match &purpose {
                Purpose::Job(_) => "message",
                Purpose::Announcement(_) => "announcement",
                Purpose::Answer => "acknowledgement",
            };
            counter!(TRANSMITTED, "kind" => kind).increment(1);
            if let Purpose::Job(place) = &purpose
                && let Some(since_ms) = rules::since_ms(place)
            {
                let waited = self.desk.now_ms().saturating_sub(since_ms);
                histogram!(QUEUED).record(Duration::from_millis(waited));
            }
            let entities = &self.desk.entities;
            let note = |rows: &mut Rows<'_>| {
                rules::aired(rows, airtime)?;
                match &purpose {
                    Purpose::Job(place) => rules::done(rows, place, self.number),
                    Purpose::Announcement(number) => rules::announced(rows, *number),
                    Purpose::Answer => Ok(()),
                }
            };
            let (entity, once) = (gateway(self.number), entities.once());
            let done = entities.change(&entity, once, self.desk.deadline(), note).await;
            if let Purpose::Job(place) = purpose {
                self.out.lock().noted(&place, done.is_ok());
            }
            if let Err(error) = done {
                tracing::debug!(%error, "what a gateway took was not noted");
            }
            self.more.notify_one();
        })
    }
}

impl Connected {
    /// Reads what there is to transmit.
    async fn look(&self) -> Result<(), Unknown> {
        let deadline = self.desk.deadline();
        let mut plan =
            self.desk.entities.read(&gateway(self.number), deadline, rules::plan).await?;
        plan.known.extend(self.out.lock().announced());
        let is_met = plan.jobs.is_empty()
            || self.out.lock().has_service()
            || plan.known.contains(&self.desk.service_number().await?);
        let service = if is_met { None } else { Some(self.desk.introduce().await?) };
        self.out.lock().planned(plan, service);
        Ok(())
    }

    async fn heard_envelope(&self, envelope: &Bytes) -> Result<(), Unknown> {
        let Some(uplink) = Uplink::read(envelope, self.number, &self.desk.channel) else {
            return Ok(());
        };
        let kind = match uplink.said {
            Said::User(_) => "name",
            Said::Outcome(..) => "outcome",
            Said::Sealed(_) => "message",
            Said::Place(_) => "position",
            Said::Other => "other",
        };
        counter!(HEARD, "kind" => kind).increment(1);
        let (from, to, packet) = (uplink.from, uplink.to, uplink.packet);
        if let Some(own) = self.hear(uplink).await? {
            let answer = air::acknowledgement((to, own), (from, packet), &self.desk.channel);
            self.out.lock().answer(answer);
            self.more.notify_one();
        }
        Ok(())
    }

    /// Whether it sends texts in its own name.
    pub(super) fn takes_texts(&self) -> bool {
        self.takes_texts.load(Ordering::Relaxed)
    }

    /// Whether an operator has ended the password that it came in with: then it gets nothing more, and nobody listens
    /// to it.
    fn is_shut_out(&self) -> bool {
        self.access.is_some() && self.out.lock().access() != self.access
    }
}

/// The cluster did not answer.
pub(super) type Unknown = ChangeError<Stop>;
