//! `kill -9` of the node that leads most, and how long until all mailboxes accept again.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, timeout},
};

use crate::{message::MESSAGE_BYTES, cluster::{Cluster, NODES, Publisher}, results::FailoverResult, wait::with_timeout};

/// Mailboxes that are watched: several of each shard or stream.
pub const MAILBOXES: u32 = 48;
/// A message that is not answered is not waited for: another is sent, so that neither the system's
/// nor the client's own time-outs are what is measured.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a mailbox may take to accept.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// Kills nodes one after another, each once the one before is back and has caught up. Adds what each
/// gave to `results`.
///
/// # Errors
/// When a mailbox does not accept at all any more, or a node does not come back.
pub async fn run<C: Cluster>(
    cluster: &mut C,
    kills: u32,
    results: &mut Vec<FailoverResult>,
) -> Result<()> {
    for _ in 0..kills {
        let leaders = with_timeout("who leads", cluster.leader_counts(0)).await?;
        let victim = node_with_most_leaders(&leaders);
        let publishers = with_timeout("connections", connect_publishers(cluster, victim)).await?;
        // Everybody's paths are warm, and every mailbox accepts.
        let publishers = wait_until_all_accept(publishers, Instant::now()).await?.0;
        let start = Instant::now();
        tokio::task::block_in_place(|| cluster.kill(victim))?;
        // The node is gone: what is sent from now on is accepted by others.
        let (_, max_downtime) = wait_until_all_accept(publishers, start).await?;
        results.push(FailoverResult {
            groups_led: leaders[victim],
            total_groups: leaders.iter().sum(),
            all_accept_ms: max_downtime.as_secs_f64() * 1000.0,
        });
        with_timeout("the killed node's return", cluster.restart(victim)).await?;
    }
    Ok(())
}

/// The node that leads most.
fn node_with_most_leaders(leaders: &[u32; NODES]) -> usize {
    (0..NODES).max_by_key(|node| leaders[*node]).unwrap_or_default()
}

/// A publisher for each watched mailbox, at nodes that will stay.
async fn connect_publishers<C: Cluster>(cluster: &C, victim: usize) -> Result<Vec<C::Publisher>> {
    let survivors: Vec<usize> = (0..NODES).filter(|node| *node != victim).collect();
    let mut publishers = Vec::new();
    for mailbox in 0..MAILBOXES as usize {
        publishers.push(cluster.connect_publisher(survivors[mailbox % survivors.len()]).await?);
    }
    Ok(publishers)
}

/// Sends to each mailbox until it accepts; the time from `began` until the last one did.
async fn wait_until_all_accept<P: Publisher>(publishers: Vec<P>, start: Instant) -> Result<(Vec<P>, Duration)> {
    let mut tasks = JoinSet::new();
    for (mailbox, publisher) in (0..).zip(publishers) {
        tasks.spawn(async move {
            let downtime = wait_until_accepts(&publisher, mailbox, start).await?;
            anyhow::Ok((mailbox, publisher, downtime))
        });
    }
    let mut results = Vec::new();
    while let Some(joined) = tasks.join_next().await {
        results.push(joined.context("a watcher failed")??);
    }
    results.sort_by_key(|(mailbox, ..)| *mailbox);
    let max_downtime = results.iter().map(|(.., downtime)| *downtime).max().unwrap_or_default();
    Ok((results.into_iter().map(|(_, publisher, _)| publisher).collect(), max_downtime))
}

/// Sends to a mailbox until it accepts; the time from `began` until then.
async fn wait_until_accepts<P: Publisher>(publisher: &P, mailbox: u32, start: Instant) -> Result<Duration> {
    let mut responses = FuturesUnordered::new();
    let mut retry_timer = interval(RETRY_INTERVAL);
    retry_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            // An answer that is there counts before another message is sent.
            biased;
            Some(response) = responses.next() => {
                // Refused or unknown: the next message tells.
                if let Ok(true) = response {
                    return Ok(start.elapsed());
                }
            }
            _ = retry_timer.tick() => {
                ensure!(start.elapsed() < FAILOVER_TIMEOUT, "mailbox {mailbox} accepts nothing any more");
                let message = Bytes::from_static(&[0; MESSAGE_BYTES]);
                // A connection that takes nothing is an answer as bad as any.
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

    /// Refuses, loses, then accepts.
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

    /// Takes nothing, as a connection whose buffers are full.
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
