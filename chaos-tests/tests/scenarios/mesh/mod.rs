//! Web users write to radios and buy plans. Meanwhile nodes are killed, gateways vanish and come back, and the billing
//! server is away, loses answers and repeats itself. In the end everything adds up, to the message and to the month.
//!
//! `HELIOGRAPH_CHAOS_SEED` repeats a run's decisions, `HELIOGRAPH_CHAOS_ROUNDS` makes it longer.

mod fake_btcpay;
mod invariants;
mod site;
mod user;

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use heliograph_chaos_tests::cluster::{ClusterOptions, LocalCluster};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use tokio::{
    sync::Barrier,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use self::{
    fake_btcpay::FakeBtcPay,
    site::{LinkState, Site},
    user::{MONTHLY_QUOTA, Order, PLAN, SentMessage, User},
};
use crate::support::RunParams;

const USERS: usize = 4;
/// Everybody writes to a radio at the first place, and then at one of the others. A gateway sends a text in four
/// seconds, with what belongs to it.
const SITES: usize = 4;
/// Messages of each user to the radio that everybody writes to: together more than it is to get within an hour.
const MESSAGES_TO_SHARED_RADIO: usize = 3;
/// Messages of each user to others: all together are a burst, and one that waits for its turn.
const MESSAGES_TO_OTHER_RADIOS: usize = 3;
/// How long things go wrong at least: gateways have sent half of it then.
const MIN_FAULT_DURATION: Duration = Duration::from_secs(20);
/// Until all messages have come to an end: a radio whose answers got lost is asked three times, 40 seconds apart.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);

/// What everybody did in a round.
struct Round {
    sites: Vec<Site>,
    users: Vec<(User, Vec<Order>, Vec<SentMessage>)>,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute or more: .ci/night runs it"]
async fn mesh_messages_and_payments_stay_consistent_under_faults() -> Result<()> {
    let mut run = RunParams::from_env(1);
    let billing = FakeBtcPay::start(run.rng.random()).await?;
    let mut options = ClusterOptions { mqtt_enabled: true, ..ClusterOptions::three_nodes("mesh") };
    let plans = format!(
        "[{{name=\"free\",messages=0}},{{name=\"{PLAN}\",messages={MONTHLY_QUOTA},price=\"1.00\"}}]"
    );
    options.settings.push(("HELIOGRAPH_MESH__PLANS".into(), plans));
    options.settings.push(("HELIOGRAPH_CLUSTER__SHARDS".into(), "6".into()));
    billing.configure(&mut options);
    let mut cluster = LocalCluster::start(options).await?;
    for round in 0..run.rounds {
        let observed = run_round(&mut cluster, &billing, &mut run.rng, round).await;
        let checked = async { check_round(&observed?, &billing).await };
        if let Err(error) = checked.await {
            cluster.keep_logs();
            return Err(error);
        }
    }
    cluster.stop().await
}

/// Has people write and pay while things go wrong, until they are done and all is well again.
async fn run_round(
    cluster: &mut LocalCluster,
    billing: &FakeBtcPay,
    rng: &mut SmallRng,
    round: u32,
) -> Result<Round> {
    let nodes = cluster.client_addresses();
    let mqtt: Option<Vec<SocketAddr>> = cluster.nodes().iter().map(|node| node.mqtt).collect();
    let mqtt = mqtt.context("the nodes serve radios")?;
    let mut sites = Vec::new();
    for site in 0..SITES {
        let mut nodes = mqtt.clone();
        nodes.rotate_left(site % mqtt.len());
        sites.push(Site::start(nodes, rng.random()).await?);
    }
    let (stop, started) = (CancellationToken::new(), Instant::now());
    let mut fork_rng = || SmallRng::seed_from_u64(rng.random());
    let barrier = Barrier::new(USERS);
    let user_tasks = (0..USERS).map(|number| {
        let mut rng = fork_rng();
        let user = User::new(format!("user {round} {number}"), rng.random(), &nodes);
        run_user(user, (&sites, billing, &barrier), number, rng)
    });
    let user_tasks: Vec<_> = user_tasks.collect();
    let workload = async {
        let results = try_join_all(user_tasks).await;
        sleep_until(started + MIN_FAULT_DURATION).await;
        stop.cancel();
        results
    };
    let (users, kills, (), ()) = tokio::join!(
        workload,
        kill_nodes(cluster, fork_rng(), &stop),
        disconnect_gateways(&sites, fork_rng(), &stop),
        interrupt_billing(billing, fork_rng(), &stop),
    );
    let (users, kills) = (users?, kills?);
    eprintln!("nodes were killed {kills} times in {:?}", started.elapsed());
    ensure!(kills > 0, "no node was killed");
    Ok(Round { sites, users })
}

/// What somebody does: buys a plan, writes, and buys more of it.
async fn run_user(
    user: Result<User>,
    (sites, billing, barrier): (&[Site], &FakeBtcPay, &Barrier),
    number: usize,
    mut rng: SmallRng,
) -> Result<(User, Vec<Order>, Vec<SentMessage>)> {
    let user = user?;
    let mut orders = vec![user.buy_plan(billing, number, rng.random_range(1..=3)).await?];
    user.wait_for_balance(&orders, Instant::now() + SETTLE_TIMEOUT).await?;
    let home_site = &sites[1 + number % (sites.len() - 1)];
    let mut sent = Vec::new();
    for message in 0..MESSAGES_TO_SHARED_RADIO {
        let radio = sites[0].radios.last().context("a place has radios")?;
        sent.push(user.send_message(radio, message).await?);
    }
    if barrier.wait().await.is_leader() {
        sites[0].opt_out();
    }
    for message in MESSAGES_TO_SHARED_RADIO..MESSAGES_TO_SHARED_RADIO + MESSAGES_TO_OTHER_RADIOS {
        let radio = &home_site.radios[rng.random_range(0..home_site.radios.len())];
        sent.push(user.send_message(radio, message).await?);
    }
    orders.push(user.buy_plan(billing, number + USERS, rng.random_range(1..=3)).await?);
    Ok((user, orders, sent))
}

/// Kills one node after the other. They run when it is over. Answers how often it did.
async fn kill_nodes(
    cluster: &mut LocalCluster,
    mut rng: SmallRng,
    stop: &CancellationToken,
) -> Result<u32> {
    let mut count = 0;
    while sleep_unless_stopped(&mut rng, 2000..5000, stop).await {
        let node = rng.random_range(1..=3);
        cluster.kill(&[node]).await?;
        sleep(Duration::from_millis(rng.random_range(0..2000))).await;
        cluster.restart(&[node])?;
        cluster.wait_ready(node).await?;
        count += 1;
    }
    Ok(count)
}

/// Cuts gateways off, one or two at a time.
async fn disconnect_gateways(sites: &[Site], mut rng: SmallRng, stop: &CancellationToken) {
    while sleep_unless_stopped(&mut rng, 500..2000, stop).await {
        let state = if rng.random_bool(0.5) { LinkState::Closed } else { LinkState::Blackholed };
        let offline = [(); 2].map(|()| rng.random_range(0..sites.len()));
        offline.iter().for_each(|site| sites[*site].set_link(state));
        sleep_unless_stopped(&mut rng, 500..4000, stop).await;
        offline.iter().for_each(|site| sites[*site].set_link(LinkState::Up));
    }
}

/// Has the billing server be away now and then.
async fn interrupt_billing(billing: &FakeBtcPay, mut rng: SmallRng, stop: &CancellationToken) {
    while sleep_unless_stopped(&mut rng, 500..3000, stop).await {
        billing.set_down(true);
        sleep_unless_stopped(&mut rng, 500..3000, stop).await;
        billing.set_down(false);
    }
}

/// Lets some milliseconds go by. Answers whether it goes on.
async fn sleep_unless_stopped(
    rng: &mut SmallRng,
    delay: std::ops::Range<u64>,
    stop: &CancellationToken,
) -> bool {
    let delay = Duration::from_millis(rng.random_range(delay));
    stop.run_until_cancelled(sleep(delay)).await.is_some()
}

/// Waits until all messages have come to an end, and looks whether everything adds up.
async fn check_round(round: &Round, billing: &FakeBtcPay) -> Result<()> {
    let healed_at = Instant::now();
    let deadline = healed_at + SETTLE_TIMEOUT;
    let paid = billing.payments();
    let mut all_messages = Vec::new();
    for (user, orders, sent) in &round.users {
        user.wait_for_final_states(sent, deadline).await?;
        let messages = user.fetch_histories(sent).await?;
        let account = user.wait_for_balance(orders, deadline).await?;
        invariants::check_quota_balance(&messages, account)?;
        invariants::check_months_granted(account)?;
        for order in orders {
            let payments = paid.get(&order.id).map_or(&[][..], Vec::as_slice);
            invariants::check_paid_once(&order.id, payments, &format!("{}.00", order.months))?;
        }
        all_messages.extend(messages);
    }
    let displayed: Vec<_> = round.sites.iter().flat_map(Site::displayed).collect();
    invariants::check_final_state(&all_messages)?;
    invariants::check_displayed_once(&all_messages, &displayed)?;
    invariants::check_radio_rate_limit(&all_messages)?;
    let (count, displayed_count, elapsed) =
        (all_messages.len(), displayed.len(), healed_at.elapsed());
    let reasons: Vec<_> =
        all_messages.iter().filter_map(|message| message.reason.as_deref()).collect();
    eprintln!(
        "{count} messages, {displayed_count} read, failed {reasons:?}; settled after {elapsed:?}"
    );
    // Else it has seen nothing.
    ensure!(displayed_count > 0 && reasons.contains(&"node_rate_limited"), "nobody wrote too much");
    Ok(())
}
