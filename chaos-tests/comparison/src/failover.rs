//! Measures failover time: kills the node with the most leaderships and waits until all mailboxes
//! accept messages again.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, future::try_join_all, stream::FuturesUnordered};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use crate::{
    cluster::{Cluster, NODES, Publisher},
    message::MESSAGE_BYTES,
    wait::with_timeout,
};

/// Number of mailboxes to probe, enough for several per shard or stream.
const MAILBOXES: u32 = 48;
/// Interval between probe messages. Probes do not wait for earlier responses, so server and client
/// timeouts do not affect the measurement.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time for a mailbox to accept messages again after a node is killed.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// Kills a node, and returns the time until every probed mailbox has accepted a new message.
///
/// # Errors
/// Returns an error if a mailbox does not accept messages in time.
pub async fn run<C: Cluster>(cluster: &mut C) -> Result<Duration> {
    with_timeout("mailboxes", cluster.create_mailboxes(MAILBOXES)).await?;
    let leaders = with_timeout("leader counts", cluster.leader_counts()).await?;
    let victim = node_with_most_leaders(&leaders);
    let publishers = with_timeout("connections", connect_publishers(cluster, victim)).await?;
    // Warm up all connections and check that every mailbox accepts messages.
    wait_until_all_accept(&publishers).await?;
    let start = Instant::now();
    // `kill` returns after the node has exited, so only the surviving nodes can accept the probes.
    cluster.kill(victim)?;
    wait_until_all_accept(&publishers).await?;
    Ok(start.elapsed())
}

/// Returns the index of the node that leads the most groups.
fn node_with_most_leaders(leaders: &[u32; NODES]) -> usize {
    (0..NODES).max_by_key(|node| leaders[*node]).unwrap_or_default()
}

/// Opens one publishing connection for each mailbox that the failover test uses. No connection goes
/// to `victim`, the node that the test will kill.
async fn connect_publishers<C: Cluster>(cluster: &C, victim: usize) -> Result<Vec<C::Publisher>> {
    let survivors: Vec<usize> = (0..NODES).filter(|node| *node != victim).collect();
    let mut publishers = Vec::new();
    for mailbox in 0..MAILBOXES as usize {
        publishers.push(cluster.connect_publisher(survivors[mailbox % survivors.len()]).await?);
    }
    Ok(publishers)
}

/// Probes each publisher's mailbox until it accepts a message.
async fn wait_until_all_accept<P: Publisher>(publishers: &[P]) -> Result<()> {
    let probes =
        (0..).zip(publishers).map(|(mailbox, publisher)| wait_until_accepts(publisher, mailbox));
    try_join_all(probes).await.map(drop)
}

/// Probes a mailbox until it accepts a message.
async fn wait_until_accepts<P: Publisher>(publisher: &P, mailbox: u32) -> Result<()> {
    let start = Instant::now();
    let mut responses = FuturesUnordered::new();
    let mut retry_timer = interval(RETRY_INTERVAL);
    retry_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            // With `biased`, the loop handles responses that have arrived before it sends another
            // probe message.
            biased;
            Some(response) = responses.next() => {
                // Ignore rejections and errors, because another probe follows.
                if let Ok(true) = response {
                    return Ok(());
                }
            }
            _ = retry_timer.tick() => {
                ensure!(start.elapsed() < FAILOVER_TIMEOUT, "mailbox {mailbox} did not recover");
                let message = Bytes::from_static(&[0; MESSAGE_BYTES]);
                // A blocked connection counts as a failed probe and must not stall the loop.
                let sent = timeout(RETRY_INTERVAL, publisher.send(mailbox, message)).await;
                if let Ok(Ok(response)) = sent {
                    responses.push(response);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;
    use crate::cluster::ConfirmFuture;

    /// A publisher whose first four sends fail in different ways and whose later sends succeed.
    #[derive(Default)]
    struct FlakyPublisher(AtomicU32);

    impl Publisher for FlakyPublisher {
        async fn send(&self, _mailbox: u32, _message: Bytes) -> Result<ConfirmFuture> {
            match self.0.fetch_add(1, Ordering::Relaxed) {
                0 => Ok(Box::pin(async { Ok(false) })),
                1 => Ok(Box::pin(async { anyhow::bail!("gone") })),
                2 => Ok(Box::pin(std::future::pending())),
                3 => anyhow::bail!("gone"),
                _ => Ok(Box::pin(async { Ok(true) })),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn send_is_retried_until_accepted() {
        let start = Instant::now();
        wait_until_accepts(&FlakyPublisher::default(), 0).await.unwrap();
        assert_eq!(start.elapsed(), RETRY_INTERVAL * 4);
    }

    /// A publisher that blocks forever, like a connection with full buffers.
    struct BlockedPublisher;

    impl Publisher for BlockedPublisher {
        async fn send(&self, _mailbox: u32, _message: Bytes) -> Result<ConfirmFuture> {
            std::future::pending().await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn blocked_connection_times_out() {
        assert!(wait_until_accepts(&BlockedPublisher, 0).await.is_err());
    }

    struct UnresponsivePublisher;

    impl Publisher for UnresponsivePublisher {
        async fn send(&self, _mailbox: u32, _message: Bytes) -> Result<ConfirmFuture> {
            Ok(Box::pin(std::future::pending()))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_mailbox_times_out() {
        assert!(wait_until_accepts(&UnresponsivePublisher, 0).await.is_err());
    }

    #[test]
    fn victim_is_node_with_most_leaders() {
        assert_eq!(node_with_most_leaders(&[1, 5, 2]), 1);
        assert_eq!(node_with_most_leaders(&[7, 0, 0]), 0);
    }
}
