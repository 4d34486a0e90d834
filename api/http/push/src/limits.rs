//! Concurrency limits that keep a hanging push service from delaying the others.
//!
//! Each host has its own limits, for messages and for calls. An attacker can supply any number of
//! hosts, so all hosts also share a limit, except for the [`MAJOR_PUSH_SERVICES`].

use std::{collections::HashMap, sync::Arc};

use heliograph_egress::MAJOR_PUSH_SERVICES;
use http::{Uri, uri::Scheme};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use crate::Topic;

/// Maximum numbers of concurrent requests.
struct Limit {
    messages: usize,
    calls: usize,
}

/// Limit for each major service. An outage takes half of the egress permits for major services.
const MAJOR_SERVICE_LIMIT: Limit = Limit { messages: 24, calls: 8 };
/// Limit for each other host, which allows about 80 messages per second at 100 ms each.
const OTHER_HOST_LIMIT: Limit = Limit { messages: 8, calls: 2 };
/// Limit for all other hosts together. It matches the egress permits for URLs from users.
const ALL_OTHER_HOSTS_LIMIT: Limit = Limit { messages: 24, calls: 8 };

impl Limit {
    fn semaphore(&self, topic: Topic) -> Semaphore {
        Semaphore::new(match topic {
            Topic::Message => self.messages,
            Topic::Call => self.calls,
        })
    }
}

/// Returns `true` if the endpoint belongs to one of the [`MAJOR_PUSH_SERVICES`].
pub(crate) fn is_major_service(endpoint: &Uri) -> bool {
    // A connection to any other port of these hosts can hang.
    endpoint.scheme() == Some(&Scheme::HTTPS)
        && endpoint.port_u16().is_none_or(|port| port == 443)
        && endpoint.host().is_some_and(|host| MAJOR_PUSH_SERVICES.contains(&host))
}

/// A host, whether it is a major service, and a topic.
type HostKey = (String, bool, Topic);

/// The queues in which requests wait for their push service.
#[derive(Debug)]
pub(crate) struct ServiceLimits {
    /// The queues that are in use, each with its number of waiting and running requests.
    hosts: Mutex<HashMap<HostKey, (Arc<Semaphore>, usize)>>,
    other_messages: Semaphore,
    other_calls: Semaphore,
}

/// Permission to make one request.
pub(crate) struct ServicePermit<'a> {
    _host: OwnedSemaphorePermit,
    _shared: Option<SemaphorePermit<'a>>,
    _queue: QueueUse<'a>,
}

/// A request's use of its host's queue. The last request removes the queue from the table.
struct QueueUse<'a> {
    limits: &'a ServiceLimits,
    key: HostKey,
    semaphore: Arc<Semaphore>,
}

impl Drop for QueueUse<'_> {
    fn drop(&mut self) {
        let mut hosts = self.limits.hosts.lock();
        let (_, requests) = hosts.get_mut(&self.key).expect("a queue exists while it is in use");
        *requests -= 1;
        if *requests == 0 {
            hosts.remove(&self.key);
        }
    }
}

impl ServiceLimits {
    pub(crate) fn new() -> Self {
        Self {
            hosts: Mutex::default(),
            other_messages: ALL_OTHER_HOSTS_LIMIT.semaphore(Topic::Message),
            other_calls: ALL_OTHER_HOSTS_LIMIT.semaphore(Topic::Call),
        }
    }

    /// Waits until a request to `endpoint` may start.
    pub(crate) async fn acquire(&self, endpoint: &Uri, topic: Topic) -> ServicePermit<'_> {
        let is_major = is_major_service(endpoint);
        let key = (endpoint.host().unwrap_or_default().to_ascii_lowercase(), is_major, topic);
        let queue = self.host_queue(key);
        let host = Arc::clone(&queue.semaphore).acquire_owned().await;
        let shared = match topic {
            _ if is_major => None,
            Topic::Message => self.other_messages.acquire().await.ok(),
            Topic::Call => self.other_calls.acquire().await.ok(),
        };
        ServicePermit {
            _host: host.expect("the semaphore is never closed"),
            _shared: shared,
            _queue: queue,
        }
    }

    fn host_queue(&self, key: HostKey) -> QueueUse<'_> {
        let (_, is_major, topic) = key;
        let limit = if is_major { MAJOR_SERVICE_LIMIT } else { OTHER_HOST_LIMIT };
        let mut hosts = self.hosts.lock();
        let (semaphore, requests) =
            hosts.entry(key.clone()).or_insert_with(|| (Arc::new(limit.semaphore(topic)), 0));
        *requests += 1;
        QueueUse { limits: self, key, semaphore: Arc::clone(semaphore) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_hosts_with_requests_have_queues() {
        let limits = ServiceLimits::new();
        let uri = |host: usize| format!("https://{host}.example/").parse::<Uri>().unwrap();
        let held = limits.acquire(&uri(0), Topic::Call).await;
        for host in 0..1_000 {
            drop(limits.acquire(&uri(host), Topic::Call).await);
            assert_eq!(limits.hosts.lock().len(), 1);
        }
        drop(held);
        assert!(limits.hosts.lock().is_empty());
    }
}
