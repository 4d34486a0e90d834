//! Tests Meshtastic messaging and billing under faults.
//!
//! Web users send messages to radios and buy plans. Meanwhile nodes are killed, gateways
//! disconnect, and the billing server goes down, loses responses and repeats webhooks. Radios
//! restart, forget nodes, change keys and roam. At the end, every message must have reached its
//! radio or been refunded, and message quotas and paid months must balance exactly. No text from a
//! radio may be lost; see [`inbound`].
//!
//! Set `HELIOGRAPH_CHAOS_SEED` to repeat a run's random choices, and `HELIOGRAPH_CHAOS_ROUNDS` to
//! run longer.

mod fake_btcpay;
mod inbound;
mod invariants;
mod radio_faults;
mod site;
mod user;

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use heliograph_chaos_tests::cluster::{ClusterOptions, LocalCluster};
use heliograph_mesh_sim::{NodeNum, RadioAction};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::{
    sync::Barrier,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use self::{
    fake_btcpay::FakeBtcPay,
    inbound::Recipient,
    invariants::RadioLog,
    radio_faults::disturb_radios,
    site::{GATEWAY, HANDHELD, HIKER, LinkState, Site},
    user::{MONTHLY_QUOTA, Order, PLAN, SentMessage, User},
};
use crate::support::RunParams;

const USERS: usize = 4;
/// Number of simulated locations, each with one Meshtastic gateway and its radios. Every user sends
/// messages to a radio at the first location, and then to radios at another location. A gateway
/// needs 4 s to transmit one text message and its related packets.
const SITES: usize = 4;
/// Number of messages that each user sends to the radio that all users write to. The messages of
/// all users together exceed that radio's hourly limit.
const MESSAGES_TO_SHARED_RADIO: usize = 3;
/// Number of messages that each user sends to radios other than the one that all users write to. A
/// user's total is one more than the rate limit allows in a burst, so one message has to wait.
const MESSAGES_TO_OTHER_RADIOS: usize = 3;
/// Minimum duration of the fault injection. In this time, the Meshtastic gateways transmit about
/// half of the test's messages.
const MIN_FAULT_DURATION: Duration = Duration::from_secs(20);
/// Maximum time for all messages to settle. An unacknowledged message is sent 3 times, 40 s apart.
/// The relay then resends the held messages to a radio one at a time, with a growing backoff.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The state of one test round: the simulated gateway sites, and each user's orders and sent
/// messages.
struct Round {
    sites: Vec<Site>,
    log: Arc<Mutex<RadioLog>>,
    users: Vec<(User, Vec<Order>, Vec<SentMessage>)>,
    recipient: Recipient,
    /// The sender and packet id of each text to `recipient` that the relay has confirmed.
    confirmed: Vec<(NodeNum, u32)>,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes several minutes; run by .ci/night"]
async fn nightly_mesh_messages_and_payments_stay_consistent_under_faults() -> Result<()> {
    let mut run = RunParams::from_env(1);
    let billing = FakeBtcPay::start(run.rng.random()).await?;
    let mut options = ClusterOptions { mqtt_enabled: true, ..ClusterOptions::three_nodes("mesh") };
    let plans = format!(
        "[{{name=\"free\",messages=0,answers=5,nodes=1}},\
         {{name=\"{PLAN}\",messages={MONTHLY_QUOTA},price=\"1.00\"}}]"
    );
    options.settings.push(("HELIOGRAPH_MESH__PLANS".into(), plans));
    options.settings.push(("HELIOGRAPH_CLUSTER__SHARDS".into(), "6".into()));
    billing.configure(&mut options);
    let mut cluster = LocalCluster::start(options).await?;
    let mut evicted = 0;
    for round in 0..run.rounds {
        let observed = run_round(&mut cluster, &billing, &mut run.rng, round).await;
        let checked = async {
            let round = observed?;
            round.recipient.check(&round.confirmed, &cluster, &mut evicted).await?;
            check_round(&round, &billing).await
        };
        if let Err(error) = checked.await {
            cluster.keep_logs();
            return Err(error);
        }
    }
    cluster.stop().await
}

/// Runs the users' payments and messages while injecting faults. Returns once the users are done
/// and all faults are healed.
async fn run_round(
    cluster: &mut LocalCluster,
    billing: &FakeBtcPay,
    rng: &mut SmallRng,
    round: u32,
) -> Result<Round> {
    let nodes = cluster.client_addresses();
    let mqtt: Option<Vec<SocketAddr>> = cluster.nodes().iter().map(|node| node.mqtt).collect();
    let mqtt = mqtt.context("every node should have an MQTT listener")?;
    let (mut sites, log) = (Vec::new(), Arc::default());
    for site in 0..SITES {
        let mut nodes = mqtt.clone();
        nodes.rotate_left(site % mqtt.len());
        sites.push(Site::start(nodes, rng.random(), Arc::clone(&log)).await?);
    }
    let recipient = Recipient::start(rng.random(), &nodes, mqtt).await?;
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
    let (users, confirmed, kills, disturbed, (), ()) = tokio::join!(
        workload,
        recipient.receive_texts(&stop, round == 0),
        kill_nodes(cluster, fork_rng(), &stop),
        // Spare the first site, whose radio must keep the relay's key to send `STOP`.
        disturb_radios(&sites[1..], fork_rng(), &stop),
        disconnect_gateways(&sites, fork_rng(), &stop),
        interrupt_billing(billing, fork_rng(), &stop),
    );
    let (users, kills, ()) = (users?, kills?, disturbed?);
    eprintln!("nodes were killed {kills} times in {:?}", started.elapsed());
    ensure!(kills > 0, "no node was killed");
    Ok(Round { sites, log, users, recipient, confirmed: confirmed? })
}

/// Simulates one user of the web app. The user buys a subscription plan, sends messages to radios,
/// and then pays for more months.
async fn run_user(
    user: Result<User>,
    (sites, billing, barrier): (&[Site], &FakeBtcPay, &Barrier),
    number: usize,
    mut rng: SmallRng,
) -> Result<(User, Vec<Order>, Vec<SentMessage>)> {
    let user = user?;
    let mut orders = vec![user.buy_plan(billing, number, rng.random_range(1..=3)).await?];
    let balance = user.wait_for_balance(&orders, Instant::now() + SETTLE_TIMEOUT).await?;
    invariants::check_months_granted(balance)?;
    let home_site = &sites[1 + number % (sites.len() - 1)];
    let mut sent = Vec::new();
    for message in 0..MESSAGES_TO_SHARED_RADIO {
        sent.push(user.send_message(&sites[0].radios[HANDHELD], message).await?);
    }
    if barrier.wait().await.is_leader() {
        sites[0].opt_out().await;
    }
    for message in MESSAGES_TO_SHARED_RADIO..MESSAGES_TO_SHARED_RADIO + MESSAGES_TO_OTHER_RADIOS {
        let radio = &home_site.radios[rng.random_range(GATEWAY..=HANDHELD)];
        sent.push(user.send_message(radio, message).await?);
    }
    if number == 0 {
        // `deliver_held_message` expects this to be the first user's last message.
        user.look_up_radio(&home_site.radios[HIKER]).await?;
        home_site.apply(HIKER, RadioAction::LeaveCoverage).await;
        sent.push(user.send_message(&home_site.radios[HIKER], sent.len()).await?);
    }
    orders.push(user.buy_plan(billing, number + USERS, rng.random_range(1..=3)).await?);
    Ok((user, orders, sent))
}

/// Kills and restarts random nodes one at a time until stopped, and returns the number of kills.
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

/// Repeatedly disconnects one or two random gateways until stopped.
async fn disconnect_gateways(sites: &[Site], mut rng: SmallRng, stop: &CancellationToken) {
    while sleep_unless_stopped(&mut rng, 500..2000, stop).await {
        let state = if rng.random_bool(0.5) { LinkState::Closed } else { LinkState::Blackholed };
        let offline = [(); 2].map(|()| rng.random_range(0..sites.len()));
        offline.iter().for_each(|site| sites[*site].set_link(state));
        sleep_unless_stopped(&mut rng, 500..4000, stop).await;
        offline.iter().for_each(|site| sites[*site].set_link(LinkState::Up));
    }
}

/// Takes the billing server down at random intervals until stopped.
async fn interrupt_billing(billing: &FakeBtcPay, mut rng: SmallRng, stop: &CancellationToken) {
    while sleep_unless_stopped(&mut rng, 500..3000, stop).await {
        billing.set_down(true);
        sleep_unless_stopped(&mut rng, 500..3000, stop).await;
        billing.set_down(false);
    }
}

/// Sleeps for a random number of milliseconds within `delay`. Returns `false` if stopped first.
async fn sleep_unless_stopped(
    rng: &mut SmallRng,
    delay: std::ops::Range<u64>,
    stop: &CancellationToken,
) -> bool {
    let delay = Duration::from_millis(rng.random_range(delay));
    stop.run_until_cancelled(sleep(delay)).await.is_some()
}

/// Checks that the message to the radio that is out of range is held, and that it is delivered when
/// the radio appears at another gateway.
async fn deliver_held_message(round: &Round, deadline: Instant) -> Result<()> {
    let (user, _, sent) = &round.users[0];
    let held = &sent[sent.len() - 1..];
    ensure!(held[0].rejection.is_none(), "the message to hold was rejected: {held:?}");
    user.wait_for_messages(held, deadline, |message| message.is_waiting_for_radio).await?;
    round.sites[1].roam(HIKER, &round.sites[2]).await?;
    user.wait_for_messages(held, deadline, |message| message.is_in_state("DELIVERED")).await?;
    Ok(())
}

/// Waits until all messages are settled, then checks all invariants.
async fn check_round(round: &Round, billing: &FakeBtcPay) -> Result<()> {
    let healed_at = Instant::now();
    let deadline = healed_at + SETTLE_TIMEOUT;
    let paid = billing.payments();
    let log = || round.log.lock().expect("no thread panics while holding the lock").clone();
    deliver_held_message(round, deadline).await?;
    let mut all_messages = Vec::new();
    for (user, orders, sent) in &round.users {
        user.wait_for_messages(sent, deadline, |message| log().is_settled(message)).await?;
        let (messages, account) = user.fetch_consistent_balance(sent, orders, deadline).await?;
        invariants::check_quota_balance(&messages, account)?;
        invariants::check_months_granted(account)?;
        for order in orders {
            let payments = paid.get(&order.id).map_or(&[][..], Vec::as_slice);
            invariants::check_paid_once(&order.id, payments, &format!("{}.00", order.months))?;
        }
        all_messages.extend(messages);
    }
    let log = log();
    invariants::check_final_state(&all_messages, &log)?;
    invariants::check_displayed_once(&all_messages, &log)?;
    invariants::check_radio_rate_limit(&all_messages)?;
    let (count, displayed_count, elapsed) =
        (all_messages.len(), log.displayed.len(), healed_at.elapsed());
    let reasons: Vec<_> =
        all_messages.iter().filter_map(|message| message.reason.as_deref()).collect();
    eprintln!(
        "{count} messages, {displayed_count} displayed, failed {reasons:?}; settled after \
         {elapsed:?}"
    );
    // Check that the test exercised both outcomes: a radio displayed at least one message, and at
    // least one message hit the rate limit.
    ensure!(
        displayed_count > 0 && reasons.contains(&"node_busy"),
        "expected at least one displayed text and one rate-limited message"
    );
    Ok(())
}
