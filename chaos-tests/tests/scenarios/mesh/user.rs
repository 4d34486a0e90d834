//! A simulated web user who buys a plan and sends messages to radios through any available node.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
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
/// Interval between checks of all sent messages. It keeps a user below the request rate limit.
const MESSAGE_POLL_INTERVAL: Duration = Duration::from_secs(2);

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
    /// Ids of the packets that can carry the message.
    pub(crate) packet_ids: Vec<u32>,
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

    /// Waits until the relay knows the radio, and accepts its new key if it has announced one.
    pub(crate) async fn look_up_radio(&self, radio: &str) -> Result<()> {
        let new_key = self.web.get(&format!("nodes/{radio}")).await?["new_public_key"].take();
        if !new_key.is_null() {
            let body = json!({ "public_key": new_key });
            self.web.call(0, Method::PUT, &format!("nodes/{radio}/key"), Some(&body)).await?;
        }
        Ok(())
    }

    /// Sends a message to a radio, retrying with the same id until it is accepted or rejected.
    pub(crate) async fn send_message(&self, radio: &str, number: usize) -> Result<SentMessage> {
        let id = format!("{} {number}", self.web.name()).replace(' ', "-");
        self.look_up_radio(radio).await?;
        let encrypted =
            self.web.with_retry(number, async |user| user.encrypt(radio, &id, &id).await).await?;
        let response = self.web.with_retry(number, async |user| user.send(&encrypted).await).await;
        let rejection = match response {
            Ok(_) => None,
            Err(error) => Some(into_rejection(error)?.code),
        };
        let packet_ids = encrypted.packets.iter().map(|packet| packet.packet_id).collect();
        Ok(SentMessage { id, radio: radio.to_owned(), packet_ids, rejection })
    }

    /// Polls until `is_done` holds for each message in `sent` that the server has a record of.
    /// Returns the histories of those messages.
    pub(crate) async fn wait_for_messages(
        &self,
        sent: &[SentMessage],
        deadline: Instant,
        is_done: impl Fn(&MessageHistory) -> bool,
    ) -> Result<Vec<MessageHistory>> {
        loop {
            let histories = self.fetch_histories(sent).await?;
            let Some(pending) = histories.iter().find(|message| !is_done(message)) else {
                return Ok(histories);
            };
            ensure!(Instant::now() < deadline, "timed out waiting for {pending:?}");
            sleep(MESSAGE_POLL_INTERVAL).await;
        }
    }

    /// Fetches the recorded delivery states of each message in `sent`. Fails if the server has no
    /// record of an accepted message. A rejected message without a record is skipped.
    async fn fetch_histories(&self, sent: &[SentMessage]) -> Result<Vec<MessageHistory>> {
        let mut histories = Vec::new();
        for SentMessage { id, radio, packet_ids, rejection } in sent {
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
                packet_ids: packet_ids.clone(),
                is_waiting_for_radio: stored["is_waiting_for_radio"] == true,
                is_refunded: stored["is_refunded"] == true,
            });
        }
        Ok(histories)
    }

    /// Returns the histories of `sent`, and the account's balance at the same moment. A held message
    /// can still fail and be refunded, so this reads again until no history changes meanwhile.
    pub(crate) async fn fetch_consistent_balance(
        &self,
        sent: &[SentMessage],
        orders: &[Order],
        deadline: Instant,
    ) -> Result<(Vec<MessageHistory>, AccountBalance)> {
        loop {
            let before = self.fetch_histories(sent).await?;
            let balance = self.wait_for_balance(orders, deadline).await?;
            if before == self.fetch_histories(sent).await? || Instant::now() > deadline {
                return Ok((before, balance));
            }
        }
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
