//! Disks that fill up: each node has a small file system of its own. A node that is short of space
//! says so and leads nothing; when all are, new messages are refused before a disk is full, what is
//! there is read and acknowledged, and with space everything goes on by itself. Nothing accepted is
//! lost.
//!
//! The file systems are mounted in namespaces of their own, without privilege; where the system
//! refuses them the trial says so and shows nothing.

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
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::support::read_metric;

/// Far longer than anything here takes.
const TIMEOUT: Duration = Duration::from_secs(120);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const NODES: [u16; 3] = [1, 2, 3];

const MIB: u64 = 1 << 20;
/// A node's file system, at first and in the end.
const DISK_SIZES_MIB: [u64; 2] = [192, 640];
/// `storage.min-free-disk`. Free space is looked at every two seconds: at what an unoptimised
/// cluster takes in, far less than this comes in between.
const MIN_FREE_MIB: u64 = 80;
/// Of a message: base64 of three quarters of it.
const CONTENT_BYTES: usize = 64 << 10;
/// Enough that each shard has some.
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

/// A program that runs the product's and gives each node that it serves a file system of its own.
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

/// Why there are no own file systems; `None` where there are.
fn tmpfs_unavailable_reason() -> Option<String> {
    let mut probe = Command::new("unshare");
    probe.args(["--user", "--map-root-user", "--mount", "mount", "-t", "tmpfs", "tmpfs", "/mnt"]);
    match probe.output() {
        Ok(output) if output.status.success() => None,
        Ok(output) => Some(String::from_utf8_lossy(&output.stderr).into_owned()),
        Err(error) => Some(error.to_string()),
    }
}

/// A file that takes space on a node's disk, as its processes see it.
fn ballast_path(cluster: &LocalCluster, node: u16) -> Result<PathBuf> {
    let node = cluster.node(node)?;
    let data = node.data_dir.strip_prefix("/")?;
    Ok(Path::new("/proc").join(node.pid.to_string()).join("root").join(data).join("ballast"))
}

/// Gives all nodes a larger disk.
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

/// Who sends, to whom, and what was accepted and not acknowledged.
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

    /// Sends one message to this mailbox by this node; answers the status and the code of a problem.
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

    /// Sends to all mailboxes by this node; answers how many were accepted. What is refused is
    /// refused as the documentation says.
    async fn send_round(&mut self, node: u16) -> Result<usize> {
        let (mut rest, mut accepted) = (self.rest(node), 0);
        for mailbox in 0..MAILBOXES {
            match self.send(mailbox, &mut rest).await? {
                (StatusCode::ACCEPTED, _) => accepted += 1,
                (StatusCode::SERVICE_UNAVAILABLE, code) if code == "overloaded" => {}
                // Leaderships move while nodes turn short, one after the other.
                (StatusCode::SERVICE_UNAVAILABLE, code) if code == "unavailable" => {}
                other => anyhow::bail!("a message was answered {other:?}"),
            }
        }
        Ok(accepted)
    }

    /// Sends, by these nodes in turn, until as many of the mailboxes as that take something. Who is
    /// refused while leaders change tries again.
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
            ensure!(Instant::now() < deadline, "{phase}: {accepted} mailboxes take messages");
            sleep(POLL_INTERVAL).await;
        }
        unreachable!("rounds go on until the deadline")
    }

    /// What is in a mailbox, at most so many, read by this node.
    async fn read(&self, node: u16, mailbox: usize, limit: usize) -> Result<Vec<String>> {
        let device = &self.recipients[mailbox];
        let path = format!("/api/v1/messages/receive/{}?limit={limit}", device.id);
        let mut rest = device.rest_client(self.addresses[usize::from(node) - 1]);
        let reply = rest.get(&path, REQUEST_TIMEOUT).await?;
        ensure!(reply.status == StatusCode::OK, "{reply:?}");
        let messages = reply.body.as_array().context("messages")?;
        let id = |message: &Value| Some(message["message_id"].as_str()?.to_owned());
        messages.iter().map(|message| id(message).context("a message has an id")).collect()
    }

    /// Acknowledges what was read.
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

    /// Reads and acknowledges everything by this node; all that was accepted must be there.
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
        ensure!(self.unacked.is_empty(), "accepted and lost: {:?}", self.unacked);
        Ok(())
    }
}

/// Waits until a node leads nothing, or something.
async fn wait_for_leader_count(
    cluster: &mut LocalCluster,
    node: u16,
    predicate: fn(u32) -> bool,
) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let status = cluster.status().await?;
        let leader_count =
            status.nodes.iter().find(|entry| entry.node == node).map(|entry| entry.leader_count);
        if leader_count.is_some_and(predicate) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "node {node} leads {leader_count:?} groups");
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the operators' status says that all is not well; it says more while leaders change.
async fn wait_for_degraded(cluster: &mut LocalCluster) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let health = cluster.status().await?.health;
        if health == "degraded" {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "operators are told that the cluster is {health}");
        sleep(POLL_INTERVAL).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute or more: .ci/night runs it"]
async fn low_disk_space_rejects_messages_until_space_is_added() -> Result<()> {
    if let Some(reason) = tmpfs_unavailable_reason() {
        eprintln!("nothing is shown: the system gives no own file systems: {reason}");
        return Ok(());
    }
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
    traffic.send_until_accepted(&NODES, MAILBOXES, "nobody is short").await?;

    // One node is short: it leads nothing, says so, and serves its clients through the others.
    let node = 2;
    let started = Instant::now();
    let target_used = (DISK_SIZES_MIB[0] - MIN_FREE_MIB / 2) * MIB;
    fs::File::create(ballast_path(cluster, node)?)?.set_len(0)?;
    let free = read_metric(cluster, node, FREE_BYTES_METRIC, "").await? as u64;
    let used = DISK_SIZES_MIB[0] * MIB - free;
    fs::write(ballast_path(cluster, node)?, vec![1; (target_used - used) as usize])?;
    wait_for_leader_count(cluster, node, |groups| groups == 0).await?;
    wait_for_degraded(cluster).await?;
    traffic.send_until_accepted(&[node], MAILBOXES, "its clients are served by the others").await?;
    let reply =
        RestClient::new(cluster.node(node)?.http, None).get("/readyz", REQUEST_TIMEOUT).await?;
    ensure!(reply.status == StatusCode::OK, "it stays ready: {reply:?}");
    eprintln!("one node short: leads nothing after {:?}", started.elapsed());
    fs::remove_file(ballast_path(cluster, node)?)?;
    wait_for_leader_count(cluster, node, |groups| groups > 0).await?;

    // All fill up by what they are sent.
    let started = Instant::now();
    traffic.send_until_accepted(&NODES, 0, "all turn short").await?;
    eprintln!("all refuse after {:?}, {} accepted", started.elapsed(), traffic.unacked.len());
    for id in NODES {
        let free = read_metric(cluster, id, FREE_BYTES_METRIC, "").await?;
        eprintln!("  node {id}: {:.0} MiB are free", free / MIB as f64);
        ensure!(free > 0.0, "the disk of node {id} is full");
        ensure!(
            read_metric(cluster, id, FAIL_SAFE_METRIC, "").await? == 0.0,
            "node {id} met a write error"
        );
    }
    // What is there is read and acknowledged, by each of them.
    for id in NODES {
        for mailbox in 0..MAILBOXES {
            let ids = traffic.read(id, mailbox, 1).await?;
            ensure!(ids.len() == 1, "mailbox {mailbox} is empty at node {id}");
            traffic.acknowledge(id, mailbox, &ids).await?;
        }
    }
    wait_for_degraded(cluster).await?;

    // Space comes: all go on, in the same processes.
    let started = Instant::now();
    enlarge_disks(cluster)?;
    traffic.send_until_accepted(&NODES, MAILBOXES, "there is space").await?;
    eprintln!("all accept {:?} after there was space", started.elapsed());
    for id in NODES {
        ensure!(cluster.is_running(id), "node {id} has ended");
    }
    traffic.drain(3).await
}
