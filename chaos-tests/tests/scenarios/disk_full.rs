//! Tests nodes that run low on disk space, each on its own small file system.
//!
//! A node that is low on space reports it and gives up its leaderships. When all nodes are low,
//! they reject new messages before any disk is full, but stored messages can still be read and
//! acknowledged. The cluster resumes automatically when space is added, and no accepted message is
//! lost.
//!
//! The file systems are mounted in unprivileged namespaces. The test is skipped if the system does
//! not allow that.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use heliograph_chaos_tests::{
    cluster::{ClusterOptions, LocalCluster, heliograph_binary, run_directory},
    wire::{Device, RestClient, register},
};
use heliograph_testkit::eventually;
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::support::read_metric;

/// Timeout for each step, far longer than any step should take.
const TIMEOUT: Duration = Duration::from_secs(120);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const NODES: [u16; 3] = [1, 2, 3];

const MIB: u64 = 1 << 20;
/// Initial and enlarged size of each node's file system, in MiB.
const DISK_SIZES_MIB: [u64; 2] = [192, 640];
/// Value of `storage.min-free-disk` in MiB. Free space is checked every 2 s, and a debug build
/// writes far less than this between checks.
const MIN_FREE_MIB: u64 = 80;
/// Length of each message's Base64 content in bytes. The decoded content is 25% smaller.
const CONTENT_BYTES: usize = 64 << 10;
/// Number of mailboxes, enough for every shard to have some.
const MAILBOXES: usize = 48;

const SETTINGS: [(&str, &str); 5] = [
    ("HELIOGRAPH_STORAGE__MIN_FREE_DISK", "80MiB"),
    ("HELIOGRAPH_STORAGE__LOG_SEGMENT_SIZE", "1MiB"),
    ("HELIOGRAPH_STORAGE__CHECKPOINT_AGE", "1s"),
    ("HELIOGRAPH_STORAGE__SNAPSHOT_AGE", "5s"),
    ("HELIOGRAPH_STORAGE__SNAPSHOT_LOG_SIZE", "8MiB"),
];
const FREE_BYTES_METRIC: &str = "heliograph_cluster_disk_free_bytes";
const FAIL_SAFE_METRIC: &str = "heliograph_cluster_fail_safe";

/// Writes a wrapper script for `heliograph` that mounts a private tmpfs as each node's data
/// directory.
fn write_tmpfs_wrapper() -> Result<PathBuf> {
    let path = run_directory()?.join(format!("own-disk-{}", std::process::id()));
    let text = format!(
        "#!/bin/sh\n\
         if [ \"$1\" = serve ]; then\n\
         for last; do :; done\n\
         export DATA=\"$(dirname \"$last\")/data\" HELIOGRAPH={own:?}\n\
         mkdir -p \"$DATA\"\n\
         exec unshare --user --map-root-user --mount sh -c \\\n\
         'mount -t tmpfs -o size={size}m,mode=0700 tmpfs \"$DATA\" && exec \"$HELIOGRAPH\" \"$@\"' sh \"$@\"\n\
         fi\n\
         exec {own:?} \"$@\"\n",
        own = heliograph_binary()?,
        size = DISK_SIZES_MIB[0],
    );
    fs::write(&path, text)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

/// Fails if this machine does not let the test mount a private tmpfs.
fn check_tmpfs_support() -> Result<()> {
    let mut probe = Command::new("unshare");
    probe.args(["--user", "--map-root-user", "--mount", "mount", "-t", "tmpfs", "tmpfs", "/mnt"]);
    let output = probe.output().context("cannot run `unshare`")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "cannot mount a private tmpfs: {stderr}");
    Ok(())
}

/// Returns the path of a file that is used to fill a node's disk, inside the node's mount
/// namespace.
fn ballast_path(cluster: &LocalCluster, node: u16) -> Result<PathBuf> {
    let node = cluster.node(node)?;
    let data = node.data_dir.strip_prefix("/")?;
    Ok(Path::new("/proc").join(node.pid.to_string()).join("root").join(data).join("ballast"))
}

/// Enlarges the file system of every node.
fn enlarge_disks(cluster: &LocalCluster) -> Result<()> {
    for id in NODES {
        let node = cluster.node(id)?;
        let mut command = Command::new("nsenter");
        command.args(["--user", "--mount", "--preserve-credentials", "--target"]);
        command.arg(node.pid.to_string());
        command.args(["mount", "-o", &format!("remount,size={}m", DISK_SIZES_MIB[1])]);
        let output = command.arg(&node.data_dir).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

/// The test's sender and recipients, and the messages that are accepted but not yet acknowledged.
struct Traffic {
    addresses: Vec<SocketAddr>,
    sender: Device,
    recipients: Vec<Device>,
    content: String,
    sent: usize,
    unacked: BTreeSet<(usize, String)>,
}

impl Traffic {
    async fn start(cluster: &LocalCluster) -> Result<Self> {
        let addresses = cluster.client_addresses();
        let mut rest = RestClient::new(addresses[0], None);
        let sender = register(&mut rest, "filler", TIMEOUT).await?;
        let mut recipients = Vec::new();
        for number in 0..MAILBOXES {
            recipients.push(register(&mut rest, &format!("box-{number}"), TIMEOUT).await?);
        }
        let content = "A".repeat(CONTENT_BYTES);
        Ok(Self { addresses, sender, recipients, content, sent: 0, unacked: BTreeSet::new() })
    }

    /// Sends one message to `mailbox` and returns the response status and error code.
    async fn send(
        &mut self,
        mailbox: usize,
        rest: &mut RestClient,
    ) -> Result<(StatusCode, String)> {
        self.sent += 1;
        let id = format!("m-{}", self.sent);
        let body = json!({"recipient_id": self.recipients[mailbox].id, "message_id": id,
            "content": self.content});
        let reply = rest.post("/api/v1/messages/send", &body, REQUEST_TIMEOUT).await?;
        if reply.status == StatusCode::ACCEPTED {
            self.unacked.insert((mailbox, id));
        }
        Ok((reply.status, reply.code().to_owned()))
    }

    fn rest(&self, node: u16) -> RestClient {
        self.sender.rest_client(self.addresses[usize::from(node) - 1])
    }

    /// Sends one message to every mailbox through `node` and returns how many were accepted. Fails
    /// on any undocumented rejection.
    async fn send_round(&mut self, node: u16) -> Result<usize> {
        let (mut rest, mut accepted) = (self.rest(node), 0);
        for mailbox in 0..MAILBOXES {
            match self.send(mailbox, &mut rest).await? {
                (StatusCode::ACCEPTED, _) => accepted += 1,
                (StatusCode::SERVICE_UNAVAILABLE, code) if code == "overloaded" => {}
                // Leaderships move as the nodes run low on space one after another.
                (StatusCode::SERVICE_UNAVAILABLE, code) if code == "unavailable" => {}
                other => anyhow::bail!("unexpected response to a message: {other:?}"),
            }
        }
        Ok(accepted)
    }

    /// Sends one message to every mailbox, and repeats this until exactly `expected` mailboxes
    /// accept their message. Each repetition uses the next node in `nodes`. Repeating is necessary,
    /// because messages can be rejected while a leader changes.
    async fn send_until_accepted(
        &mut self,
        nodes: &[u16],
        expected: usize,
        phase: &str,
    ) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        for round in 0.. {
            let accepted = self.send_round(nodes[round % nodes.len()]).await?;
            if accepted == expected {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "{phase}: timed out with {accepted} mailboxes accepting messages"
            );
            sleep(POLL_INTERVAL).await;
        }
        unreachable!("the loop ends only on success or at the deadline")
    }

    /// Returns the ids of up to `limit` messages in a mailbox, read through `node`.
    async fn read(&self, node: u16, mailbox: usize, limit: usize) -> Result<Vec<String>> {
        let device = &self.recipients[mailbox];
        let path = format!("/api/v1/messages/receive/{}?limit={limit}", device.id);
        let mut rest = device.rest_client(self.addresses[usize::from(node) - 1]);
        let reply = rest.get(&path, REQUEST_TIMEOUT).await?;
        ensure!(reply.status == StatusCode::OK, "{reply:?}");
        let messages = reply.body.as_array().context("the response is not an array of messages")?;
        let id = |message: &Value| Some(message["message_id"].as_str()?.to_owned());
        messages.iter().map(|message| id(message).context("a message has no id")).collect()
    }

    /// Acknowledges the given messages through `node`.
    async fn acknowledge(&mut self, node: u16, mailbox: usize, ids: &[String]) -> Result<()> {
        let device = &self.recipients[mailbox];
        let mut rest = device.rest_client(self.addresses[usize::from(node) - 1]);
        let body = json!({"message_ids": ids});
        let reply = rest.post("/api/v1/messages/acknowledge", &body, REQUEST_TIMEOUT).await?;
        let all_acked = reply.body["acknowledged"].as_u64() == Some(ids.len() as u64);
        ensure!(reply.status == StatusCode::OK && all_acked, "{reply:?}");
        for id in ids {
            self.unacked.remove(&(mailbox, id.clone()));
        }
        Ok(())
    }

    /// Reads and acknowledges all messages through `node`, and checks that no accepted message is
    /// missing.
    async fn drain(&mut self, node: u16) -> Result<()> {
        for mailbox in 0..MAILBOXES {
            loop {
                let ids = self.read(node, mailbox, 100).await?;
                if ids.is_empty() {
                    break;
                }
                self.acknowledge(node, mailbox, &ids).await?;
            }
        }
        ensure!(self.unacked.is_empty(), "accepted messages were lost: {:?}", self.unacked);
        Ok(())
    }
}

/// Waits until the number of Raft groups that `node` leads satisfies `predicate`.
async fn wait_for_leader_count(cluster: &mut LocalCluster, node: u16, predicate: fn(u32) -> bool) {
    eventually(&format!("node {node} leads the expected number of groups"), TIMEOUT, async || {
        let status = cluster.status().await.expect("the status request should succeed");
        let leader_count =
            status.nodes.iter().find(|entry| entry.node == node).map(|entry| entry.leader_count);
        if leader_count.is_some_and(predicate) { Ok(()) } else { Err(leader_count) }
    })
    .await;
}

/// Waits until the cluster status is `degraded`. The status may be worse while leaders change.
async fn wait_for_degraded(cluster: &mut LocalCluster) {
    eventually("the cluster is degraded", TIMEOUT, async || {
        let health = cluster.status().await.expect("the status request should succeed").health;
        if health == "degraded" { Ok(()) } else { Err(health) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over a minute; run by .ci/night"]
async fn nightly_low_disk_space_rejects_messages_until_space_is_added() -> Result<()> {
    check_tmpfs_support()?;
    let mut options = ClusterOptions::three_nodes("low-space");
    options.binary = Some(write_tmpfs_wrapper()?);
    options.settings = SETTINGS.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    let mut cluster = LocalCluster::start(options).await?;
    let result = run_scenario(&mut cluster).await;
    if result.is_err() {
        cluster.keep_logs();
    }
    result
}

async fn run_scenario(cluster: &mut LocalCluster) -> Result<()> {
    let mut traffic = Traffic::start(cluster).await?;
    traffic.send_until_accepted(&NODES, MAILBOXES, "no node is low on space").await?;

    // Fill most of one node's disk. That node must stop leading Raft groups and report the problem.
    // It must still serve its clients, by forwarding their requests to other nodes.
    let node = 2;
    let started = Instant::now();
    let target_used = (DISK_SIZES_MIB[0] - MIN_FREE_MIB / 2) * MIB;
    fs::File::create(ballast_path(cluster, node)?)?.set_len(0)?;
    let free = read_metric(cluster, node, FREE_BYTES_METRIC, "").await? as u64;
    let used = DISK_SIZES_MIB[0] * MIB - free;
    fs::write(ballast_path(cluster, node)?, vec![1; (target_used - used) as usize])?;
    wait_for_leader_count(cluster, node, |groups| groups == 0).await;
    wait_for_degraded(cluster).await;
    traffic.send_until_accepted(&[node], MAILBOXES, "one node is low on space").await?;
    let reply =
        RestClient::new(cluster.node(node)?.http, None).get("/readyz", REQUEST_TIMEOUT).await?;
    ensure!(
        reply.status == StatusCode::OK,
        "a node that is low on space should stay ready: {reply:?}"
    );
    eprintln!(
        "the node that is low on space gave up all leaderships after {:?}",
        started.elapsed()
    );
    fs::remove_file(ballast_path(cluster, node)?)?;
    wait_for_leader_count(cluster, node, |groups| groups > 0).await;

    // Keep sending until all nodes are low on space.
    let started = Instant::now();
    traffic.send_until_accepted(&NODES, 0, "all nodes are low on space").await?;
    eprintln!(
        "all nodes reject messages after {:?}, {} accepted",
        started.elapsed(),
        traffic.unacked.len()
    );
    for id in NODES {
        let free = read_metric(cluster, id, FREE_BYTES_METRIC, "").await?;
        eprintln!("  node {id}: {:.0} MiB are free", free / MIB as f64);
        ensure!(free > 0.0, "the disk of node {id} is full");
        ensure!(
            read_metric(cluster, id, FAIL_SAFE_METRIC, "").await? == 0.0,
            "node {id} had a disk write error"
        );
    }
    // Stored messages can still be read and acknowledged through every node.
    for id in NODES {
        for mailbox in 0..MAILBOXES {
            let ids = traffic.read(id, mailbox, 1).await?;
            ensure!(ids.len() == 1, "mailbox {mailbox} is empty at node {id}");
            traffic.acknowledge(id, mailbox, &ids).await?;
        }
    }
    wait_for_degraded(cluster).await;

    // With more space, all nodes accept messages again without a restart.
    let started = Instant::now();
    enlarge_disks(cluster)?;
    traffic.send_until_accepted(&NODES, MAILBOXES, "the disks were enlarged").await?;
    eprintln!(
        "all mailboxes accept messages {:?} after the disks were enlarged",
        started.elapsed()
    );
    for id in NODES {
        ensure!(cluster.is_running(id), "node {id} exited");
    }
    traffic.drain(3).await
}
