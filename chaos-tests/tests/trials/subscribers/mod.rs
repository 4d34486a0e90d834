//! Subscribers of Mosaic on three simulated nodes whose leaders die: each gets all that was accepted, and nothing twice.
//!
//! The seed (`SIM_SEEDS`) decides who dies when. A run does not repeat to the bit: signatures are checked by another
//! thread.

mod nodes;
#[path = "../../../../cluster/tests/sim/seeds.rs"]
mod seeds;

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::try_join_all;
use heliograph_mosaic_client::Stream;
use heliograph_mosaic_wire::{
    Draft, Element, Filter, Kind, Message, Outcome, Record, Reference, SecretKey, Tag, Timestamp,
};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng, seq::IteratorRandom as _};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use self::nodes::{Machine, Port};

const AUTHORS: u8 = 4;
const DEATHS: u8 = 4;
/// In simulated time.
const PATIENCE: Duration = Duration::from_secs(60);

/// What one subscription has been told.
type Seen = watch::Sender<BTreeSet<Reference>>;

#[test]
fn sim_subscribers_get_all_that_was_accepted_once_while_leaders_die() -> Result<()> {
    for seed in seeds::seeds_or(0..2) {
        heliograph_cluster::simulation::seed_raft(seed);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()?;
        let run = async { timeout(10 * PATIENCE, run(seed)).await? };
        runtime.block_on(run).with_context(|| format!("SIM_SEEDS={seed}..{}", seed + 1))?;
    }
    Ok(())
}

async fn run(seed: u64) -> Result<()> {
    let mut machines = Machine::three(seed);
    try_join_all(machines.iter_mut().map(Machine::boot)).await?;
    let ports = machines.each_ref().map(|machine| machine.port.clone());
    // Three ways to ask for all of it.
    let elements = [
        Element::Authors((0..AUTHORS).map(|author| key(author).public()).collect()),
        Element::Included(tags().into()),
        Element::Kinds(vec![Kind::MICROBLOG_ROOT]),
    ];
    let seen: [Seen; 9] = Default::default();
    let listening = (0..9).map(|at| listen(&ports[at % 3], &elements[at / 3], &seen[at]));
    let trouble = async {
        let (mut chance, mut accepted) = (SmallRng::seed_from_u64(seed), BTreeSet::new());
        for round in 0..DEATHS {
            let writing = try_join_all((0..AUTHORS).map(|author| write(&ports, author, round)));
            let (written, ()) =
                tokio::try_join!(writing, kill_a_leader(&mut machines, &mut chance))?;
            accepted.extend(written.into_iter().flatten());
            // After each death: who lived through it has to have all without asking anew.
            for (at, seen) in seen.iter().enumerate() {
                let has_all =
                    timeout(PATIENCE, seen.subscribe().wait_for(|seen| *seen == accepted))
                        .await
                        .is_ok();
                ensure!(
                    has_all,
                    "subscriber {at} has {} of {}",
                    seen.borrow().len(),
                    accepted.len()
                );
            }
        }
        Ok(())
    };
    tokio::select! {
        biased; // what a subscriber finds wrong says more
        failed = try_join_all(listening) => failed.map(drop),
        done = trouble => done,
    }
}

async fn kill_a_leader(machines: &mut [Machine], chance: &mut SmallRng) -> Result<()> {
    sleep(Duration::from_millis(chance.random_range(0..200))).await;
    let leaders = machines.iter_mut().filter(|machine| machine.leads());
    let leader = leaders.choose(chance).context("nobody leads")?;
    leader.crash();
    sleep(Duration::from_millis(chance.random_range(0..3000))).await;
    leader.boot().await
}

fn key(author: u8) -> SecretKey {
    SecretKey::new(&[author; 32])
}

fn tags() -> Vec<u8> {
    Tag::notify(&key(AUTHORS).public())
}

/// Submits some records, at one node after the other until they are accepted: the first author each by itself, the others
/// several without waiting.
async fn write(ports: &[Port], author: u8, round: u8) -> Result<Vec<Reference>> {
    let at_once = 1 + usize::from(author);
    let sign = |number| {
        let draft = Draft {
            kind: Kind::MICROBLOG_ROOT,
            nonce: [round; 8],
            author: key(author).public(),
            timestamp: Timestamp(number),
            is_from_author: false,
            tags: &tags(),
            payload: b"x",
        };
        draft.sign(&key(author))
    };
    let records = (0..8).map(sign).collect::<Result<Vec<_>, _>>()?;
    let mut ports = ports.iter().cycle().skip(author.into());
    for some in records.chunks(at_once) {
        for port in ports.by_ref() {
            let connected = timeout(Duration::from_millis(10), port.connect(author)).await;
            if let Ok(stream) = connected {
                if are_accepted(stream, some).await? {
                    break;
                }
                sleep(Duration::from_millis(10)).await;
            }
        }
    }
    Ok(records.iter().map(Record::id).collect())
}

async fn are_accepted(mut stream: Stream, records: &[Record]) -> Result<bool> {
    for record in records {
        stream.say(&Message::Submission(record.bytes().clone())).await?;
    }
    for _ in records {
        match stream.next().await {
            Ok(Message::SubmissionResult(Outcome::ACCEPTED | Outcome::DUPLICATE, _)) => {}
            Ok(Message::SubmissionResult(Outcome::TEMPORARY_ERROR, _)) | Err(_) => {
                return Ok(false);
            }
            Ok(other) => bail!("{other:?}"),
        }
    }
    Ok(true)
}

/// Follows a filter for ever, and anew only when its own node has died.
async fn listen(port: &Port, element: &Element, seen: &Seen) -> Result<()> {
    let subscribe = Message::Subscribe([0; 2], 0, Filter::new(std::slice::from_ref(element))?);
    loop {
        seen.send_modify(BTreeSet::clear);
        let mut stream = port.connect(AUTHORS).await;
        stream.say(&subscribe).await?;
        while let Ok(message) = stream.next().await {
            match message {
                Message::Record(_, bytes) => {
                    let id = Record::read(bytes)?.id();
                    ensure!(seen.send_if_modified(|seen| seen.insert(id)), "twice: {element:?}");
                }
                Message::LocallyComplete(_) => {}
                other => bail!("{other:?}: {element:?}"),
            }
        }
    }
}
