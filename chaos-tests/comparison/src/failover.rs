//! Measures failover time: kills the node with the most leaderships and waits until all mailboxes
//! accept messages again.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, timeout},
};

use crate::{
    cluster::{Cluster, NODES, Publisher},
    message::MESSAGE_BYTES,
    results::FailoverResult,
    wait::with_timeout,
};

/// Number of mailboxes to probe, enough for several per shard or stream.
pub const MAILBOXES: u32 = 48;
/// Interval between probe messages. Probes do not wait for earlier responses, so server and client
/// timeouts do not affect the measurement.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time for a mailbox to accept messages again after a node is killed.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `kills` failover tests and appends each result to `results`. Each killed node restarts and
/// catches up before the next test.
///
/// # Errors
/// Returns an error if a mailbox does not accept messages in time or a node fails to restart.
pub async fn run<C: Cluster>(
    cluster: &mut C,
    kills: u32,
    results: &mut Vec<FailoverResult>,
) -> Result<()> {
    for _ in 0..kills {
        let leaders = with_timeout("leader counts", cluster.leader_counts(0)).await?;
        let victim = node_with_most_leaders(&leaders);
        let publishers = with_timeout("connections", connect_publishers(cluster, victim)).await?;
        // Warm up all connections and check that every mailbox accepts messages.
        let publishers = wait_until_all_accept(publishers, Instant::now()).await?.0;
        let start = Instant::now();
        tokio::task::block_in_place(|| cluster.kill(victim))?;
        // Measure how long it takes until every mailbox accepts messages again. The killed node has
        // already exited, so only the surviving nodes can accept them.
        let (_, max_downtime) = wait_until_all_accept(publishers, start).await?;
        results.push(FailoverResult {
            groups_led: leaders[victim],
            total_groups: leaders.iter().sum(),
            all_accept_ms: max_downtime.as_secs_f64() * 1000.0,
        });
        with_timeout("the killed node to restart", cluster.restart(victim)).await?;
    }
    Ok(())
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

/// Sends test messages to every mailbox until each mailbox has accepted one. Returns the
/// publishers, and the time from `start` until the last mailbox accepted a message.
async fn wait_until_all_accept<P: Publisher>(
    publishers: Vec<P>,
    start: Instant,
) -> Result<(Vec<P>, Duration)> {
    let mut tasks = JoinSet::new();
    for (mailbox, publisher) in (0..).zip(publishers) {
        tasks.spawn(async move {
            let downtime = wait_until_accepts(&publisher, mailbox, start).await?;
            anyhow::Ok((mailbox, publisher, downtime))
        });
    }
    let mut results = Vec::new();
    while let Some(joined) = tasks.join_next().await {
        results.push(joined.context("probe task failed")??);
    }
    results.sort_by_key(|(mailbox, ..)| *mailbox);
    let max_downtime = results.iter().map(|(.., downtime)| *downtime).max().unwrap_or_default();
    Ok((results.into_iter().map(|(_, publisher, _)| publisher).collect(), max_downtime))
}

/// Probes a mailbox until it accepts a message, and returns the time elapsed since `start`.
async fn wait_until_accepts<P: Publisher>(
    publisher: &P,
    mailbox: u32,
    start: Instant,
) -> Result<Duration> {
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
                    return Ok(start.elapsed());
                }
            }
            _ = retry_timer.tick() => {
                ensure!(start.elapsed() < FAILOVER_TIMEOUT, "timed out waiting for mailbox {mailbox} to accept a message");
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
        let downtime = wait_until_accepts(&FlakyPublisher::default(), 0, start).await.unwrap();
        assert_eq!(downtime, RETRY_INTERVAL * 4);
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
        assert!(wait_until_accepts(&BlockedPublisher, 0, Instant::now()).await.is_err());
    }

    struct UnresponsivePublisher;

    impl Publisher for UnresponsivePublisher {
        async fn send(&self, _mailbox: u32, _message: Bytes) -> Result<ConfirmFuture> {
            Ok(Box::pin(std::future::pending()))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_mailbox_times_out() {
        assert!(wait_until_accepts(&UnresponsivePublisher, 0, Instant::now()).await.is_err());
    }

    #[test]
    fn victim_is_node_with_most_leaders() {
        assert_eq!(node_with_most_leaders(&[1, 5, 2]), 1);
        assert_eq!(node_with_most_leaders(&[7, 0, 0]), 0);
    }
}
