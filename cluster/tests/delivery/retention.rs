//! Messages that only an early Pong confirmed are retained.

use std::time::Duration;

use heliograph_cluster::{CheckpointConfig, FEATURES_KNOWN};
use heliograph_contracts::{
    Fate, Feature, MessageRef, RevokeScope, Setting,
    admin::{AdminCommand, AdminError},
    model::MessageId,
};
use tokio::time::sleep;

use crate::{
    bulk::Bulk,
    cluster::{Cluster, NODES, deadline},
    device::{Connection, Device, WINDOW, by_id, ids},
    simulate,
};

/// Simulated time in which an election ends and all updates are committed.
const SETTLE: Duration = Duration::from_secs(10);

/// Registers Alice and Bob, and connects Bob at node `at` with a backlog of `m1` and `m2`.
async fn connect_with_backlog(cluster: &Cluster, at: usize) -> (Device, Device, Connection) {
    let alice = Device::register(cluster, 0, "alice").await;
    let bob = Device::register(cluster, 0, "bob").await;
    for id in ["m1", "m2"] {
        alice.send(cluster, 0, &bob, id).await.unwrap();
    }
    let mut connection = bob.connect(cluster, at, WINDOW).await;
    connection.read_to(2).await;
    (alice, bob, connection)
}

/// Sends an early Pong for everything that the connection has read.
fn pong(connection: &Connection) {
    let places: Vec<_> = connection.got.iter().map(|message| message.place()).collect();
    connection.session.retain(&places);
}

/// Returns the number of messages that are pushed to a new connection.
async fn pushed(cluster: &Cluster, at: usize, device: &Device) -> usize {
    let mut connection = device.connect_surely(cluster, at).await;
    sleep(SETTLE).await;
    connection.read();
    connection.got.len()
}

async fn received(cluster: &Cluster, at: usize, device: &Device) -> Vec<String> {
    ids(&device.receive(cluster, at, Duration::ZERO).await)
}

fn set_retention(seconds: u64) -> AdminCommand {
    AdminCommand::Set { setting: Setting::PongRetentionMs(seconds * 1000) }
}

#[test]
fn sim_retained_messages_survive_a_leader_crash_and_a_full_restart() {
    // The connection is on the leader in one run and on a follower in the others.
    for at in 0..NODES {
        simulate(1, async |seed| {
            let mut cluster = Cluster::start_latest(seed).await;
            let (alice, bob, mut connection) = connect_with_backlog(&cluster, at).await;
            let leader = cluster.leader_of(&bob.id).await;
            pong(&connection);
            if leader == at {
                sleep(SETTLE).await;
            }
            cluster.crash(leader);
            sleep(SETTLE).await;
            connection.read_to(2).await;
            for index in (0..NODES).filter(|index| *index != leader) {
                cluster.crash(index);
            }
            drop(connection);
            for index in 0..NODES {
                cluster.boot(index).await;
            }
            cluster.ready().await;

            assert_eq!(pushed(&cluster, 0, &bob).await, 0);
            let message_id = MessageId::new("m1").unwrap();
            let sent = MessageRef { sender: alice.id, recipient: bob.id.clone(), message_id };
            assert_eq!(cluster.relay(1).cancel(sent, deadline()).await, Ok(Some(Fate::Delivered)));
            assert_eq!(received(&cluster, 1, &bob).await, ["m1", "m2"]);
            assert_eq!(bob.acknowledge(&cluster, 2, &["m1"]).await, 1);
            assert_eq!(received(&cluster, 0, &bob).await, ["m2"]);
        });
    }
}

#[test]
fn sim_retained_message_is_acknowledged_over_rest_or_its_connection() {
    simulate(2, async |seed| {
        let cluster = Cluster::start_latest(seed).await;
        let (alice, bob, mut connection) = connect_with_backlog(&cluster, 1).await;
        alice.send(&cluster, 0, &bob, "m3").await.unwrap();
        connection.read_to(3).await;
        pong(&connection);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(bob.acknowledge(&cluster, 2, &["m3"]).await, 1);
        assert_eq!(connection.session.acknowledge(&[by_id("m1")]), 1);
        sleep(SETTLE).await;
        assert_eq!(received(&cluster, 0, &bob).await, ["m2"]);
    });
}

#[test]
fn sim_pong_just_before_a_close_retains_for_the_configured_time() {
    simulate(3, async |seed| {
        let cluster = Cluster::start_latest(seed).await;
        cluster.node(0).admin().change(set_retention(60), deadline()).await.unwrap();
        let (_, bob, connection) = connect_with_backlog(&cluster, 1).await;
        pong(&connection);
        drop(connection);
        sleep(Duration::from_secs(40)).await;
        assert_eq!(pushed(&cluster, 2, &bob).await, 0);
        assert_eq!(received(&cluster, 0, &bob).await, ["m1", "m2"]);
        sleep(Duration::from_secs(20)).await;
        assert_eq!(received(&cluster, 0, &bob).await, [""; 0]);
    });
}

#[test]
fn sim_early_pong_loses_nothing_before_the_upgrade_is_finished() {
    simulate(4, async |seed| {
        let old = FEATURES_KNOWN & !Feature::RetainedMessages.bit();
        let checkpoint = CheckpointConfig::default();
        let mut cluster = Cluster::start_announcing(seed, checkpoint, &Bulk::default(), old).await;
        sleep(SETTLE).await;
        for index in 0..NODES {
            cluster.stop(index).await;
            cluster.features[index] = FEATURES_KNOWN;
            cluster.boot(index).await;
            cluster.ready().await;
        }
        let admin = cluster.node(0).admin();
        assert_eq!(admin.change(set_retention(60), deadline()).await, Err(AdminError::OldNodes));

        let (_, bob, first) = connect_with_backlog(&cluster, 1).await;
        pong(&first);
        drop(first);
        sleep(SETTLE).await;
        let mut second = bob.connect(&cluster, 2, WINDOW).await;
        second.read_to(2).await;
        pong(&second);
        sleep(SETTLE).await;
        assert_eq!(pushed(&cluster, 0, &bob).await, 2, "the messages are still pending");

        // The open connection's Pong takes effect without another one.
        admin.change(AdminCommand::FinishUpgrade, deadline()).await.unwrap();
        sleep(SETTLE).await;
        assert_eq!(pushed(&cluster, 0, &bob).await, 0);
        assert_eq!(received(&cluster, 0, &bob).await, ["m1", "m2"]);
    });
}

#[test]
fn sim_acknowledgement_and_pong_after_revocation_are_ignored() {
    simulate(5, async |seed| {
        let cluster = Cluster::start_latest(seed).await;
        let (_, bob, connection) = connect_with_backlog(&cluster, 1).await;
        let principal = bob.authenticate(&cluster, 0).await.unwrap();
        cluster.relay(0).revoke(&principal, RevokeScope::ThisKey, deadline()).await.unwrap();
        connection.session.acknowledge(&[by_id("m1")]);
        pong(&connection);
        drop(connection);
        sleep(SETTLE).await;
        let bob = Device::register(&cluster, 0, "bob").await;
        assert_eq!(pushed(&cluster, 0, &bob).await, 2);
    });
}
