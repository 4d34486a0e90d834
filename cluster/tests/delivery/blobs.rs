//! Messages that are too large for a row.

use std::time::Duration;

use bytes::Bytes;
use heliograph_contracts::{
    Fetch, Outgoing, RelayError,
    admin::{AdminError, AlarmKind, BlobPiece, ClusterHealth},
    blobs::BlobError,
    entities::{ChangeError, EntityError, EntityId, EntityKind, Rows, Stop},
    model::{Blob, CONTENT_BYTES_MAX, PIECE_BYTES, Priority, Uploaded},
};

use crate::{
    cluster::{Cluster, NODES, deadline, eventually},
    device::{Device, WINDOW, ids},
    simulate,
};

/// Longer than a replica takes to notice what it lacks or may remove.
const TENDED: Duration = Duration::from_secs(5);

/// A message whose content tells it from others.
fn large(from: &Device, to: &Device, id: &str, bytes: usize) -> Outgoing {
    let content: Vec<u8> = id.bytes().cycle().take(bytes).collect();
    Outgoing { content: content.into(), ..from.message(to, id, Priority::Normal) }
}

async fn start(seed: u64) -> (Cluster, Device, Device) {
    let cluster = Cluster::start_latest(seed).await;
    let alice = Device::register(&cluster, 0, "alice").await;
    let bob = Device::register(&cluster, 0, "bob").await;
    (cluster, alice, bob)
}

#[test]
fn sim_a_large_message_arrives_whole_while_its_leader_dies() {
    simulate(71, |seed| async move {
        let (mut cluster, alice, bob) = start(seed).await;
        let leader = cluster.leader_of(&bob.id).await;
        let (one, other) = ((leader + 1) % NODES, (leader + 2) % NODES);
        let mut connection = bob.connect(&cluster, other, WINDOW).await;
        let sender = alice.connect(&cluster, one, WINDOW).await;
        // All are under way at once, in one order.
        let send = |id: &str, bytes| {
            let session = std::sync::Arc::clone(&sender.session);
            tokio::spawn(session.send(large(&alice, &bob, id, bytes), deadline()))
        };
        let sent = [
            send("1", 10),
            send("2", CONTENT_BYTES_MAX),
            send("3", 10),
            send("4", 100_000),
            send("5", 10),
        ];
        tokio::time::sleep(Duration::from_millis(1)).await;
        cluster.crash(leader);
        for (number, sent) in (1..).zip(sent) {
            assert_eq!(sent.await.unwrap().map(|accepted| accepted.seq), Ok(number));
        }
        connection.read_to(5).await;
        assert_eq!(connection.ids(), ["1", "2", "3", "4", "5"]);
        let lengths: Vec<_> = connection.got.iter().map(|message| message.content.len()).collect();
        assert_eq!(lengths, [10, CONTENT_BYTES_MAX, 10, 100_000, 10]);
        let second = &connection.got[1];
        assert!(second.blob.is_none() && second.content.iter().all(|byte| *byte == b'2'));
    });
}

#[test]
fn sim_what_a_large_message_took_is_free_once_it_is_acknowledged() {
    simulate(72, |seed| async move {
        let (mut cluster, alice, bob) = start(seed).await;
        let message = || large(&alice, &bob, "m", 500_000);
        let accepted = cluster.relay(0).send(message(), deadline()).await.unwrap();
        assert_eq!((accepted.seq, accepted.duplicate), (1, false));
        eventually("all replicas have it", || cluster.pieces() == [1; NODES]).await;
        for at in 0..NODES {
            let got = bob.receive(&cluster, at, Duration::ZERO).await;
            assert_eq!((ids(&got), got[0].content.len()), (vec!["m".to_owned()], 500_000));
        }
        assert_eq!(bob.acknowledge(&cluster, 1, &["m"]).await, 1);
        eventually("nothing is left", || cluster.pieces() == [0; NODES]).await;
        // What an upload left that nobody took goes when its time is over: at a start at the latest.
        cluster.stop(2).await;
        cluster.add_piece(2, &bob.id, 1);
        cluster.boot(2).await;
        eventually("that is gone", || cluster.pieces()[2] == 0).await;
        let accepted = cluster.relay(2).send(message(), deadline()).await.unwrap();
        assert!(accepted.duplicate);
        let other = Outgoing { content: Bytes::from(vec![7; 500_000]), ..message() };
        let refused = cluster.relay(0).send(other, deadline()).await;
        assert_eq!(refused, Err(RelayError::MessageConflict));
    });
}

#[test]
fn sim_a_replica_gets_what_it_missed_or_lost() {
    simulate(73, |seed| async move {
        let (mut cluster, alice, bob) = start(seed).await;
        let leader = cluster.leader_of(&bob.id).await;
        let away = (leader + 1) % NODES;
        cluster.crash(away);
        cluster.relay(leader).send(large(&alice, &bob, "m", 90_000), deadline()).await.unwrap();
        assert_eq!(cluster.pieces()[away], 0);
        cluster.boot(away).await;
        cluster.ready().await;
        eventually("it has what it missed", || cluster.pieces()[away] == 1).await;
        // Damage is noticed when it is read, and mended.
        cluster.damage_pieces(away);
        let got = bob.receive(&cluster, away, Duration::ZERO).await;
        assert_eq!(got[0].content.len(), 90_000);
        tokio::time::sleep(TENDED).await;
        for other in (0..NODES).filter(|other| *other != away) {
            cluster.damage_pieces(other);
        }
        let got = bob.receive(&cluster, leader, Duration::ZERO).await;
        assert_eq!((got[0].content.len(), got[0].message_id.as_str()), (90_000, "m"));
    });
}

/// Reads a whole blob at a node, as doors do: piece by piece.
async fn read(cluster: &Cluster, at: usize, holder: &EntityId, blob: &Blob) -> Vec<u8> {
    let mut read = Vec::new();
    loop {
        let range = read.len() as u64..u64::MAX;
        let part = cluster.node(at).blobs().read(holder, blob, range, deadline()).await.unwrap();
        if part.is_empty() {
            return read;
        }
        read.extend_from_slice(&part);
    }
}

#[test]
fn sim_a_row_of_an_entity_holds_what_was_written_through_any_node() {
    simulate(74, |seed| async move {
        let (mut cluster, _, bob) = start(seed).await;
        let album = EntityId::new(EntityKind(1), bob.id.as_str()).unwrap();
        let pieces = [vec![1; PIECE_BYTES], vec![2; PIECE_BYTES], vec![3; 1000]];
        let upload = cluster.node(0).blobs().begin(&album).unwrap();
        // Each replica misses another piece.
        for (index, piece) in (0..).zip(&pieces) {
            let (away, at) = (index, (index + 1) % NODES);
            cluster.crash(away);
            let blobs = cluster.node(at).blobs();
            let piece = piece.clone().into();
            blobs.write(&album, &upload, index as u32, piece, deadline()).await.unwrap();
            cluster.boot(away).await;
            cluster.ready().await;
        }
        let bytes = pieces.iter().map(Vec::len).sum::<usize>() as u64;
        let blobs = cluster.node(2).blobs();
        let too_much = blobs.finish(&album, &upload, bytes + PIECE_BYTES as u64, deadline()).await;
        assert_eq!(too_much, Err(BlobError::Incomplete));
        let uploaded = blobs.finish(&album, &upload, bytes, deadline()).await.unwrap();

        let entities = cluster.node(1).entities();
        let hold = async |key: &str, uploaded: &Uploaded| {
            let hold = |rows: &mut Rows<'_>| -> Result<(), Stop> {
                rows.put_blob(key, uploaded, |blob| blob);
                Ok(())
            };
            entities.change(&album, entities.once(), deadline(), hold).await
        };
        hold("picture", &uploaded).await.unwrap();
        let twice = hold("copy", &uploaded).await;
        assert_eq!(twice, Err(ChangeError::Failed(EntityError::NotUploaded)));
        let find = |rows: &mut Rows<'_>| rows.get::<Blob>("picture");
        let blob = entities.read(&album, deadline(), find).await.unwrap().unwrap();
        for at in 0..NODES {
            assert!(read(&cluster, at, &album, &blob).await == pieces.concat(), "at {at}");
        }
        eventually("all are whole", || cluster.pieces() == [pieces.len(); NODES]).await;
        let delete = |rows: &mut Rows<'_>| -> Result<(), Stop> {
            rows.delete("picture");
            Ok(())
        };
        entities.change(&album, entities.once(), deadline(), delete).await.unwrap();
        eventually("nothing is left", || cluster.pieces() == [0; NODES]).await;
        let gone = cluster.node(0).blobs().read(&album, &blob, 0..1, deadline()).await;
        assert_eq!(gone, Err(BlobError::Gone));
    });
}

fn has_alarm(cluster: &Cluster, index: usize, kind: AlarmKind) -> bool {
    cluster.node(index).alarms().is_active(kind)
}

async fn health(cluster: &Cluster) -> ClusterHealth {
    cluster.node(0).admin().status(deadline()).await.unwrap().health
}

async fn alarms_clear(cluster: &Cluster) {
    let is_quiet = |index| cluster.node(index).alarms().list(0).is_empty();
    eventually("the alarms clear", || (0..NODES).all(is_quiet)).await;
    assert_eq!(health(cluster).await, ClusterHealth::Healthy);
}

/// Starts a cluster in which a large message and then a small one wait for Bob.
async fn start_with_waiting_messages(seed: u64) -> (Cluster, Device) {
    let (cluster, alice, bob) = start(seed).await;
    cluster.relay(0).send(large(&alice, &bob, "large", 90_000), deadline()).await.unwrap();
    alice.send(&cluster, 0, &bob, "small").await.unwrap();
    tokio::time::sleep(TENDED).await;
    assert_eq!(cluster.pieces(), [1; NODES]);
    (cluster, bob)
}

async fn lose_every_copy(cluster: &Cluster) {
    (0..NODES).for_each(|index| cluster.delete_pieces(index));
    let is_raised = |index| {
        has_alarm(cluster, index, AlarmKind::BlobsLost)
            && !has_alarm(cluster, index, AlarmKind::BlobsMissing)
    };
    eventually("every node reports the loss", || (0..NODES).all(is_raised)).await;
}

/// Returns whether each of Bob's waiting messages has lost its content.
async fn contents_lost(cluster: &Cluster, bob: &Device) -> Vec<bool> {
    let messages = bob.receive(cluster, 1, Duration::ZERO).await;
    messages.iter().map(|message| message.is_content_lost()).collect()
}

#[test]
fn sim_blobs_deleted_on_each_node_in_turn_are_repaired_without_a_read() {
    simulate(75, |seed| async move {
        let (cluster, bob) = start_with_waiting_messages(seed).await;
        for index in 0..NODES {
            let deleted = tokio::time::Instant::now();
            cluster.delete_pieces(index);
            eventually("an alarm", || has_alarm(&cluster, index, AlarmKind::BlobsMissing)).await;
            assert_eq!(health(&cluster).await, ClusterHealth::Degraded);
            eventually("the repair", || cluster.pieces()[index] == 1).await;
            assert!(deleted.elapsed() < Duration::from_secs(6), "{:?}", deleted.elapsed());
            alarms_clear(&cluster).await;
        }
        assert_eq!(bob.receive(&cluster, 0, Duration::ZERO).await[0].content.len(), 90_000);
    });
}

#[test]
fn sim_blob_whose_last_copy_is_unreachable_is_not_lost() {
    simulate(76, |seed| async move {
        let (mut cluster, bob) = start_with_waiting_messages(seed).await;
        cluster.crash(2);
        (0..2).for_each(|index| cluster.delete_pieces(index));
        tokio::time::sleep(Duration::from_secs(30)).await;
        for index in 0..2 {
            assert!(has_alarm(&cluster, index, AlarmKind::BlobsMissing));
            assert!(!has_alarm(&cluster, index, AlarmKind::BlobsLost));
            assert_eq!(cluster.relay(index).status().not_ready, None, "it serves other mailboxes");
        }
        let fetch = Fetch { limit: 10, wait: Duration::ZERO, after: None };
        let received = cluster.relay(0).receive(&bob.id, fetch, deadline()).await;
        assert_eq!(received, Err(RelayError::Unavailable));
        cluster.boot(2).await;
        cluster.ready().await;
        alarms_clear(&cluster).await;
        assert_eq!(cluster.pieces(), [1; NODES]);
    });
}

#[test]
fn sim_recipient_and_operator_are_told_when_every_copy_is_lost() {
    simulate(77, |seed| async move {
        let (cluster, bob) = start_with_waiting_messages(seed).await;
        lose_every_copy(&cluster).await;
        assert_eq!(health(&cluster).await, ClusterHealth::Degraded);
        assert_eq!(contents_lost(&cluster, &bob).await, [true, false]);
        let mut connection = bob.connect(&cluster, 2, WINDOW).await;
        connection.read_to(2).await;
        assert_eq!(connection.ids(), ["large", "small"]);
        assert!(connection.got[0].is_content_lost() && connection.got[0].content.is_empty());
        assert_eq!(bob.acknowledge(&cluster, 0, &["large"]).await, 1);
        alarms_clear(&cluster).await;
    });
}

#[test]
fn sim_lost_blob_copied_back_to_one_node_is_repaired_everywhere() {
    simulate(78, |seed| async move {
        let (cluster, bob) = start_with_waiting_messages(seed).await;
        let (place, file) = cluster.blob_disk(0).files().pop_first().unwrap();
        lose_every_copy(&cluster).await;
        cluster.blob_disk(1).overwrite(place, file);
        alarms_clear(&cluster).await;
        assert_eq!(cluster.pieces(), [1; NODES]);
        assert_eq!(contents_lost(&cluster, &bob).await, [false, false]);
    });
}

#[test]
fn sim_accepted_blob_loss_clears_the_alarm_for_good_and_still_tells_the_recipient() {
    simulate(79, |seed| async move {
        let (mut cluster, bob) = start_with_waiting_messages(seed).await;
        let ((group, blob, piece), _) = cluster.blob_disk(0).files().pop_first().unwrap();
        let admin = cluster.node(0).admin();
        assert_eq!(admin.accept_blob_loss(deadline()).await, Ok(0));
        lose_every_copy(&cluster).await;
        let blob = format!("{:032x}", u128::from_be_bytes(blob.0));
        let backed_up = admin.blob(BlobPiece { group: group.0, blob, piece }, deadline()).await;
        assert_eq!(backed_up, Err(AdminError::BlobLost(group.0)));

        // The files may have been copied back to the node that is down.
        cluster.crash(2);
        tokio::time::sleep(TENDED).await;
        assert!(admin.accept_blob_loss(deadline()).await.is_err());
        cluster.boot(2).await;
        cluster.ready().await;
        tokio::time::sleep(TENDED).await;

        assert_eq!(admin.accept_blob_loss(deadline()).await, Ok(1));
        alarms_clear(&cluster).await;
        cluster.stop(1).await;
        cluster.boot(1).await;
        cluster.ready().await;
        tokio::time::sleep(2 * TENDED).await;
        assert_eq!(health(&cluster).await, ClusterHealth::Healthy);
        assert_eq!(contents_lost(&cluster, &bob).await, [true, false]);
    });
}

#[test]
fn sim_blob_is_repaired_when_no_replica_has_all_of_its_pieces() {
    simulate(80, |seed| async move {
        let (cluster, _, bob) = start(seed).await;
        let album = EntityId::new(EntityKind(1), bob.id.as_str()).unwrap();
        let (blobs, entities) = (cluster.node(0).blobs(), cluster.node(0).entities());
        let upload = blobs.begin(&album).unwrap();
        for index in 0..3 {
            let piece = vec![7; PIECE_BYTES].into();
            blobs.write(&album, &upload, index, piece, deadline()).await.unwrap();
        }
        let bytes = 3 * PIECE_BYTES as u64;
        let uploaded = blobs.finish(&album, &upload, bytes, deadline()).await.unwrap();
        let hold = |rows: &mut Rows<'_>| -> Result<(), Stop> {
            rows.put_blob("picture", &uploaded, |blob| blob);
            Ok(())
        };
        entities.change(&album, entities.once(), deadline(), hold).await.unwrap();
        tokio::time::sleep(TENDED).await;
        for index in 0..NODES {
            let disk = cluster.blob_disk(index);
            let others = disk.files().into_keys().filter(|place| place.2 as usize != index);
            others.for_each(|place| disk.lose(place));
        }
        eventually("the repair", || cluster.pieces() == [3; NODES]).await;
        lose_every_copy(&cluster).await;
        let lost = blobs.read(&album, &uploaded.blob, 0..1, deadline()).await;
        assert_eq!(lost, Err(BlobError::Lost));
    });
}
