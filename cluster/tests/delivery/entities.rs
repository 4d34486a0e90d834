//! What entities do while nothing breaks: how long they take, and who waits for whom. What they do in
//! trouble is in the simulation's purses.

use std::{cell::Cell, sync::Arc, time::Duration};

use futures_util::future::join_all;
use heliograph_cluster::machine::{
    Command, EntityChange, EntityCommand, EntityPlace, Epoch, Parcel,
};
use heliograph_contracts::{
    admin::{AdminCommand, AdminError, ClusterAdmin, Resolution, Stuck, StuckReason, Upgrade},
    entities::{
        Cause, ChangeError, Domain, Domains, Entities, EntityError, EntityId, EntityKind, Failure,
        Later, Message, Once, Row, Rows, Stop, encode,
    },
    model::DeviceId,
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use crate::{
    cluster::{Cluster, NODES, deadline, eventually},
    device::Device,
    simulate,
};

const LIST: EntityKind = EntityKind(1);

/// What the code of lists panics over.
const PANICS: i64 = 666;

/// Keeps the numbers that it is told, and takes no negative ones.
struct Lists;

impl Domain for Lists {
    fn kind(&self) -> EntityKind {
        LIST
    }

    fn receive(&self, rows: &mut Rows<'_>, message: &Message) -> Result<(), Failure> {
        let number: i64 = message.read()?;
        u64::try_from(number)?;
        assert_ne!(number, PANICS);
        rows.put(number.to_be_bytes(), &number);
        Ok(())
    }
}

pub(crate) fn domains() -> Domains {
    Domains::new([Arc::new(Lists) as Arc<dyn Domain>]).unwrap()
}

fn list(name: &str) -> EntityId {
    EntityId::new(LIST, name).unwrap()
}

fn count(rows: &mut Rows<'_>) -> Result<i64, Stop> {
    let count = rows.get::<i64>("count")?.unwrap_or_default() + 1;
    rows.put("count", &count);
    Ok(count)
}

async fn numbers(entities: &Entities, list: &EntityId) -> Vec<i64> {
    let read = |rows: &mut Rows<'_>| rows.scan::<i64>([0_u8], [1_u8], 99);
    let read = entities.read(list, deadline(), read).await.unwrap();
    read.into_iter().map(|(_, number)| number).collect()
}

#[test]
fn sim_a_change_takes_no_more_than_twice_as_long_as_a_message() {
    const ROUNDS: u32 = 60;
    simulate(1, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let (mut messages, mut changes) = (Duration::ZERO, Duration::ZERO);
        for number in 0..ROUNDS {
            let at = number as usize % NODES;
            let bob = Device::register(&cluster, at, &format!("bob-{number}")).await;
            let began = Instant::now();
            alice.send(&cluster, at, &bob, "id").await.unwrap();
            messages += began.elapsed();
            let entities = cluster.node(at).entities();
            let entity = EntityId::of_device(LIST, &bob.id);
            let began = Instant::now();
            let counted = entities.change(&entity, entities.once(), deadline(), count).await;
            changes += began.elapsed();
            assert_eq!(counted, Ok(1));
        }
        println!("a message {:?}, a change {:?}", messages / ROUNDS, changes / ROUNDS);
        assert!(changes <= messages * 2, "{changes:?} and {messages:?}");
    });
}

#[test]
fn sim_those_who_want_one_entity_have_their_turns() {
    const ASKING: usize = 40;
    simulate(1, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let runs = Cell::new(0_usize);
        let asking = (0..ASKING).map(|number| {
            let entities = cluster.node(number % NODES).entities();
            let (runs, entity) = (&runs, list("wanted"));
            async move {
                let code = |rows: &mut Rows<'_>| {
                    runs.set(runs.get() + 1);
                    count(rows)
                };
                entities.change(&entity, entities.once(), deadline(), code).await.unwrap()
            }
        });
        let mut counted = join_all(asking).await;
        counted.sort_unstable();
        assert_eq!(counted, (1..=ASKING as i64).collect::<Vec<_>>());
        // Each runs once to say what it reads and once over that; for tests twice each time.
        assert!(runs.get() <= ASKING * 4, "{} runs", runs.get());
    });
}

#[test]
fn sim_sums_need_no_turns_and_keep_their_bounds() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let adding = (0..40).map(|number| {
            let entities = cluster.node(number % NODES).entities();
            async move {
                let code = |rows: &mut Rows<'_>| {
                    rows.add("sum", 1, 0..=30);
                    Ok::<_, Stop>(())
                };
                entities.change(&list("sum"), entities.once(), deadline(), code).await
            }
        });
        let added = join_all(adding).await;
        let refused = Err(ChangeError::Failed(EntityError::OutOfBounds));
        assert_eq!(added.iter().filter(|added| added.is_ok()).count(), 30);
        assert_eq!(added.iter().filter(|added| **added == refused).count(), 10);
    });
}

#[test]
fn sim_a_message_that_cannot_be_received_holds_up_nobody_else() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let entities = cluster.node(0).entities();
        let (blocked, free) = (list("blocked"), list("free"));
        let tell = |rows: &mut Rows<'_>| {
            rows.post(&blocked, &1_i64);
            rows.post(&blocked, &-1_i64);
            rows.post(&blocked, &2_i64);
            rows.post(&free, &3_i64);
            Ok::<_, Stop>(())
        };
        let began = Instant::now();
        entities.change(&list("teller"), entities.once(), deadline(), tell).await.unwrap();
        while numbers(&entities, &free).await.is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());
        // What waits behind it comes once it is set aside.
        while numbers(&entities, &blocked).await != [1, 2] {
            assert!(began.elapsed() < Duration::from_secs(10));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert!(began.elapsed() > Duration::from_secs(1), "it was tried for a while");
    });
}

/// Waits until a message was set aside, and answers all that were.
async fn stuck(admin: &dyn ClusterAdmin) -> Stuck {
    let began = Instant::now();
    loop {
        let stuck = admin.stuck(deadline()).await.unwrap();
        if !stuck.messages.is_empty() {
            return stuck;
        }
        assert!(began.elapsed() < Duration::from_secs(20));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn sim_operators_see_what_is_stuck_and_decide() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let (entities, admin) = (cluster.node(0).entities(), cluster.node(1).admin());
        assert_eq!(admin.stuck(deadline()).await.unwrap(), Stuck::default());
        let tell = |rows: &mut Rows<'_>| {
            rows.post(&list("stuck"), &-1_i64);
            rows.post(&list("stuck"), &PANICS);
            Ok::<_, Stop>(())
        };
        entities.change(&list("teller"), entities.once(), deadline(), tell).await.unwrap();
        let seen = stuck(&*admin).await.messages;
        let (id, count) = (seen[0].id, seen.len());
        assert_eq!((count, seen[0].kind, seen[0].attempts), (1, LIST.0, 6), "{seen:?}");
        assert_eq!(seen[0].reason, StuckReason::MessageRefused);
        assert!(!seen[0].why.is_empty());
        // Repeated, it fails as it did, behind the one that came after it.
        assert_eq!(admin.resolve(Some(id), Resolution::Repeat, deadline()).await, Ok(1));
        let all = loop {
            let all = stuck(&*admin).await.messages;
            if all.len() == 2 {
                break all;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        let reasons = [StuckReason::MessageRefused, StuckReason::MessageFaulty];
        assert_eq!(all.iter().map(|one| one.reason).collect::<Vec<_>>(), reasons);
        assert_eq!((all[0].id, all[0].attempts, all[1].attempts), (id, 12, 6));
        assert_eq!(admin.resolve(Some(id), Resolution::Drop, deadline()).await, Ok(1));
        let gone = admin.resolve(Some(id), Resolution::Drop, deadline()).await;
        assert_eq!(gone, Err(AdminError::UnknownMessage(id)));
        assert_eq!(stuck(&*admin).await.messages, all[1..]);
        assert_eq!(admin.resolve(None, Resolution::Repeat, deadline()).await, Ok(1));
        assert_eq!(admin.stuck(deadline()).await.unwrap().messages, []);
    });
}

#[test]
fn sim_a_watch_tells_of_each_change_and_of_another_leader() {
    simulate(1, |seed| async move {
        let mut cluster = Cluster::start_latest(seed).await;
        let watched = list("watched");
        let leader = cluster.leader_of(&DeviceId::new("watched").unwrap()).await;
        let at = (leader + 1) % NODES;
        let entities = cluster.node(at).entities();
        let change = || async {
            entities.change(&watched, entities.once(), deadline(), count).await.unwrap();
        };
        let prompt = Duration::from_millis(100);
        let long = Duration::from_secs(20);
        let mut watch = entities.watch(&watched).unwrap();
        timeout(prompt, watch.changed()).await.expect("the watch stands");
        // Nothing happens, for longer than a leader lets anybody wait.
        timeout(long, watch.changed()).await.expect_err("nothing has changed");
        for _ in 0..3 {
            change().await;
            timeout(prompt, watch.changed()).await.expect("it has changed");
        }
        let mut second = entities.watch(&watched).unwrap();
        timeout(prompt, second.changed()).await.expect("it is what it is");
        change().await;
        change().await;
        timeout(prompt, watch.changed()).await.expect("the first is told");
        timeout(prompt, second.changed()).await.expect("and so is the second");
        drop(second);
        // Others' changes are nothing to it.
        timeout(prompt, watch.changed()).await.ok();
        entities.change(&list("other"), entities.once(), deadline(), count).await.unwrap();
        timeout(prompt, watch.changed()).await.expect_err("another one has changed");
        cluster.crash(leader);
        timeout(long, watch.changed()).await.expect("somebody else leads");
        change().await;
        timeout(prompt * 10, watch.changed()).await.expect("it has changed");
    });
}

/// A feature that only these tests know.
const LIMITS: u64 = 1 << 63;

/// What the release before keeps.
#[derive(Serialize, Deserialize)]
struct OldCard {
    uses: i64,
}
impl Row for OldCard {}

/// What this one keeps.
#[derive(Serialize, Deserialize)]
struct Card {
    uses: i64,
    #[serde(default)]
    limit: Option<i64>,
}
impl Row for Card {
    const LATER: &'static [Later] = &[Later { after: 1, feature: LIMITS }];
}

fn old_use(rows: &mut Rows<'_>) -> Result<i64, Stop> {
    let uses = rows.get::<OldCard>("card")?.map_or(0, |card| card.uses) + 1;
    rows.put("card", &OldCard { uses });
    Ok(uses)
}

fn new_use(limit: Option<i64>) -> impl Fn(&mut Rows<'_>) -> Result<i64, Stop> {
    move |rows| {
        let uses = rows.get::<Card>("card")?.map_or(0, |card| card.uses) + 1;
        rows.put("card", &Card { uses, limit });
        Ok(uses)
    }
}

#[test]
fn sim_a_row_says_more_once_all_nodes_read_it() {
    simulate(1, |seed| async move {
        let mut cluster = Cluster::start_latest(seed).await;
        let change = async |cluster: &Cluster, at: usize, code: &dyn Fn(&mut Rows<'_>) -> _| {
            let entities = cluster.node(at).entities();
            let done = entities.change(&list("card"), entities.once(), deadline(), code).await;
            done.map_err(|error: ChangeError<Stop>| match error {
                ChangeError::Failed(EntityError::Stopped(stop)) => stop,
                other => panic!("{other:?}"),
            })
        };
        let upgrade = async |cluster: &mut Cluster, index: usize| {
            cluster.stop(index).await;
            cluster.features[index] |= LIMITS;
            cluster.boot(index).await;
            cluster.ready().await;
        };
        upgrade(&mut cluster, 0).await;
        upgrade(&mut cluster, 1).await;
        // Both releases work on the same row, and nobody says what the older one would not read.
        assert_eq!(change(&cluster, 0, &new_use(None)).await, Ok(1));
        assert_eq!(change(&cluster, 2, &old_use).await, Ok(2));
        assert_eq!(change(&cluster, 1, &new_use(Some(9))).await, Err(Stop::TooEarly));
        assert_eq!(change(&cluster, 2, &old_use).await, Ok(3));
        let admin = cluster.node(0).admin();
        let finish = || admin.change(AdminCommand::FinishUpgrade, deadline());
        assert_eq!(finish().await, Err(AdminError::OlderRelease(3)));
        upgrade(&mut cluster, 2).await;
        // However long all have run the new release, there is a way back until the operator says so.
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        assert_eq!(change(&cluster, 1, &new_use(Some(9))).await, Err(Stop::TooEarly));
        cluster.stop(2).await;
        assert_eq!(finish().await, Err(AdminError::UnknownRelease(3)));
        cluster.features[2] &= !LIMITS;
        cluster.boot(2).await;
        cluster.ready().await;
        upgrade(&mut cluster, 2).await;
        assert_eq!(admin.status(deadline()).await.unwrap().upgrade, Some(Upgrade::default()));
        finish().await.unwrap();
        eventually("the feature is on", || {
            let features = |index| cluster.node(index).topology().map(|known| known.features);
            (0..NODES).all(|index| features(index).is_some_and(|on| on & LIMITS != 0))
        })
        .await;
        assert_eq!(change(&cluster, 1, &new_use(Some(9))).await, Ok(4));
        assert_eq!(admin.status(deadline()).await.unwrap().upgrade, None);
        // Whoever would be older now says so, and takes nothing for damaged.
        assert_eq!(change(&cluster, 2, &old_use).await, Err(Stop::TooNew));
    });
}

/// Tells `to` a number from an entity of another shard, and waits until it has arrived.
async fn is_heard(cluster: &Cluster, from: &str, to: &str, number: i64) {
    let entities = cluster.node(0).entities();
    let tell = |rows: &mut Rows<'_>| {
        rows.post(&list(to), &number);
        Ok::<_, Stop>(())
    };
    entities.change(&list(from), entities.once(), deadline(), tell).await.unwrap();
    let began = Instant::now();
    while numbers(&entities, &list(to)).await != [number] {
        assert!(began.elapsed() < Duration::from_secs(10), "{to} hears nothing");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// After a restore or a recovery one shard may have heard of a later epoch of another one than that one knows
/// of, or lack what that one has forgotten.
#[test]
fn sim_shards_that_lost_each_other_begin_a_new_epoch() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let shard = |name: &str| cluster.shard_of(&DeviceId::new(name).unwrap());
        let handle = async |name: &str| {
            let leader = cluster.leader_of(&DeviceId::new(name).unwrap()).await;
            cluster.node(leader).shards().get(shard(name)).unwrap()
        };
        let apart = |from: &str| {
            let mut names = (0..).map(|number| format!("{from}-{number}"));
            names.find(|name| shard(name) != shard(from)).unwrap()
        };
        let (from, to) = ("ahead", apart("ahead"));
        let epoch = Epoch { number: 5, since: 0 };
        let heard =
            EntityCommand::Arrive { from: shard(from), epoch, first: 1, parcels: Vec::new() };
        let there = handle(&to).await;
        there.propose(Command::Entities(Box::new(heard)), deadline()).await.unwrap();
        is_heard(&cluster, from, &to, 1).await;

        let (from, to) = ("forgetful", apart("forgetful"));
        let hasher = cluster.node(0).topology().unwrap().key_hasher();
        let place = |id: EntityId| EntityPlace { slot: hasher.slot(&id.key), id };
        let body = encode(&7_i64);
        let lost = Parcel::Entity { to: place(list(&to)), from: list(from), body };
        let post = EntityCommand::Change(EntityChange {
            entity: place(list(from)),
            cause: Cause::Once(Once([1; 16])),
            answer: Some("".into()),
            read: None,
            rows: Vec::new(),
            sums: Vec::new(),
            timers: Vec::new(),
            parcels: vec![(Some(shard(&to)), lost)],
            blobs: Vec::new(),
            index: None,
        });
        // In one entry: it is forgotten before anybody can send it.
        let forget = EntityCommand::Sent { to: shard(&to), last: u64::MAX - 1 };
        let here = handle(from).await;
        let both = [post, forget]
            .map(|command| here.propose(Command::Entities(Box::new(command)), deadline()));
        assert!(join_all(both).await.iter().all(Result::is_ok));
        is_heard(&cluster, from, &to, 2).await;
    });
}
