//! A simulated web user who buys a plan and sends messages to radios through any available node.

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

/// Name of the plan that the users buy.
pub(crate) const PLAN: &str = "wanderer";
/// Number of messages that the plan allows per month.
pub(crate) const MONTHLY_QUOTA: u64 = 20;
/// Length of a subscription month in seconds.
const MONTH_SECONDS: u64 = 30 * 24 * 60 * 60;
/// Interval between requests that check whether the user's paid subscription is active.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time that one long poll waits for message changes.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// A web user and the nodes that the user can connect to.
pub(crate) struct User {
    web: WebUser,
    nodes: Vec<SocketAddr>,
}

/// A message that a user sent or tried to send.
#[derive(Clone, Debug)]
pub(crate) struct SentMessage {
    /// Message id, which is also the message's text.
    pub(crate) id: String,
    /// Id of the recipient radio.
    pub(crate) radio: String,
    /// Error code, if the message was rejected.
    pub(crate) rejection: Option<String>,
}

/// A web user's order of a paid subscription plan for a number of months.
#[derive(Clone, Debug)]
pub(crate) struct Order {
    /// Order id assigned by the server.
    pub(crate) id: String,
    /// Number of months ordered.
    pub(crate) months: u64,
}

/// Extracts the API error from `error` if the server rejected the request. Returns any other error
/// as `Err`, which fails the test.
fn into_rejection(error: anyhow::Error) -> Result<ApiError> {
    let found = error.downcast_ref().and_then(terminal_error).cloned();
    found.ok_or(error)
}

impl User {
    /// Creates a user from a secret, without contacting any node.
    pub(crate) fn new(name: String, secret: [u8; 16], nodes: &[SocketAddr]) -> Result<Self> {
        Ok(Self { web: WebUser::new(name, secret, nodes)?, nodes: nodes.to_vec() })
    }

    /// Orders a plan through two nodes at once with the same idempotency key, and pays the invoice.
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
        ensure!(
            first == second,
            "the same idempotency key created two different orders: {first} {second}"
        );
        let text =
            |name: &str| first[name].as_str().context("the order response is missing a field");
        let order = Order { id: text("order_id")?.to_owned(), months };
        billing.pay(text("checkout")?, &self.nodes).await?;
        Ok(order)
    }

    /// Sends a message to a radio, retrying with the same id until it is accepted or rejected.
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

    /// Waits until each message in `sent` that the server accepted has the state `DELIVERED` or
    /// `FAILED`.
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
                bail!(
                    "timed out with messages still in transit: {pending:?}; the first is {first}"
                );
            }
        }
        Ok(())
    }

    /// Fetches the recorded delivery states of each message in `sent`. Fails if the server has no
    /// record of an accepted message. A rejected message without a record is skipped.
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
                    ensure!(rejection.is_some(), "accepted message {id} is missing: {missing}");
                    continue;
                }
            };
            let states =
                stored["states"].as_array().context("the message has no `states` array")?.iter();
            let state =
                |state: &Value| Some((state["state"].as_str()?.to_owned(), state["at"].as_u64()?));
            histories.push(MessageHistory {
                id: id.clone(),
                radio: radio.clone(),
                states: states
                    .map(state)
                    .collect::<Option<_>>()
                    .context("a message state has no name or time")?,
                reason: stored["reason"].as_str().map(str::to_owned),
            });
        }
        Ok(histories)
    }

    /// Polls until the account has been credited with all subscription months in `orders`, and
    /// returns the account's balance. If `deadline` passes first, returns the balance at that time.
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
            // Convert the subscription's remaining time to months, rounding up. This gives the
            // exact number of months, because every subscription started only minutes ago.
            let months = |name| -> Result<u64> {
                Ok(number(name)?.saturating_sub(unix_seconds()).div_ceil(MONTH_SECONDS))
            };
            let granted_months =
                if subscription["plan"]["name"] == PLAN { months("until")? } else { 0 };
            if granted_months >= paid_months || Instant::now() > deadline {
                // Each further payment immediately adds another month's messages to the account's
                // quota.
                let (quota, remaining) =
                    (MONTHLY_QUOTA * months("month_ends")?, number("messages_left")?);
                return Ok(AccountBalance { quota, remaining, granted_months, paid_months });
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
