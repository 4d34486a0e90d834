//! Nodes that are short of disk space.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use heliograph_contracts::{
    Deposit, RelayError,
    admin::{DiskUse, Host},
    entities::{EntityId, EntityKind, Rows, Stop},
    model::{DeviceId, Priority},
};
use heliograph_transport::NodeId;

use crate::{
    cluster::{Cluster, NODES, deadline, eventually},
    device::{Device, ids},
    simulate,
};

/// Longer than three rounds of balancing leaders, and forty beats.
const ROUNDS: Duration = Duration::from_secs(20);

/// How much is free on a simulated disk.
#[derive(Debug)]
pub(crate) struct Space {
    free_bytes: AtomicU64,
    total_bytes: AtomicU64,
}

impl Default for Space {
    fn default() -> Self {
        let free_bytes = AtomicU64::new(Self::PLENTY);
        Self { free_bytes, total_bytes: AtomicU64::new(0) }
    }
}

impl Space {
    pub(crate) const FREE_MIN: u64 = 1 << 30;
    const PLENTY: u64 = 4 * Self::FREE_MIN;

    fn run_short(&self) {
        self.free_bytes.store(Self::FREE_MIN - 1, Ordering::Relaxed);
    }

    /// There is enough for messages, and not for blobs.
    fn run_low(&self) {
        self.free_bytes.store(2 * Self::FREE_MIN, Ordering::Relaxed);
    }

    fn come_back(&self) {
        self.free_bytes.store(Self::PLENTY, Ordering::Relaxed);
    }
}

impl Host for Space {
    fn version(&self) -> &str {
        "simulated"
    }

    fn disk(&self) -> Option<DiskUse> {
        let free_bytes = self.free_bytes.load(Ordering::Relaxed);
        let total_bytes = self.total_bytes.load(Ordering::Relaxed);
        Some(DiskUse { free_bytes, total_bytes, ..DiskUse::default() })
    }
}

/// The terms in which all nodes have all shards.
fn terms(cluster: &Cluster) -> Vec<u64> {
    let shards = (0..NODES).flat_map(|index| cluster.node(index).shards().all());
    shards.map(|shard| shard.leadership().borrow().term).collect()
}

#[test]
fn sim_a_node_short_of_space_leads_nothing_until_it_has_some() {
    simulate(51, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let led = || cluster.led_by(NodeId(2));
        eventually("leaders are balanced", || led() > 0).await;
        cluster.space[1].run_short();
        let began = tokio::time::Instant::now();
        eventually("nothing is led", || led() == 0).await;
        assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
        let before = terms(&cluster);
        tokio::time::sleep(ROUNDS).await;
        assert_eq!((led(), terms(&cluster)), (0, before), "nothing is handed back");
        alice.send(&cluster, 1, &bob, "m").await.unwrap();
        cluster.space[1].come_back();
        eventually("it leads again", || led() > 0).await;
    });
}

#[test]
fn sim_where_all_are_short_leaderships_stay_and_what_makes_room_is_done() {
    simulate(52, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        alice.send(&cluster, 0, &bob, "m0").await.unwrap();
        for space in &cluster.space {
            space.run_short();
        }
        tokio::time::sleep(ROUNDS).await;
        let before = terms(&cluster);
        tokio::time::sleep(ROUNDS).await;
        assert_eq!(terms(&cluster), before, "leaderships go round");
        for at in 0..NODES {
            let refused = alice.send(&cluster, at, &bob, "m1").await;
            assert_eq!(refused, Err(RelayError::Overloaded));
            assert_eq!(ids(&bob.receive(&cluster, at, Duration::ZERO).await), ["m0"]);
        }
        bob.acknowledge(&cluster, 1, &["m0"]).await;
        for space in &cluster.space {
            space.come_back();
        }
        tokio::time::sleep(ROUNDS).await;
        alice.send(&cluster, 2, &bob, "m2").await.unwrap();
        assert_eq!(ids(&bob.receive(&cluster, 0, Duration::ZERO).await), ["m2"]);
    });
}

#[test]
fn sim_a_disk_that_fills_refuses_large_messages_long_before_others() {
    simulate(53, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let send = async |id: &str| {
            let mut message = alice.message(&bob, id, Priority::Normal);
            message.content = vec![7; 100_000].into();
            cluster.relay(0).send(message, deadline()).await.map(|accepted| accepted.seq)
        };
        cluster.space[1].run_low();
        tokio::time::sleep(ROUNDS).await;
        assert_eq!(send("1").await, Ok(1), "the others are enough");
        cluster.space[2].run_low();
        tokio::time::sleep(ROUNDS).await;
        assert_eq!(send("2").await, Err(RelayError::NoSpace));
        assert_eq!(alice.send(&cluster, 0, &bob, "small").await, Ok(2));
        assert_eq!(bob.receive(&cluster, 1, Duration::ZERO).await.len(), 2);
        cluster.space[2].come_back();
        tokio::time::sleep(ROUNDS).await;
        assert_eq!(send("2").await, Ok(3));
    });
}

#[test]
fn sim_new_devices_fill_half_a_tenth_with_files_and_leave_the_rest_to_others() {
    simulate(54, |seed| async move {
        const PART: u64 = 1 << 20;
        let cluster = Cluster::start_latest(seed).await;
        let bob = Device::register(&cluster, 0, "bob").await;
        for space in &cluster.space {
            space.total_bytes.store(100 * PART, Ordering::Relaxed);
        }
        let (blobs, entities) = (cluster.node(1).blobs(), cluster.node(1).entities());
        // As a door keeps a file: it asks, and a row of an entity holds what was written.
        let keep = async |stranger: usize, is_newcomer: bool| {
            let name = format!("stranger-{stranger}");
            let album = EntityId::new(EntityKind(1), &name).unwrap();
            let deposit = Deposit {
                sender: DeviceId::new(&name).unwrap(),
                is_newcomer,
                recipient: Some(bob.id.clone()),
                bytes: PART,
            };
            cluster.relay(1).may_keep(deposit, deadline()).await?;
            let upload = blobs.begin(&album).unwrap();
            let part = vec![7; PART as usize].into();
            blobs.write(&album, &upload, 0, part, deadline()).await.unwrap();
            let mut uploaded = blobs.finish(&album, &upload, PART, deadline()).await.unwrap();
            uploaded.of_newcomer = is_newcomer;
            let hold = |rows: &mut Rows<'_>| -> Result<(), Stop> {
                rows.put_blob("file", &uploaded, |blob| blob);
                Ok(())
            };
            entities.change(&album, entities.once(), deadline(), hold).await.unwrap();
            // Leaders tell each other once a second.
            tokio::time::sleep(Duration::from_secs(3)).await;
            Ok::<_, RelayError>(album)
        };
        let mut kept = Vec::new();
        let refusal = loop {
            match keep(kept.len(), true).await {
                Ok(album) => kept.push(album),
                Err(refusal) => break refusal,
            }
        };
        assert_eq!(refusal, RelayError::NoSpace);
        assert_eq!(kept.len(), 5, "of a hundred");
        let text = Deposit {
            sender: DeviceId::new("stranger-98").unwrap(),
            is_newcomer: true,
            recipient: Some(bob.id.clone()),
            bytes: 100,
        };
        cluster.relay(1).may_keep(text, deadline()).await.unwrap();
        keep(99, false).await.unwrap();
        for album in kept {
            let delete = |rows: &mut Rows<'_>| -> Result<(), Stop> {
                rows.delete("file");
                Ok(())
            };
            entities.change(&album, entities.once(), deadline(), delete).await.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        keep(100, true).await.unwrap();
    });
}
