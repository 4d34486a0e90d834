//! Lets a few connections send and poll for very many devices.
//!
//! An offline device has no task and no connection. Instead, each sender uses its keep-alive REST
//! connection for one random device after another, like a reverse proxy.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;

use super::{
    connection::{Connection, TestDevice},
    recipient::{is_device_unknown, record_offline},
};
use crate::history::MailboxNumber;

/// Registered devices, of which some are more active than others.
#[derive(Debug)]
pub(crate) struct Population {
    /// The devices by number, most active first. All have the same nodes.
    devices: Vec<Arc<TestDevice>>,
    /// The exponent of the Zipf distribution from which senders, recipients and pollers are picked.
    skew: f64,
    polls_per_send: f64,
}

impl Population {
    pub(crate) fn new(devices: Vec<Arc<TestDevice>>, skew: f64, polls_per_send: f64) -> Arc<Self> {
        Arc::new(Self { devices, skew, polls_per_send })
    }

    /// Returns `count` devices that will have their own recipient, and so never poll. They are
    /// spread evenly from the most active device to the least active one.
    pub(crate) fn take_online(&self, count: usize) -> Vec<Arc<TestDevice>> {
        let take = |index: usize| {
            let device = &self.devices[(2 * index + 1) * self.devices.len() / (2 * count)];
            device.has_reader.store(true, Ordering::Relaxed);
            device.clone()
        };
        (0..count).map(take).collect()
    }

    /// Returns `count` connections, spread evenly over the nodes.
    pub(crate) fn connections(&self, count: u32) -> impl Iterator<Item = Connection> {
        (0..count as usize).map(|index| Connection::with_first_node(&self.devices[0], index))
    }

    /// Returns a random device.
    pub(super) fn pick(&self) -> &Arc<TestDevice> {
        &self.devices[zipf_rank(self.devices.len(), self.skew, rand::random())]
    }

    /// Makes the polls that are due after one send. A device skips its poll if it is online or is
    /// already polling. A failed poll is not retried, because a later poll gets the same messages.
    pub(super) async fn poll_after_send(&self, connection: &mut Connection) {
        let count = (self.polls_per_send + rand::random::<f64>()) as u32;
        for _ in 0..count {
            let device = self.pick();
            if device.has_reader.swap(true, Ordering::Acquire) {
                continue;
            }
            connection.act_as(device);
            if let Err(failure) = connection.poll(Duration::ZERO).await {
                connection.fail_read(&failure).await;
            }
            record_offline(device);
            device.has_reader.store(false, Ordering::Release);
        }
    }

    /// Polls each of `mailboxes` until it is empty, and adds it to `completed`. The senders and
    /// recipients must have stopped. The caller is responsible for the timeout.
    pub(crate) async fn drain(
        &self,
        mailboxes: &[MailboxNumber],
        connections: u32,
        completed: &AtomicU64,
    ) {
        let next = &AtomicU64::new(0);
        let drain = |mut connection: Connection| async move {
            while let Some(mailbox) = mailboxes.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
                connection.act_as(&self.devices[mailbox.0 as usize]);
                while let Err(failure) = connection.poll_until_empty().await {
                    connection.fail_read(&failure).await;
                    if is_device_unknown(&failure) {
                        break;
                    }
                }
                completed.fetch_add(1, Ordering::Relaxed);
            }
        };
        join_all(self.connections(connections).map(drain)).await;
    }
}

/// Maps `uniform`, a random number from 0 up to 1, to a rank below `count`.
///
/// This is the inverse of the cumulative distribution function for a density proportional to
/// `x^-skew` between 1 and `count + 1`. It approximates a Zipf distribution and needs no table.
fn zipf_rank(count: usize, skew: f64, uniform: f64) -> usize {
    let (end, power) = (count as f64 + 1.0, 1.0 - skew);
    // The general formula divides by `power`, so use its limit near 0.
    let x = match power.abs() < 1e-6 {
        true => end.powf(uniform),
        false => (1.0 + uniform * (end.powf(power) - 1.0)).powf(power.recip()),
    };
    (x as usize).clamp(1, count) - 1
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::{
        recorder::Recorder,
        wire::ClientEndpoint,
        workload::{ClientOptions, Content, Driver, MessageGenerator, Node},
    };

    /// Returns how often each of 100 ranks occurs for 100,000 evenly spaced inputs.
    fn frequencies(skew: f64) -> [u32; 100] {
        let mut counts = [0; 100];
        for step in 0..100_000 {
            counts[zipf_rank(100, skew, (f64::from(step) + 0.5) / 100_000.0)] += 1;
        }
        counts
    }

    /// Returns a population whose three nodes have the ports 1 to 3.
    fn population(count: u32) -> Arc<Population> {
        let generator = MessageGenerator::new(1, Content::random(1));
        let driver =
            Driver::new(Recorder::new(Instant::now()), generator, ClientOptions::BENCHMARK);
        let nodes =
            [1, 2, 3].map(|port| Node::Wire(ClientEndpoint::plain(([127, 0, 0, 1], port).into())));
        let devices = (0..count).map(|number| driver.device(number, "key", nodes.clone()));
        Population::new(devices.collect(), 0.0, 0.0)
    }

    fn port(connection: &Connection) -> u16 {
        let Node::Wire(endpoint) = connection.node() else { panic!("expected a wire client") };
        endpoint.addr.port()
    }

    #[test]
    fn ranks_are_uniform_without_skew() {
        assert_eq!(frequencies(0.0), [1_000; 100]);
    }

    #[test]
    fn frequency_falls_with_power_of_rank() {
        for skew in [0.5, 1.0, 1.5] {
            let counts = frequencies(skew);
            // Index 9 covers the range from 10 to 11, and index 94 that from 95 to 96.
            let ratio = f64::from(counts[9]) / f64::from(counts[94]);
            assert!((ratio / (95.5_f64 / 10.5).powf(skew) - 1.0).abs() < 0.03, "{skew}: {ratio}");
            assert_eq!([0.0, 1.0].map(|uniform| zipf_rank(100, skew, uniform)), [0, 99]);
        }
    }

    #[test]
    fn online_devices_are_distinct_and_spread_evenly() {
        let online = |count| -> Vec<u32> {
            population(6).take_online(count).iter().map(|device| device.number).collect()
        };
        assert_eq!([online(0), online(2), online(6)], [vec![], vec![1, 4], vec![0, 1, 2, 3, 4, 5]]);
    }

    #[tokio::test]
    async fn connection_keeps_its_node_for_any_device_and_returns_after_failover() {
        let population = population(3);
        let mut connections: Vec<_> = population.connections(4).collect();
        assert_eq!(connections.iter().map(port).collect::<Vec<_>>(), [1, 2, 3, 1]);
        let connection = &mut connections[1];
        connection.act_as(&population.devices[2]);
        assert_eq!(port(connection), 2);
        connection.switch_node().await;
        assert_eq!(port(connection), 3);
        connection.return_home();
        assert_eq!(port(connection), 2);
    }
}
