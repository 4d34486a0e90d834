//! A web user: buys a plan and writes to radios, at any node that answers.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use heliograph_chaos_tests::{
    clock::unix_seconds,
    workload::{WebUser, terminal_error},
};
use heliograph_client::{ApiError, MeshUser};
use hyper::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{
    fake_btcpay::FakeBtcPay,
    invariants::{AccountBalance, MessageHistory},
};

/// The plan that people buy.
pub(crate) const PLAN: &str = "wanderer";
/// Messages that it has in a month.
pub(crate) const MONTHLY_QUOTA: u64 = 20;
/// A month, in seconds.
const MONTH_SECONDS: u64 = 30 * 24 * 60 * 60;
/// Between two looks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long one look at what changes waits for something.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// See the module.
pub(crate) struct User {
    web: WebUser,
    nodes: Vec<SocketAddr>,
}

/// What somebody wrote.
#[derive(Clone, Debug)]
pub(crate) struct SentMessage {
    /// Its id, which is what it says as well.
    pub(crate) id: String,
    /// For which radio.
    pub(crate) radio: String,
    /// The code that it was refused with.
    pub(crate) rejection: Option<String>,
}

/// What somebody ordered.
#[derive(Clone, Debug)]
pub(crate) struct Order {
    /// Its id.
    pub(crate) id: String,
    /// What it is for.
    pub(crate) months: u64,
}

/// What a call was refused with; its other errors are those of the run.
fn into_rejection(error: anyhow::Error) -> Result<ApiError> {
    let found = error.downcast_ref().and_then(terminal_error).cloned();
    found.ok_or(error)
}

impl User {
    /// Somebody who has a secret and was nowhere yet.
    pub(crate) fn new(name: String, secret: [u8; 16], nodes: &[SocketAddr]) -> Result<Self> {
        Ok(Self { web: WebUser::new(name, secret, nodes)?, nodes: nodes.to_vec() })
    }

    /// Orders a plan, in two windows at once, pays for it, and waits until it is there.
    pub(crate) async fn buy_plan(
        &self,
        billing: &FakeBtcPay,
        number: usize,
        months: u64,
    ) -> Result<Order> {
        let idempotency_key = format!("{} {number}", self.web.name());
        let request = json!({ "plan": PLAN, "months": months });
        let order = async |user: &MeshUser| {
            user.call(Method::POST, "billing/invoices", Some(&request), Some(&idempotency_key))
                .await
        };
        let (first, second) = tokio::join!(
            self.web.with_retry(number, order),
            self.web.with_retry(number + 1, order)
        );
        let (first, second) = (first?, second?);
        ensure!(first == second, "somebody would pay an order twice: {first} {second}");
        let text = |name: &str| first[name].as_str().context("an order is not as agreed");
        let order = Order { id: text("order_id")?.to_owned(), months };
        billing.pay(text("checkout")?, &self.nodes).await?;
        Ok(order)
    }

    /// Writes to a radio, with the same id until that is answered.
    pub(crate) async fn send_message(&self, radio: &str, number: usize) -> Result<SentMessage> {
        let id = format!("{} {number}", self.web.name()).replace(' ', "-");
        let encrypted =
            self.web.with_retry(number, async |user| user.encrypt(radio, &id, &id).await).await?;
        let response = self.web.with_retry(number, async |user| user.send(&encrypted).await).await;
        let rejection = match response {
            Ok(_) => None,
            Err(error) => Some(into_rejection(error)?.code),
        };
        Ok(SentMessage { id, radio: radio.to_owned(), rejection })
    }

    /// Waits until everything that was accepted has come to an end.
    pub(crate) async fn wait_for_final_states(
        &self,
        sent: &[SentMessage],
        deadline: Instant,
    ) -> Result<()> {
        let accepted = sent.iter().filter(|sent| sent.rejection.is_none());
        let mut pending: Vec<_> = accepted.map(|sent| sent.id.as_str()).collect();
        let mut cursor = 0;
        while !pending.is_empty() {
            let changes = self
                .web
                .with_retry(0, async |user| user.changes(cursor, LONG_POLL_TIMEOUT).await)
                .await?;
            for message in changes.0 {
                if ["DELIVERED", "FAILED"].contains(&message.state.as_str()) {
                    pending.retain(|id| *id != message.id);
                }
            }
            cursor = changes.1;
            if Instant::now() > deadline {
                let first = self.web.get(&format!("messages/{}", pending[0])).await?;
                bail!("messages are still on their way: {pending:?}, of which {first}");
            }
        }
        Ok(())
    }

    /// What became of what was written. What was refused may be kept or not; what was accepted is.
    pub(crate) async fn fetch_histories(
        &self,
        sent: &[SentMessage],
    ) -> Result<Vec<MessageHistory>> {
        let mut histories = Vec::new();
        for SentMessage { id, radio, rejection } in sent {
            let stored = match self.web.get(&format!("messages/{id}")).await {
                Ok(stored) => stored,
                Err(error) => {
                    let missing = into_rejection(error)?;
                    ensure!(rejection.is_some(), "an accepted message is gone: {id}: {missing}");
                    continue;
                }
            };
            let states = stored["states"].as_array().context("a message has states")?.iter();
            let state =
                |state: &Value| Some((state["state"].as_str()?.to_owned(), state["at"].as_u64()?));
            histories.push(MessageHistory {
                id: id.clone(),
                radio: radio.clone(),
                states: states.map(state).collect::<Option<_>>().context("states have times")?,
                reason: stored["reason"].as_str().map(str::to_owned),
            });
        }
        Ok(histories)
    }

    /// What its plan has, beside what it paid for, as soon as all of that is there. Whoever has it not until then has less.
    pub(crate) async fn wait_for_balance(
        &self,
        orders: &[Order],
        deadline: Instant,
    ) -> Result<AccountBalance> {
        let paid_months = orders.iter().map(|order| order.months).sum();
        loop {
            let subscription = self.web.get("billing/subscription").await?;
            let number = |name: &str| {
                subscription[name].as_u64().with_context(|| format!("{name}: {subscription}"))
            };
            // All of them began within minutes.
            let months = |name| -> Result<u64> {
                Ok(number(name)?.saturating_sub(unix_seconds()).div_ceil(MONTH_SECONDS))
            };
            let granted_months =
                if subscription["plan"]["name"] == PLAN { months("until")? } else { 0 };
            if granted_months >= paid_months || Instant::now() > deadline {
                // Who has paid again has another month's at once.
                let (quota, remaining) =
                    (MONTHLY_QUOTA * months("month_ends")?, number("messages_left")?);
                return Ok(AccountBalance { quota, remaining, granted_months, paid_months });
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
