//! Tests of snapshots and blobs between regions: the speed of catching up, its rate limit, and the
//! round trips for which clients wait.

use std::time::Duration;

use heliograph_cluster::CheckpointConfig;
use heliograph_cluster_api::{
    NewMessage, SettingValues,
    admin::AdminCommand,
    entities::{EntityId, EntityKind, Transaction, TxnError},
    model::{Blob, CHUNK_BYTES, Priority, UploadedBlob},
};
use heliograph_testkit::{eventually, secs};
use heliograph_transport::Distance;
use tokio::time::{Instant, sleep};

use crate::{
    simulate,
    support::{
        bulk_faults::BulkLaneFaults,
        cluster::{Cluster, NODES, TEST_TIMEOUT, ZONES, deadline},
        device::Device,
    },
};

const MIB: usize = 1024 * 1024;
/// Content size of a message that is just small enough to be stored in a row.
const INLINE_BYTES: usize = MIB / 20;
const SNAPSHOT_CHUNKS_PER_MIB: usize = 2;

async fn set(cluster: &Cluster, node: usize, name: &str, value: &str) {
    let command = AdminCommand::Set { settings: SettingValues::parse(&[(name, value)]).unwrap() };
    cluster.node(node).admin().execute(command, deadline()).await.unwrap();
}

/// Sends a message of `bytes` bytes from a device to itself.
async fn send(cluster: &Cluster, node: usize, device: &Device, id: &str, bytes: usize) {
    let content = id.as_bytes().repeat(bytes / id.len()).into();
    let message = NewMessage { content, ..device.message(device, id, Priority::Normal) };
    cluster.relay(node).send(message, deadline()).await.unwrap();
}

fn album(device: &Device) -> EntityId {
    EntityId::new(EntityKind(1), device.id.as_str()).unwrap()
}

async fn upload(cluster: &Cluster, node: usize, owner: &EntityId, chunks: usize) -> UploadedBlob {
    let blobs = cluster.node(node).blobs();
    let (upload, content) = (blobs.start_upload(owner).unwrap(), vec![7; chunks * CHUNK_BYTES]);
    blobs.write_blob(owner, &upload, content.into(), deadline()).await.unwrap()
}

async fn attach(cluster: &Cluster, node: usize, owner: &EntityId, uploaded: &UploadedBlob) {
    let attach = |rows: &mut Transaction<'_>| -> Result<(), TxnError> {
        rows.put_blob("file", uploaded, |blob| blob);
        Ok(())
    };
    let entities = cluster.node(node).entities();
    entities.transact(owner, entities.new_idempotency_key(), deadline(), attach).await.unwrap();
}

async fn timed<T>(operation: impl Future<Output = T>) -> Duration {
    let start = Instant::now();
    operation.await;
    start.elapsed()
}

/// A cluster in which one follower of Bob's shard is down.
struct Outage {
    cluster: Cluster,
    faults: BulkLaneFaults,
    bob: Device,
    leader: usize,
    lagging: usize,
}

impl Outage {
    /// Starts a cluster that writes a snapshot after 50 entries, and then keeps hardly any log.
    async fn start(seed: u64) -> Self {
        let (faults, defaults) = (BulkLaneFaults::default(), CheckpointConfig::default());
        let config =
            CheckpointConfig { snapshot_entries: 50, snapshot_log_bytes: 64 * 1024, ..defaults };
        let mut cluster = Cluster::start_with(seed, config, &faults).await;
        set(&cluster, 0, "sender-share", "100").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let leader = cluster.wait_for_leader(&bob.id).await;
        let lagging = (leader + 1) % NODES;
        cluster.crash(lagging);
        sleep(secs(5)).await;
        Self { cluster, faults, bob, leader, lagging }
    }

    /// Makes the follower miss a snapshot of `mib` MiB.
    async fn with_snapshot(seed: u64, mib: usize) -> Self {
        let outage = Self::start(seed).await;
        let count = mib * MIB / INLINE_BYTES;
        outage.send_all(0..count, INLINE_BYTES).await;
        outage.send_all(count..count + 51, 10).await;
        sleep(secs(5)).await;
        outage
    }

    /// Makes the follower miss 40 small blobs and a file. Returns the number of their chunks, which
    /// have 24 MiB together.
    async fn with_blobs(seed: u64) -> (Self, usize) {
        let outage = Self::start(seed).await;
        outage.send_all(0..40, MIB / 10).await;
        let (cluster, album) = (&outage.cluster, album(&outage.bob));
        let uploaded = upload(cluster, outage.leader, &album, 20).await;
        attach(cluster, outage.leader, &album, &uploaded).await;
        (outage, 60)
    }

    async fn send_all(&self, numbers: std::ops::Range<usize>, bytes: usize) {
        for number in numbers {
            send(&self.cluster, self.leader, &self.bob, &format!("m{number}"), bytes).await;
        }
    }

    async fn limit_rate(&self, rate: &str) {
        set(&self.cluster, self.leader, "catch-up-bandwidth", rate).await;
    }

    /// Starts the follower at a round-trip time of 150 ms from both other nodes.
    async fn end(&mut self) {
        self.cluster.spread_over_regions();
        let [.., (_, _, farthest)] = Distance::three_regions();
        for other in (0..NODES).filter(|other| *other != self.lagging) {
            self.cluster.fabric.set_distance(ZONES[self.lagging], ZONES[other], farthest);
        }
        self.cluster.start_node(self.lagging).await;
    }

    fn applied(&self, node: usize) -> u64 {
        self.cluster.applied_index(node, &self.bob.id)
    }

    /// Waits until the follower has acknowledged `count` snapshot chunks.
    async fn wait_for_snapshot_chunks(&self, count: usize) {
        eventually("snapshot chunks arrive", TEST_TIMEOUT, async || {
            self.faults.chunks().0 >= count
        })
        .await;
    }

    async fn wait_for_blob_chunks(&self, count: usize) {
        let stored = || self.cluster.chunk_counts()[self.lagging];
        eventually("blob chunks arrive", TEST_TIMEOUT, async || stored() >= count).await;
    }

    async fn wait_for_catch_up(&self) {
        let goal = self.applied(self.leader);
        eventually("the follower catches up", TEST_TIMEOUT, async || {
            self.applied(self.lagging) >= goal
        })
        .await;
    }
}

#[test]
#[ignore = "slow"]
fn sim_snapshot_crosses_regions_in_few_round_trips() {
    simulate(91, |seed| async move {
        let mut outage = Outage::with_snapshot(seed, 40).await;
        outage.end().await;
        outage.wait_for_snapshot_chunks(1).await;
        let elapsed = timed(outage.wait_for_snapshot_chunks(40 * SNAPSHOT_CHUNKS_PER_MIB)).await;
        println!("40 MiB in {elapsed:?}");
        // One chunk per round trip would take 12 s.
        assert!(elapsed < Duration::from_millis(1_500), "{elapsed:?}");
        outage.wait_for_catch_up().await;
    });
}

#[test]
fn sim_full_send_queue_reorders_snapshot_chunks_but_repeats_none() {
    simulate(92, |seed| async move {
        let mut outage = Outage::with_snapshot(seed, 8).await;
        outage.faults.overload_every(3);
        outage.end().await;
        outage.wait_for_catch_up().await;
        let (total, distinct) = outage.faults.chunks();
        assert!(total >= 8 * SNAPSHOT_CHUNKS_PER_MIB && total == distinct, "{total}, {distinct}");
        assert!(outage.faults.lost() >= total / 3);
    });
}

#[test]
#[ignore = "slow"]
fn sim_snapshot_on_slow_link_delays_uploads_only_briefly() {
    simulate(93, |seed| async move {
        let mut outage = Outage::with_snapshot(seed, 20).await;
        outage.faults.set_link_rate(4 * MIB as u32);
        outage.end().await;
        outage.wait_for_snapshot_chunks(12).await;
        // Without the third node, an upload needs the link that carries the snapshot.
        outage.cluster.crash((outage.lagging + 1) % NODES);
        let elapsed = timed(upload(&outage.cluster, outage.leader, &album(&outage.bob), 1)).await;
        assert!(elapsed < secs(1), "{elapsed:?}");
        assert!(outage.faults.chunks().0 < 24, "the upload should overtake most of the snapshot");
    });
}

#[test]
#[ignore = "slow"]
fn sim_rate_limited_snapshot_is_sent_once_while_newer_snapshots_are_due() {
    simulate(94, |seed| async move {
        let mut outage = Outage::with_snapshot(seed, 12).await;
        outage.limit_rate("1MiB").await;
        outage.end().await;
        let (start, goal) = (Instant::now(), outage.applied(outage.leader));
        // These writes make a snapshot due every 2 s.
        let mut number = 1_000;
        while outage.applied(outage.lagging) <= goal + 200 {
            assert!(start.elapsed() < secs(25), "the follower should catch up");
            let elapsed = timed(outage.send_all(number..number + 10, 4_096)).await;
            assert!(elapsed < secs(2), "Raft entries should not be throttled: {elapsed:?}");
            number += 10;
        }
        assert!(start.elapsed() > secs(11), "{:?}", start.elapsed());
        let (chunks, _) = outage.faults.chunks();
        assert!(chunks <= 13 * SNAPSHOT_CHUNKS_PER_MIB, "{chunks} chunks");
        let is_purged = async || outage.cluster.log_range(outage.leader, &outage.bob.id).0 > goal;
        eventually("the leader purges its log again", secs(10), is_purged).await;
    });
}

#[test]
#[ignore = "slow"]
fn sim_lifting_rate_limit_speeds_up_running_transfer() {
    simulate(95, |seed| async move {
        let mut outage = Outage::with_snapshot(seed, 16).await;
        outage.limit_rate("1MiB").await;
        outage.end().await;
        assert!(timed(outage.wait_for_snapshot_chunks(8)).await > secs(3));
        outage.limit_rate("none").await;
        let elapsed = timed(outage.wait_for_snapshot_chunks(16 * SNAPSHOT_CHUNKS_PER_MIB)).await;
        assert!(elapsed < secs(2), "{elapsed:?}");
    });
}

#[test]
fn sim_missing_blobs_cross_regions_in_few_round_trips() {
    simulate(96, |seed| async move {
        let (mut outage, chunks) = Outage::with_blobs(seed).await;
        outage.end().await;
        outage.wait_for_blob_chunks(1).await;
        let elapsed = timed(outage.wait_for_blob_chunks(chunks)).await;
        println!("24 MiB in {elapsed:?}");
        // One chunk per round trip would take 9 s.
        assert!(elapsed < Duration::from_millis(1_500), "{elapsed:?}");
    });
}

#[test]
#[ignore = "slow"]
fn sim_rate_limit_slows_blob_repair_but_not_clients() {
    simulate(97, |seed| async move {
        let (mut outage, chunks) = Outage::with_blobs(seed).await;
        outage.limit_rate("1MiB").await;
        outage.end().await;
        outage.wait_for_blob_chunks(1).await;
        let (start, cluster, album) = (Instant::now(), &outage.cluster, album(&outage.bob));
        let find = |rows: &mut Transaction<'_>| rows.get::<Blob>("file");
        let entities = cluster.node(outage.leader).entities();
        let file = entities.read(&album, deadline(), find).await.unwrap().unwrap();
        let blobs = cluster.node(outage.lagging).blobs();
        for chunk in 15..20 {
            let range = chunk * CHUNK_BYTES as u64..u64::MAX;
            blobs.read(&album, &file, range, deadline()).await.unwrap();
        }
        upload(cluster, outage.lagging, &album, 5).await;
        assert!(start.elapsed() < secs(2), "{:?}", start.elapsed());
        outage.wait_for_blob_chunks(chunks + 5).await;
        assert!((secs(21)..secs(26)).contains(&start.elapsed()), "{:?}", start.elapsed());
    });
}

/// Registers a device whose shard is led by `node`.
async fn register_with_leader(cluster: &Cluster, node: usize) -> Device {
    for number in 0..50 {
        let device = Device::register(cluster, 0, &format!("device-{node}-{number}")).await;
        if cluster.wait_for_leader(&device.id).await == node {
            return device;
        }
    }
    panic!("node {node} should lead a shard");
}

/// Asserts that the fastest of three attempts takes `round_trips_ms`, and less than the shortest
/// round trip longer. Single attempts can be slower, because packets are lost.
async fn assert_takes(round_trips_ms: u64, name: &str, mut attempt: impl AsyncFnMut(usize)) {
    let mut fastest = Duration::MAX;
    for number in 0..3 {
        fastest = fastest.min(timed(attempt(number)).await);
    }
    let range = Duration::from_millis(round_trips_ms)..Duration::from_millis(round_trips_ms + 30);
    assert!(range.contains(&fastest), "{name} took {fastest:?} instead of {range:?}");
}

#[test]
fn sim_upload_takes_one_round_trip_to_nearest_region_and_large_message_adds_its_commit() {
    simulate(98, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let bob = register_with_leader(&cluster, 0).await;
        cluster.spread_over_regions();
        // The columns are the client's node, its nearest region and its distance to the leader.
        for (node, nearest_ms, leader_ms) in [(0, 30, 0), (1, 30, 30), (2, 80, 80)] {
            let write = async |_| drop(upload(&cluster, node, &album(&bob), 5).await);
            assert_takes(nearest_ms, "the upload", write).await;
            let send = async |n| send(&cluster, node, &bob, &format!("{node}-{n}"), 100_000).await;
            assert_takes(nearest_ms + leader_ms + 30, "the large message", send).await;
        }
    });
}

#[test]
fn sim_download_uses_local_replica_or_else_nearest_replica() {
    simulate(99, |seed| async move {
        let cluster = Cluster::start(seed).await;
        // The node that is farthest from the others is the first in this shard's placement.
        let album = album(&register_with_leader(&cluster, 2).await);
        let uploaded = upload(&cluster, 0, &album, 1).await;
        attach(&cluster, 0, &album, &uploaded).await;
        cluster.spread_over_regions();
        for (node, nearest_ms) in [(0, 30), (1, 30), (2, 80)] {
            eventually("all replicas have the file", TEST_TIMEOUT, async || {
                cluster.chunk_counts() == [1; NODES]
            })
            .await;
            let blobs = cluster.node(node).blobs();
            let read = async || blobs.read(&album, &uploaded.blob, 0..1, deadline()).await.unwrap();
            let capacity = read().await.try_into_mut().map(|part| part.capacity());
            assert_eq!(capacity, Ok(1), "a part should not keep its chunk in memory");
            assert_takes(0, "the local read", async |_| drop(read().await)).await;
            let read_remotely = async |_| {
                cluster.delete_chunks(node);
                read().await;
            };
            assert_takes(nearest_ms, "the remote read", read_remotely).await;
        }
    });
}
