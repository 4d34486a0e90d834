//! Checks that Mosaic subscribers on three simulated nodes receive every accepted record exactly
//! once while leaders crash.
//!
//! The seed (`SIM_SEEDS`) selects which node crashes and when. Runs are not fully deterministic,
//! because signatures are verified on another thread.

mod mosaic_node;
#[path = "../../../../cluster/tests/sim/seeds.rs"]
mod seeds;
#[path = "../../../../cluster/tests/sim/sim_node.rs"]
mod sim_node;

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::try_join_all;
use heliograph_mosaic_client::MessageStream;
use heliograph_mosaic_wire::{
    Filter, FilterElement, Kind, MosaicMessage, Record, RecordDraft, Reference, ResultCode,
    SecretKey, Tag, Timestamp,
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IteratorRandom as _};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use self::mosaic_node::{Endpoint, MosaicNode};

const AUTHORS: u8 = 4;
const CRASHES: u8 = 4;
/// Maximum simulated time for a subscriber to receive all Mosaic records that the cluster has
/// accepted.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Ids of the Mosaic records that one subscriber has received.
type SeenRecords = watch::Sender<BTreeSet<Reference>>;

#[test]
#[ignore = "slow"]
fn sim_subscribers_receive_each_record_once_despite_leader_crashes() -> Result<()> {
    for seed in seeds::seeds_or(0..2) {
        let runtime = sim_node::runtime(seed);
        let run = async { timeout(10 * TIMEOUT, run(seed)).await? };
        runtime.block_on(run).with_context(|| format!("SIM_SEEDS={seed}..{}", seed + 1))?;
    }
    Ok(())
}

async fn run(seed: u64) -> Result<()> {
    let mut nodes = MosaicNode::new_cluster(seed);
    try_join_all(nodes.iter_mut().map(MosaicNode::start)).await?;
    let endpoints = nodes.each_ref().map(|node| node.endpoint.clone());
    // Build three subscription filters: by author, by tag and by kind. Each filter matches every
    // Mosaic record in this test.
    let elements = [
        FilterElement::Authors(
            (0..AUTHORS).map(|author| author_key(author).public_key()).collect(),
        ),
        FilterElement::IncludedTags(tags().into()),
        FilterElement::Kinds(vec![Kind::MICROBLOG_ROOT]),
    ];
    let seen: [SeenRecords; 9] = Default::default();
    let subscribers = (0..9)
        .map(|index| run_subscriber(&endpoints[index % 3], &elements[index / 3], &seen[index]));
    let workload = async {
        let (mut rng, mut accepted) = (SmallRng::seed_from_u64(seed), BTreeSet::new());
        for round in 0..CRASHES {
            let writers =
                try_join_all((0..AUTHORS).map(|author| submit_records(&endpoints, author, round)));
            let (written, ()) =
                tokio::try_join!(writers, restart_random_leader(&mut nodes, &mut rng))?;
            accepted.extend(written.into_iter().flatten());
            // After each crash, every subscriber must receive all accepted records. A subscriber
            // whose node did not crash must receive them without subscribing again.
            for (index, seen) in seen.iter().enumerate() {
                let has_all = timeout(TIMEOUT, seen.subscribe().wait_for(|seen| *seen == accepted))
                    .await
                    .is_ok();
                ensure!(
                    has_all,
                    "subscriber {index} received {} of {} records",
                    seen.borrow().len(),
                    accepted.len()
                );
            }
        }
        Ok(())
    };
    tokio::select! {
        biased; // Poll the subscribers first, because their errors give more detail.
        failed = try_join_all(subscribers) => failed.map(drop),
        result = workload => result,
    }
}

async fn restart_random_leader(nodes: &mut [MosaicNode], rng: &mut SmallRng) -> Result<()> {
    sleep(Duration::from_millis(rng.random_range(0..200))).await;
    let leaders = nodes.iter_mut().filter(|node| node.is_leader());
    let leader = leaders.choose(rng).context("no node leads a shard")?;
    leader.crash();
    sleep(Duration::from_millis(rng.random_range(0..3000))).await;
    leader.start().await
}

fn author_key(author: u8) -> SecretKey {
    SecretKey::new(&[author; 32])
}

fn tags() -> Vec<u8> {
    Tag::notify(&author_key(AUTHORS).public_key())
}

/// Submits 8 Mosaic records as `author`, trying each node in turn until the records are accepted.
/// Author 0 waits for the response to each record. The other authors send several records before
/// they wait.
async fn submit_records(endpoints: &[Endpoint], author: u8, round: u8) -> Result<Vec<Reference>> {
    let batch_size = 1 + usize::from(author);
    let sign = |number| {
        let draft = RecordDraft {
            kind: Kind::MICROBLOG_ROOT,
            nonce: [round; 8],
            author: author_key(author).public_key(),
            timestamp: Timestamp(number),
            is_from_author: false,
            tags: &tags(),
            payload: b"x",
        };
        draft.sign(&author_key(author))
    };
    let records = (0..8).map(sign).collect::<Result<Vec<_>, _>>()?;
    let mut endpoints = endpoints.iter().cycle().skip(author.into());
    for batch in records.chunks(batch_size) {
        for endpoint in endpoints.by_ref() {
            let connected = timeout(Duration::from_millis(10), endpoint.connect(author)).await;
            if let Ok(stream) = connected {
                if try_submit(stream, batch).await? {
                    break;
                }
                sleep(Duration::from_millis(10)).await;
            }
        }
    }
    Ok(records.iter().map(Record::id).collect())
}

async fn try_submit(mut stream: MessageStream, records: &[Record]) -> Result<bool> {
    for record in records {
        stream.send(&MosaicMessage::Submission(record.bytes().clone())).await?;
    }
    for _ in records {
        match stream.recv().await {
            Ok(MosaicMessage::SubmissionResult(
                ResultCode::ACCEPTED | ResultCode::DUPLICATE,
                _,
            )) => {}
            Ok(MosaicMessage::SubmissionResult(ResultCode::TEMPORARY_ERROR, _)) | Err(_) => {
                return Ok(false);
            }
            Ok(other) => bail!("{other:?}"),
        }
    }
    Ok(true)
}

/// Subscribes to the Mosaic records that match `element`, and adds their ids to `seen`. Runs until
/// an error occurs. Subscribes again only after the node that it is connected to has crashed.
async fn run_subscriber(
    endpoint: &Endpoint,
    element: &FilterElement,
    seen: &SeenRecords,
) -> Result<()> {
    let subscribe =
        MosaicMessage::Subscribe([0; 2], 0, Filter::new(std::slice::from_ref(element))?);
    loop {
        seen.send_modify(BTreeSet::clear);
        let mut stream = endpoint.connect(AUTHORS).await;
        stream.send(&subscribe).await?;
        while let Ok(message) = stream.recv().await {
            match message {
                MosaicMessage::Record(_, bytes) => {
                    let id = Record::parse(bytes)?.id();
                    ensure!(
                        seen.send_if_modified(|seen| seen.insert(id)),
                        "received a record twice for filter {element:?}"
                    );
                }
                MosaicMessage::LocallyComplete(_) => {}
                other => bail!("{other:?}: {element:?}"),
            }
        }
    }
}
