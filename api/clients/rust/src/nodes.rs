//! Chooses the node that an application uses, by the rules under "Choosing a node" in
//! `api/clients/README.md`.
//!
//! Probes run in detached tasks, so that their result does not depend on the request that started
//! them. Each such task ends within its timeouts.

use std::{convert::Infallible, sync::Arc, time::Duration};

use heliograph_cluster_api::ApiKey;
use http::Method;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{Client, ClientError, rest::parse};

/// The wait before the first check of a node. Even across regions, a response takes less time.
const CHECK_STEP: Duration = Duration::from_secs(1);
/// Checks become rarer during a long wait, so that they use little of a slow link.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Enough for a new TLS connection to another continent.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest time by which a node's probe precedes the probes of the other nodes.
const MIN_HEAD_START: Duration = Duration::from_secs(1);
/// The longest such time, which is enough for a chunk of a file on a slow link.
const MAX_HEAD_START: Duration = Duration::from_secs(64);
/// Each return doubles the wait before the next return, up to 8 times the heartbeat interval.
const MAX_RETURN_DOUBLINGS: u32 = 3;
/// After this many heartbeat intervals without a return, the wait starts over.
const CALM_HEARTBEATS: u32 = 20;

/// The result of a probe, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Down,
    /// The node returned status 4xx, which is no reason to leave it or to choose it.
    Rejected,
    Degraded,
    Online,
}

impl Health {
    fn is_usable(self) -> bool {
        matches!(self, Self::Online | Self::Rejected)
    }
}

/// The reason for which the application uses a node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Request,
    Stream,
}

struct NodeState {
    /// Canceled when the requests to this node must move.
    requests: CancellationToken,
    /// Canceled when the WebSockets to this node must move.
    streams: CancellationToken,
    /// `None` while the node is being checked.
    next_check_at: Option<Instant>,
}

struct State {
    nodes: Vec<NodeState>,
    current: usize,
    heartbeat: Duration,
    head_start: Duration,
    /// `None` before the first move, and while the preferred nodes are being probed.
    next_return_probe_at: Option<Instant>,
    /// The preferred node that was online in the last probe.
    candidate: Option<usize>,
    returns: u32,
    returned_at: Instant,
}

impl State {
    fn move_to(&mut self, index: usize) {
        self.current = index;
        self.schedule_return_probe(None);
    }

    fn schedule_return_probe(&mut self, candidate: Option<usize>) {
        if self.returned_at.elapsed() > self.heartbeat.saturating_mul(CALM_HEARTBEATS) {
            self.returns = 0;
        }
        self.candidate = candidate;
        let factor = f64::from(1_u32 << self.returns) * (0.5 + rand::random::<f64>());
        let delay = Duration::try_from_secs_f64(self.heartbeat.as_secs_f64() * factor).ok();
        self.next_return_probe_at = delay.and_then(|delay| Instant::now().checked_add(delay));
    }

    /// Handles a probe of the preferred nodes, of which `best` is the first that is online.
    fn on_return_probe(&mut self, best: Option<usize>) {
        let Some(best) = best.filter(|_| best == self.candidate) else {
            return self.schedule_return_probe(best);
        };
        self.returns = (self.returns + 1).min(MAX_RETURN_DOUBLINGS);
        self.returned_at = Instant::now();
        self.move_to(best);
        for node in &mut self.nodes[best + 1..] {
            std::mem::take(&mut node.streams).cancel();
        }
    }

    /// Handles a check of the node at `index`, which may have found a node in `better` health.
    fn on_check(&mut self, index: usize, better: Option<usize>) {
        self.nodes[index].next_check_at = Some(Instant::now() + CHECK_STEP);
        let Some(better) = better else { return };
        self.move_to(better);
        std::mem::take(&mut self.nodes[index].requests).cancel();
        std::mem::take(&mut self.nodes[index].streams).cancel();
    }
}

/// Several addresses of one cluster, in order of preference.
///
/// All requests go to one node. They move when that node fails, stops responding or is cut off from
/// its cluster, and return to a preferred node after it has recovered. Clones are cheap and share
/// that choice.
///
/// # Examples
///
/// ```no_run
/// use std::time::Duration;
///
/// use heliograph_client::{Client, ClientConfig, Nodes, send_until_accepted};
/// # use heliograph_client::{ApiKey, ClientError, OutgoingMessage};
///
/// # async fn example(key: ApiKey, message: OutgoingMessage) -> Result<(), ClientError> {
/// let urls = ["https://eu.example.org", "https://us.example.org", "https://ap.example.org"];
/// let clients = urls.iter().map(|url| Client::new(url, &ClientConfig::default()));
/// let nodes = Nodes::new(clients.collect::<Result<_, _>>()?).with_key(&key);
/// let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
/// send_until_accepted(&nodes, &message, deadline).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, derive_more::Debug)]
#[debug("Nodes({clients:?})")]
pub struct Nodes {
    clients: Arc<[Client]>,
    state: Arc<Mutex<State>>,
}

impl Nodes {
    /// Combines one client for each address. List the application's own region first.
    ///
    /// # Panics
    /// Panics if `clients` is empty.
    pub fn new(clients: Vec<Client>) -> Self {
        let heartbeat = clients.first().expect("a client is required").heartbeat_interval;
        let now = Instant::now();
        let node = |_| NodeState {
            requests: CancellationToken::new(),
            streams: CancellationToken::new(),
            next_check_at: Some(now),
        };
        let state = State {
            nodes: (0..clients.len()).map(node).collect(),
            current: 0,
            heartbeat,
            head_start: MIN_HEAD_START,
            next_return_probe_at: None,
            candidate: None,
            returns: 0,
            returned_at: now,
        };
        Self { clients: clients.into(), state: Arc::new(Mutex::new(state)) }
    }

    /// Returns a clone that authenticates its requests with the API key `key`.
    #[must_use]
    pub fn with_key(&self, key: &ApiKey) -> Self {
        let clients = self.clients.iter().map(|client| client.with_key(key.clone())).collect();
        Self { clients, state: Arc::clone(&self.state) }
    }

    /// Returns the clients in order of preference.
    pub fn clients(&self) -> &[Client] {
        &self.clients
    }

    /// Sends `request` to one node after another, with at most one attempt for each address and
    /// without waiting in between. The request must be safe to retry.
    ///
    /// # Errors
    /// Returns the first error that another node would not fix, or else the last error.
    pub async fn try_each<'a, T, F>(
        &'a self,
        request: impl Fn(&'a Client) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        self.one_round(|| self.attempt(&request)).await
    }

    /// Repeats `attempt` while it fails because of a node, at most once for each address.
    pub(crate) async fn one_round<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let mut failure = None;
        for _ in 0..self.clients.len() {
            match attempt().await {
                Err(error) if error.is_node_failure() => {
                    failure = Some(error.or_earlier(failure));
                }
                result => return result,
            }
        }
        Err(failure.expect("there is at least one client"))
    }

    /// Sends `request` to the current node, and moves on if that node fails.
    pub(crate) async fn attempt<'a, T, F>(
        &'a self,
        request: impl FnOnce(&'a Client) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let (visit, head_start) = (self.visit(Purpose::Request), self.state.lock().head_start);
        visit.consider_return();
        let result = visit.attempt(request(&self.clients[visit.index])).await;
        if result.is_ok() {
            self.state.lock().head_start = MIN_HEAD_START;
        } else if visit.abandoned.is_cancelled() {
            // A saturated link can make every node look dead in turn. Requests must finish even
            // then.
            self.state.lock().head_start = MAX_HEAD_START.min(2 * head_start);
        }
        result
    }

    /// Starts to use the current node.
    pub(crate) fn visit(&self, purpose: Purpose) -> Visit {
        let state = self.state.lock();
        let node = &state.nodes[state.current];
        let abandoned = match purpose {
            Purpose::Request => node.requests.clone(),
            Purpose::Stream => node.streams.clone(),
        };
        Visit { nodes: self.clone(), index: state.current, abandoned }
    }

    /// Returns the first node in the best health, if that is better than the node at `index`.
    async fn find_better(&self, index: usize) -> Option<usize> {
        let head_start = self.state.lock().head_start;
        let mut own = self.start_probe(index, head_start + PROBE_TIMEOUT);
        let early = timeout(head_start, finish(&mut own)).await.ok();
        if early.is_some_and(Health::is_usable) {
            return None;
        }
        let others = self.probe_all((0..index).chain(index + 1..self.clients.len())).await;
        let own = match early {
            Some(health) => health,
            None => finish(&mut own).await,
        };
        let (best, health) = others.into_iter().rev().max_by_key(|(_, health)| *health)?;
        (!own.is_usable() && health > own.max(Health::Rejected)).then_some(best)
    }

    /// Probes several nodes at the same time.
    async fn probe_all(&self, indexes: impl Iterator<Item = usize>) -> Vec<(usize, Health)> {
        let probes: Vec<_> =
            indexes.map(|index| (index, self.start_probe(index, PROBE_TIMEOUT))).collect();
        let mut results = Vec::new();
        for (index, mut probe) in probes {
            results.push((index, finish(&mut probe).await));
        }
        results
    }

    fn start_probe(&self, index: usize, time_limit: Duration) -> JoinHandle<Health> {
        let mut client = self.clients[index].clone();
        // With an API key, the node would need its cluster to respond.
        client.key = None;
        tokio::spawn(async move {
            match fetch_status(&client, time_limit).await {
                Ok(status) if status == "online" => Health::Online,
                Ok(_) => Health::Degraded,
                Err(error) if error.is_client_error() => Health::Rejected,
                Err(_) => Health::Down,
            }
        })
    }
}

/// The use of one node by a request or a WebSocket.
#[derive(Clone)]
pub(crate) struct Visit {
    pub(crate) nodes: Nodes,
    index: usize,
    abandoned: CancellationToken,
}

impl Visit {
    pub(crate) fn client(&self) -> &Client {
        &self.nodes.clients[self.index]
    }

    /// Returns `true` if there is another node to move to.
    pub(crate) fn has_alternative(&self) -> bool {
        self.nodes.clients.len() > 1
    }

    /// Moves on to the next node, unless another failed request has already left this node.
    pub(crate) fn leave(&self) {
        let mut state = self.nodes.state.lock();
        if state.current == self.index {
            state.move_to((self.index + 1) % self.nodes.clients.len());
        }
    }

    /// Waits for `future`. Returns `None` as soon as the node is abandoned.
    pub(crate) async fn wait<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased; // A WebSocket that always has data must move too.
            () = self.abandoned.cancelled() => None,
            output = future => Some(output),
        }
    }

    /// Like [`Self::wait`], but also checks the node repeatedly.
    pub(crate) async fn watch<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        self.wait(with_checks(future, || self.check())).await
    }

    /// Like [`Self::watch`], but also moves on if the node fails.
    pub(crate) async fn attempt<T>(
        &self,
        future: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let result = self.watch(future).await.unwrap_or(Err(ClientError::Timeout));
        if result.as_ref().is_err_and(ClientError::is_node_failure) {
            self.leave();
        }
        result
    }

    /// Starts a check, which abandons the node if another node is in better health.
    pub(crate) fn check(&self) {
        let (nodes, index) = (self.nodes.clone(), self.index);
        if self.has_alternative() && take_if_due(&mut nodes.state.lock().nodes[index].next_check_at)
        {
            tokio::spawn(async move {
                let better = nodes.find_better(index).await;
                nodes.state.lock().on_check(index, better);
            });
        }
    }

    /// Probes the preferred nodes if that is due, and returns to one that has stayed online.
    pub(crate) fn consider_return(&self) {
        if self.index > 0 && take_if_due(&mut self.nodes.state.lock().next_return_probe_at) {
            let (nodes, index) = (self.nodes.clone(), self.index);
            tokio::spawn(async move {
                let results = nodes.probe_all(0..index).await;
                let best = results.iter().position(|(_, health)| *health == Health::Online);
                nodes.state.lock().on_return_probe(best);
            });
        }
    }
}

/// Waits for `future`, and calls `check` at growing intervals meanwhile.
pub(crate) async fn with_checks<T>(future: impl Future<Output = T>, check: impl Fn()) -> T {
    tokio::select! {
        biased; // A response makes the check unnecessary.
        output = future => output,
        never = repeat_checks(check) => match never {},
    }
}

async fn repeat_checks(check: impl Fn()) -> Infallible {
    let mut interval = CHECK_STEP;
    loop {
        sleep(interval).await;
        check();
        interval = MAX_CHECK_INTERVAL.min(interval + CHECK_STEP);
    }
}

/// Clears `time` and returns `true` if that time has come.
fn take_if_due(time: &mut Option<Instant>) -> bool {
    time.take_if(|time| *time <= Instant::now()).is_some()
}

async fn finish(probe: &mut JoinHandle<Health>) -> Health {
    probe.await.unwrap_or(Health::Down)
}

/// Returns only the field `status`, so that a value from a later release counts as degraded.
async fn fetch_status(client: &Client, time_limit: Duration) -> Result<String, ClientError> {
    #[derive(Deserialize)]
    struct Response {
        status: String,
    }
    let request = client.build_request(Method::GET, "/api/v1/gateway/status", None)?;
    Ok(parse::<Response>(&client.execute(request, time_limit).await?)?.status)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClientConfig;

    fn two_nodes() -> Nodes {
        let client = Client::new("http://127.0.0.1:1", &ClientConfig::default()).unwrap();
        Nodes::new(vec![client; 2])
    }

    #[test]
    fn applications_can_spawn_requests_and_websockets() {
        fn assert_send(_: impl Future + Send) {}
        let nodes = two_nodes();
        assert_send(nodes.connect(crate::AckMode::Explicit));
        assert_send(nodes.try_each(|client| client.status()));
    }

    #[test]
    fn return_needs_two_good_probes_in_a_row_and_moves_only_streams() {
        let nodes = two_nodes();
        nodes.visit(Purpose::Request).leave();
        let (request, stream) = (nodes.visit(Purpose::Request), nodes.visit(Purpose::Stream));
        let mut state = nodes.state.lock();
        for best in [Some(0), None, None, Some(0)] {
            state.on_return_probe(best);
            assert_eq!(state.current, 1);
        }
        state.on_return_probe(Some(0));
        assert_eq!(state.current, 0);
        assert!(stream.abandoned.is_cancelled() && !request.abandoned.is_cancelled());
    }

    #[test]
    fn each_return_doubles_the_wait_for_the_next_up_to_a_limit() {
        let nodes = two_nodes();
        let mut state = nodes.state.lock();
        for factor in [1, 2, 4, 8, 8] {
            let before = Instant::now();
            state.move_to(1);
            let (at, expected) = (state.next_return_probe_at.unwrap(), state.heartbeat * factor);
            assert!((before + expected / 2..=Instant::now() + expected * 3 / 2).contains(&at));
            state.on_return_probe(Some(0));
            state.on_return_probe(Some(0));
        }
    }
}
