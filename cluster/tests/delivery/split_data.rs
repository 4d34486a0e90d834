//! Tests that entities, indexes, files, receipts and large messages survive shard splits.

use std::{cell::Cell, collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use heliograph_cluster::model::ShardId;
use heliograph_cluster_api::{
    NewMessage,
    admin::AdminCommand,
    blobs::BlobError,
    entities::{
        ChangeError, Entities, EntityError, EntityHandler, EntityId, EntityKind, OnDeletion,
        RowRange, Transaction, TxnError, index,
    },
    model::{Blob, CHUNK_BYTES, Priority, UploadedBlob},
};
use heliograph_testkit::{eventually, secs};
use tokio::time::{sleep, timeout};

use crate::{
    blobs::read_blob,
    entities::increment,
    seeds::seeds_or,
    simulate,
    support::{
        cluster::{Cluster, NODES, TEST_TIMEOUT, deadline},
        device::{Device, ids},
    },
};

const COUNTER: EntityKind = EntityKind(77);
/// Enough entities that every split moves some of them.
const COUNTERS: usize = 12;

/// Counts the messages from each sender, and records whether each carried the next number.
pub(crate) const COUNTER_HANDLER: EntityHandler = EntityHandler {
    kind: COUNTER,
    name: "test rows",
    is_large: false,
    on_deletion: OnDeletion::DeleteRows,
    on_message: |txn, message| {
        let key = format!("from/{}", message.from.key.as_str());
        let received = txn.get::<i64>(&key)?.unwrap_or_default() + 1;
        txn.put(key, &received);
        if message.decode::<i64>()? != received {
            txn.put("out-of-order", &received);
        }
        Ok(())
    },
};

fn counter(number: usize) -> EntityId {
    EntityId::new(COUNTER, &format!("counter-{}", number % COUNTERS)).unwrap()
}

/// Splits a shard and waits until every node knows that the split has finished. If `victim` is set,
/// that node crashes as soon as the shard map has changed, and restarts a second later.
async fn split(cluster: &mut Cluster, shard: u16, victim: Option<usize>) {
    let topology = |cluster: &Cluster, node| cluster.node(node).topology().unwrap();
    let count = topology(cluster, 0).shard_count();
    let commit = async {
        while topology(cluster, 0).shard_count() == count {
            if topology(cluster, 0).splitting().is_none() {
                // The request fails while the shard is cleaning up after its previous split.
                let command = AdminCommand::Split { shard };
                if cluster.node(0).admin().execute(command, deadline()).await.is_err() {
                    sleep(Duration::from_millis(200)).await;
                }
            }
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(TEST_TIMEOUT, commit).await.expect("the split should be committed");
    if let Some(victim) = victim {
        cluster.crash(victim);
        sleep(secs(1)).await;
        cluster.start_node(victim).await;
        cluster.wait_until_ready().await;
    }
    eventually("the split has finished", TEST_TIMEOUT, async || {
        let mut topologies = (0..NODES).map(|node| topology(cluster, node));
        topologies.all(|topology| topology.shard_count() > count && topology.splitting().is_none())
    })
    .await;
}

/// Splits each initial shard, and then a parent and a child again. Node 0 never crashes.
async fn split_every_shard(cluster: &mut Cluster, seed: u64) {
    for (shard, turn) in [0, 1, 2, 3, 0, 5].into_iter().zip(seed..) {
        split(cluster, shard, [None, Some(1), Some(2)][turn as usize % 3]).await;
    }
}

/// Runs a transaction until its outcome is known.
async fn transact(
    entities: &Entities,
    entity: &EntityId,
    body: impl Fn(&mut Transaction<'_>) -> Result<i64, TxnError>,
) -> i64 {
    let key = entities.new_idempotency_key();
    eventually("the transaction commits", TEST_TIMEOUT, async || {
        entities.transact(entity, key, deadline(), &body).await
    })
    .await
}

#[test]
#[ignore = "takes about 17 s; run by .ci/night"]
fn nightly_sim_entity_messages_stay_in_order_across_splits() {
    for seed in seeds_or(0..2) {
        simulate(seed, |seed| async move {
            let mut cluster = Cluster::start(seed).await;
            let (entities, is_done) = (&cluster.node(0).entities(), &Cell::new(false));
            let recipients = |sender: usize| [1, 5].map(|offset| counter(sender + offset));
            let senders = join_all((0..COUNTERS).map(async |sender| {
                let send = |txn: &mut Transaction<'_>| {
                    let number = increment(txn)?;
                    recipients(sender).iter().for_each(|to| txn.send_to_entity(to, &number));
                    Ok(number)
                };
                let mut sent = 0;
                while !is_done.get() {
                    sent += 1;
                    assert_eq!(transact(entities, &counter(sender), send).await, sent);
                    sleep(Duration::from_millis(300 + 20 * sender as u64)).await;
                }
                sent
            }));
            let splits = async {
                split_every_shard(&mut cluster, seed).await;
                is_done.set(true);
            };
            let (sent, ()) = tokio::join!(senders, splits);
            for (sender, sent) in sent.into_iter().enumerate() {
                let key = format!("from/{}", counter(sender).key.as_str());
                let read = |txn: &mut Transaction<'_>| {
                    Ok::<_, TxnError>((txn.get::<i64>(&key)?, txn.get::<i64>("out-of-order")?))
                };
                for recipient in recipients(sender) {
                    eventually("all messages arrive in order", TEST_TIMEOUT, async || {
                        let found = entities.read(&recipient, deadline(), read).await;
                        if found == Ok((Some(sent), None)) { Ok(()) } else { Err((seed, found)) }
                    })
                    .await;
                }
            }
        });
    }
}

/// Returns the keys of the entries in the given indexes, and the payloads in their feeds.
async fn read_indexes(entities: &Entities, indexes: &[EntityId]) -> [Vec<bytes::Bytes>; 2] {
    let read = |txn: &mut Transaction<'_>| {
        let entries = index::entries(txn, &[RowRange::with_prefix(b"counter", 99)])?;
        Ok::<_, TxnError>((entries, index::feed(txn, 0, 99)?.unwrap()))
    };
    let (mut keys, mut payloads) = (Vec::new(), Vec::new());
    for index in indexes {
        for (entries, feed) in entities.read_index(index, deadline(), read).await.unwrap() {
            keys.extend(entries.into_iter().map(|(key, _)| key));
            payloads
                .extend(feed.into_iter().map(|entry| entry.payload).filter(|it| !it.is_empty()));
        }
    }
    keys.sort();
    payloads.sort();
    [keys, payloads]
}

#[test]
#[ignore = "slow"]
fn sim_indexes_and_watches_follow_splits() {
    simulate(1, |seed| async move {
        let mut cluster = Cluster::start(seed).await;
        let entities = cluster.node(0).entities();
        let publish = |txn: &mut Transaction<'_>| {
            let key = txn.entity().key.as_str().to_owned();
            txn.index(key.clone());
            txn.publish(key);
            increment(txn)
        };
        let mut watches = Vec::new();
        for number in 0..COUNTERS {
            transact(&entities, &counter(number), publish).await;
            watches.push(entities.watch(&counter(number)).unwrap());
        }
        let old_indexes = entities.indexes(COUNTER).unwrap();
        let expected = read_indexes(&entities, &old_indexes).await;
        assert_eq!(expected.each_ref().map(Vec::len), [COUNTERS; 2]);
        let mut old_watch = entities.watch(&old_indexes[0]).unwrap();
        old_watch.changed().await;

        let is_done = Cell::new(false);
        let reads = async {
            while !is_done.get() {
                assert_eq!(read_indexes(&entities, &old_indexes).await, expected);
                sleep(Duration::from_millis(40)).await;
            }
        };
        let splits = async {
            for shard in [0, 1, 2, 3, 0, 5] {
                split(&mut cluster, shard, None).await;
            }
            is_done.set(true);
        };
        tokio::join!(reads, splits);
        timeout(secs(1), old_watch.changed()).await.expect("a split should wake an index's watch");
        let outdated = entities.read(&old_indexes[0], deadline(), index::next_seq).await;
        assert_eq!(outdated, Err(ChangeError::Failed(EntityError::IndexSplit)));
        let indexes = entities.indexes(COUNTER).unwrap();
        assert_eq!(read_indexes(&entities, &indexes).await, expected);

        let topology = cluster.node(0).topology().unwrap();
        for (number, watch) in watches.iter_mut().enumerate() {
            let ShardId(shard) =
                topology.shard_of(topology.key_hasher().slot(&counter(number).key));
            let mut index_watch = entities.watch(&indexes[usize::from(shard)]).unwrap();
            for watch in [&mut *watch, &mut index_watch] {
                while timeout(secs(1), watch.changed()).await.is_ok() {}
            }
            transact(&entities, &counter(number), publish).await;
            for watch in [watch, &mut index_watch] {
                timeout(secs(1), watch.changed()).await.expect("a change should wake the watch");
            }
        }
    });
}

#[test]
fn sim_files_and_unfinished_uploads_survive_splits() {
    simulate(1, |seed| async move {
        let mut cluster = Cluster::start(seed).await;
        let (entities, blobs) = (cluster.node(0).entities(), cluster.node(0).blobs());
        let topology = cluster.node(0).topology().unwrap();
        let slot = |owner: &EntityId| topology.key_hasher().slot(&owner.key);
        // The first two splits of shard 0 move this entity to a child, and then to a grandchild.
        let owners =
            (0..).map(|number| EntityId::new(COUNTER, &format!("album-{number}")).unwrap());
        let owner = &owners.take(999).find(|owner| (768..1024).contains(&slot(owner).0)).unwrap();
        let attach = async |key: &str, uploaded: &UploadedBlob| {
            let attach = |txn: &mut Transaction<'_>| {
                txn.put_blob(key, uploaded, |blob| blob);
                Ok::<_, TxnError>(())
            };
            entities.transact(owner, entities.new_idempotency_key(), deadline(), attach).await
        };
        let [stored, finished, partial] = [(); 3].map(|()| blobs.start_upload(owner).unwrap());
        let chunks = [vec![1; CHUNK_BYTES], vec![2; 10]];
        for (upload, chunk) in
            [(&stored, &chunks[1]), (&finished, &chunks[1]), (&partial, &chunks[0])]
        {
            blobs.write_chunk(owner, upload, 0, chunk.clone().into(), deadline()).await.unwrap();
        }
        let finish =
            async |upload, bytes| blobs.finish_upload(owner, upload, bytes, deadline()).await;
        attach("stored", &finish(&stored, 10).await.unwrap()).await.unwrap();
        let parents_proof = finish(&finished, 10).await.unwrap();

        split(&mut cluster, 0, Some(1)).await;
        blobs.write_chunk(owner, &partial, 1, chunks[1].clone().into(), deadline()).await.unwrap();
        split(&mut cluster, 4, Some(2)).await;
        assert_eq!(cluster.node(0).topology().unwrap().shard_of(slot(owner)), ShardId(5));
        let rejected = attach("finished", &parents_proof).await;
        assert_eq!(rejected, Err(ChangeError::Failed(EntityError::NotUploaded)));
        attach("finished", &finish(&finished, 10).await.unwrap()).await.unwrap();
        attach("partial", &finish(&partial, CHUNK_BYTES as u64 + 10).await.unwrap()).await.unwrap();

        let copies = |node| {
            let files = cluster.blob_disk(node).files();
            files.keys().filter(|(_, blob, _)| blob.0 == stored.id).count()
        };
        eventually("only the grandchild keeps the stored file", TEST_TIMEOUT, async || {
            (0..NODES).all(|node| copies(node) == 1)
        })
        .await;
        let contents = [chunks[1].clone(), chunks[1].clone(), chunks.concat()];
        for (node, (key, content)) in
            ["stored", "finished", "partial"].iter().zip(contents).enumerate()
        {
            let find = |txn: &mut Transaction<'_>| txn.get::<Blob>(key);
            let blob = entities.read(owner, deadline(), find).await.unwrap().unwrap();
            assert!(read_blob(&cluster, node, owner, &blob).await == content, "{key}");
            let delete = |txn: &mut Transaction<'_>| {
                txn.delete(key);
                Ok(0)
            };
            transact(&entities, owner, delete).await;
            eventually("the deleted file is gone", TEST_TIMEOUT, async || {
                blobs.read(owner, &blob, 0..1, deadline()).await == Err(BlobError::Gone)
            })
            .await;
        }
    });
}

/// Waits until a device has `count` messages. Acknowledges them and returns their contents.
async fn take_contents(cluster: &Cluster, device: &Device, count: usize) -> Vec<bytes::Bytes> {
    let received = eventually("all messages arrive", TEST_TIMEOUT * 10, async || {
        let received = device.receive(cluster, 0, Duration::ZERO).await;
        if received.len() >= count { Ok(received) } else { Err(ids(&received)) }
    })
    .await;
    let ids = ids(&received);
    device.acknowledge(cluster, 0, &ids.iter().map(String::as_str).collect::<Vec<_>>()).await;
    received.into_iter().map(|message| message.content).collect()
}

#[test]
#[ignore = "slow"]
fn sim_receipts_and_large_messages_survive_splits() {
    /// Larger than a row, so that the content is stored as a blob.
    const LARGE_BYTES: usize = 70_000;
    simulate(1, |seed| async move {
        let mut cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let mut phones = Vec::new();
        for number in 0..3 {
            phones.push(Device::register(&cluster, 0, &format!("phone-{number}")).await);
        }
        let mut friends = Vec::new();
        for number in 0..COUNTERS {
            let friend = Device::register(&cluster, 0, &format!("friend-{number}")).await;
            alice.send_with_receipt(&cluster, &friend, &format!("a{number}"), None).await;
            // This message expires while the shards are being split.
            let ttl = Duration::from_millis(500 * (1 + number as u64));
            alice.send_with_receipt(&cluster, &friend, &format!("e{number}"), Some(ttl)).await;
            friends.push(friend);
        }
        let (relay, is_done) = (cluster.relay(0), Cell::new(false));
        let sends = async {
            let mut sent = Vec::new();
            while !is_done.get() && sent.len() < 90 {
                let number = sent.len() as u8;
                let content = vec![number; if number.is_multiple_of(16) { LARGE_BYTES } else { 1 }];
                for phone in &phones {
                    let message = alice.message(phone, &number.to_string(), Priority::Normal);
                    let message = NewMessage { content: content.clone().into(), ..message };
                    let send = async || relay.send(message.clone(), deadline()).await;
                    eventually("the message is accepted", TEST_TIMEOUT, send).await;
                }
                sent.push(content);
                sleep(Duration::from_millis(150)).await;
            }
            sent
        };
        let splits = async {
            split_every_shard(&mut cluster, seed).await;
            is_done.set(true);
        };
        let (sent, ()) = tokio::join!(sends, splits);
        for phone in &phones {
            assert!(take_contents(&cluster, phone, sent.len()).await == sent);
        }

        let mut expected = BTreeSet::new();
        for (number, friend) in friends.iter().enumerate() {
            assert_eq!(friend.acknowledge(&cluster, 1, &[&format!("a{number}")]).await, 1);
            expected.extend([format!("acknowledged a{number}"), format!("expired e{number}")]);
        }
        let mut receipts = take_contents(&cluster, &alice, expected.len()).await;
        receipts.sort();
        assert_eq!(receipts, Vec::from_iter(expected));
    });
}
