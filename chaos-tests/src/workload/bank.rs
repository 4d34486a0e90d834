//! Web users who write to radios that nobody has heard of. Each message is taken from what the account's plan has, and told
//! to the radio's entity, which mostly lives in another shard; that one refuses it, and the account is given it back. So
//! all accounts have in the end what they began with.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result};
use hyper::Method;
use rand::Rng as _;
use serde_json::{Value, json};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::web_user::{WebUser, terminal_error};
use crate::history::{Balance, NEMESIS_PROCESS, Operation, Phase, Recorder};

/// Gives all accounts a plan.
pub(crate) const PLANS_SETTING: (&str, &str) =
    ("HELIOGRAPH_MESH__PLANS", "[{name=\"chaos\",messages=1000,api=true}]");
/// Accounts that write at a time: they lie in some of the shards.
const CONCURRENT_ACCOUNTS: u32 = 6;
/// The most messages that one writes at once, each to another radio.
const MAX_UNITS: u32 = 8;
/// Between two times that one writes.
const SPEND_INTERVAL: Duration = Duration::from_secs(1);
/// So often an account writes before another one takes its place: each keeps 10,000 messages.
const ROUNDS_PER_ACCOUNT: u32 = 1_000;
/// How long everything may take to come back once all is well.
const REFUND_TIMEOUT: Duration = Duration::from_secs(60);

/// Some that write.
#[derive(Debug)]
pub struct BankWorkload {
    recorder: Recorder,
    stop: CancellationToken,
    tasks: JoinSet<Result<Vec<(u32, WebUser)>>>,
}

impl BankWorkload {
    /// Begins, at these nodes in turn.
    pub fn spawn(nodes: &[SocketAddr], recorder: &Recorder) -> Self {
        let (stop, mut tasks) = (CancellationToken::new(), JoinSet::new());
        for first in 0..CONCURRENT_ACCOUNTS {
            tasks.spawn(spend(first, nodes.to_vec(), recorder.clone(), stop.clone()));
        }
        Self { recorder: recorder.clone(), stop, tasks }
    }

    /// Ends. Where the cluster `is_whole` it takes down what all accounts have, each once it has everything back, or
    /// after a while.
    ///
    /// # Errors
    /// When no node tells.
    pub async fn finish(mut self, is_healthy: bool) -> Result<()> {
        if !is_healthy {
            return Ok(());
        }
        self.stop.cancel();
        let mut accounts = Vec::new();
        while let Some(result) = self.tasks.join_next().await {
            accounts.extend(result.context("whoever writes to radios failed")??);
        }
        let deadline = Instant::now() + REFUND_TIMEOUT;
        for (account, user) in accounts {
            let balance = loop {
                let balance = read_balance(account, &user).await?;
                if balance.is_settled() || Instant::now() >= deadline {
                    break balance;
                }
                sleep(SPEND_INTERVAL).await;
            };
            self.recorder.record(NEMESIS_PROCESS, Phase::Ok, Operation::Balance(balance));
        }
        Ok(())
    }
}

async fn spend(
    first: u32,
    nodes: Vec<SocketAddr>,
    recorder: Recorder,
    stop: CancellationToken,
) -> Result<Vec<(u32, WebUser)>> {
    let mut accounts = Vec::new();
    for account in (first..).step_by(CONCURRENT_ACCOUNTS as usize) {
        let user = WebUser::new(format!("spender {account}"), rand::random(), &nodes)?;
        for round in 0..ROUNDS_PER_ACCOUNT {
            if stop.run_until_cancelled(sleep(SPEND_INTERVAL)).await.is_none() {
                accounts.push((account, user));
                return Ok(accounts);
            }
            let units = rand::rng().random_range(1..=MAX_UNITS);
            let operation = Operation::Spend { account, units };
            recorder.record(NEMESIS_PROCESS, Phase::Invoke, operation.clone());
            let phase = match send_batch(&user, round, units).await {
                Ok(()) => Phase::Ok,
                Err(error) if error.downcast_ref().and_then(terminal_error).is_some() => {
                    Phase::Fail
                }
                Err(_) => Phase::Unknown,
            };
            recorder.record(NEMESIS_PROCESS, phase, operation);
        }
        accounts.push((account, user));
    }
    Ok(accounts)
}

/// Writes so many messages, all or none, until that is answered: their ids make it safe to repeat.
async fn send_batch(user: &WebUser, round: u32, units: u32) -> Result<()> {
    let message = |unit| {
        // 0 to 3 and the highest are not one node's.
        let radio = rand::rng().random_range(1 << 16..1_u32 << 31);
        json!({ "target_node_id": format!("!{radio:08x}"), "message_id": format!("{round}-{unit}"), "text": "?" })
    };
    let messages: Vec<Value> = (0..units).map(message).collect();
    let body = json!({ "messages": messages });
    user.call(round as usize, Method::POST, "messages/bulk", Some(&body)).await.map(drop)
}

/// What an account has.
async fn read_balance(account: u32, user: &WebUser) -> Result<Balance> {
    let subscription = user.get("billing/subscription").await?;
    let number =
        |value: &Value| value.as_u64().with_context(|| format!("no number in {subscription}"));
    let (initial, remaining) =
        (number(&subscription["plan"]["messages"])?, number(&subscription["messages_left"])?);
    // Each message changes once when it is taken, and once when it comes back.
    let (mut debited, mut changes) = (0, 0);
    loop {
        let page = user.get(&format!("messages/changes?after={changes}")).await?;
        let messages = page["messages"].as_array().context("a page has messages")?;
        if messages.is_empty() {
            return Ok(Balance {
                account,
                initial,
                remaining,
                debited,
                refunded: changes - debited,
            });
        }
        debited += messages.len() as u64;
        changes = page["after"].as_u64().context("a page has an end")?;
    }
}
