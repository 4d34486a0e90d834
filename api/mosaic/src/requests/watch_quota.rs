//! How much of the cluster's attention clients have: each user or tag that somebody follows is watched, and a node can
//! watch so many for all of its doors.

use std::{collections::HashMap, sync::Arc};

use heliograph_server::ClientAddr;
use parking_lot::Mutex;

/// What one source may follow: dozens of people with some hundred friends each.
const MAX_WATCHES_PER_CLIENT: u32 = 2_000;
/// What all may: less than half of what a node can watch.
const MAX_WATCHES: usize = 40_000;

/// What is followed at this node.
#[derive(Default)]
pub(crate) struct WatchQuota(Mutex<WatchCounts>);

#[derive(Default)]
struct WatchCounts {
    total: usize,
    by_client: HashMap<ClientAddr, usize>,
}

/// What one subscription follows, until it is dropped.
pub(crate) struct WatchPermit {
    quota: Arc<WatchQuota>,
    client_addr: ClientAddr,
    count: usize,
}

impl WatchQuota {
    /// Follows so many more; `None` where that is too many.
    pub(crate) fn try_acquire(
        self: &Arc<Self>,
        client_addr: ClientAddr,
        count: usize,
    ) -> Option<WatchPermit> {
        let mut counts = self.0.lock();
        let client_count = counts.by_client.get(&client_addr).copied().unwrap_or_default() + count;
        // The less is left the less one may have of it: nobody takes the last.
        let free = MAX_WATCHES.saturating_sub(counts.total);
        if client_count
            > (client_addr.scale_limit(MAX_WATCHES_PER_CLIENT) as usize)
                .min(free * free / MAX_WATCHES)
        {
            return None;
        }
        counts.total += count;
        counts.by_client.insert(client_addr, client_count);
        Some(WatchPermit { quota: Arc::clone(self), client_addr, count })
    }
}

impl Drop for WatchPermit {
    fn drop(&mut self) {
        let mut counts = self.quota.0.lock();
        counts.total -= self.count;
        let client_count = counts.by_client.get_mut(&self.client_addr).expect("it has this one");
        *client_count -= self.count;
        if *client_count == 0 {
            counts.by_client.remove(&self.client_addr);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    #[test]
    fn one_client_cannot_exhaust_watch_quota() {
        let quota = Arc::new(WatchQuota::default());
        let client_addr = |last_octet: u8| IpAddr::from([192, 0, 2, last_octet]).into();
        let permits: Vec<_> =
            (0..30).map_while(|_| quota.try_acquire(client_addr(1), 100)).collect();
        assert_eq!(permits.len(), 20);
        let others: Vec<_> = (2..200)
            .map_while(|last_octet| quota.try_acquire(client_addr(last_octet), 2000))
            .collect();
        assert!((10..19).contains(&others.len()), "{}", others.len());
        assert!(
            quota.try_acquire(client_addr(201), 64).is_some(),
            "there is something for the next one"
        );
        drop(permits);
        assert!(quota.try_acquire(client_addr(1), 100).is_some());
        drop(others);
        let counts = quota.0.lock();
        assert_eq!((counts.total, counts.by_client.len()), (0, 0));
    }
}
