//! Invariants that must hold after all faults are healed, as checks on the observed results.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};

/// Maximum number of messages that all web users together may send to one radio per hour.
const MAX_MESSAGES_PER_HOUR: usize = 10;
/// Length of an hour in milliseconds.
const HOUR_MS: u64 = 60 * 60 * 1000;
/// The delivery states in which a message to a radio may be at the end of the test.
const FINAL_STATES: [&str; 2] = ["DELIVERED", "FAILED"];

/// The delivery states that a message to a radio went through, as stored in the sender's account.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MessageHistory {
    /// Message id, which is also the message's text.
    pub(crate) id: String,
    /// Id of the recipient radio.
    pub(crate) radio: String,
    /// Each state that the message entered, with the time in milliseconds since the Unix epoch.
    pub(crate) states: Vec<(String, u64)>,
    /// Reason for the failure, if the message failed.
    pub(crate) reason: Option<String>,
    /// Ids of the packets that can carry the message.
    pub(crate) packet_ids: Vec<u32>,
    /// Whether the relay holds the message until the radio is heard.
    pub(crate) is_waiting_for_radio: bool,
    pub(crate) is_refunded: bool,
}

/// A text message that a simulated radio displayed to its user.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DisplayedText {
    /// Id of the radio that displayed the text.
    pub(crate) radio: String,
    /// The displayed text.
    pub(crate) text: String,
}

/// Everything that happened at the simulated radios.
#[derive(Clone, Debug, Default)]
pub(crate) struct RadioLog {
    pub(crate) displayed: Vec<DisplayedText>,
    /// Ids of the packets that their target could not decrypt.
    pub(crate) unreadable: Vec<u32>,
    /// A radio's id for each time that the radio restarted.
    pub(crate) restarts: Vec<String>,
}

impl RadioLog {
    fn was_displayed(&self, message: &MessageHistory) -> bool {
        self.displayed.iter().any(|text| (&text.text, &text.radio) == (&message.id, &message.radio))
    }

    fn was_unreadable(&self, message: &MessageHistory) -> bool {
        message.packet_ids.iter().any(|id| self.unreadable.contains(id))
    }

    /// Returns `true` if the relay can do nothing more for the message.
    ///
    /// If a radio's response to a packet is lost, the radio ignores every repetition of the packet.
    /// Such a message stays held for 24 hours, which is longer than the test runs.
    pub(crate) fn is_settled(&self, message: &MessageHistory) -> bool {
        let has_arrived = self.was_displayed(message) || self.was_unreadable(message);
        FINAL_STATES.iter().any(|state| message.is_in_state(state))
            || message.is_waiting_for_radio && has_arrived
    }
}

/// An account's message quota and subscription months.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AccountBalance {
    /// Total number of messages that the account's subscription plan allows in the current billing
    /// period.
    pub(crate) quota: u64,
    /// Number of messages that the account may still send in the current billing period.
    pub(crate) remaining: u64,
    /// Number of subscription months that the account was granted.
    pub(crate) granted_months: u64,
    /// Number of subscription months that the user paid for.
    pub(crate) paid_months: u64,
}

impl MessageHistory {
    fn entered_at(&self, state: &str) -> Option<u64> {
        self.states.iter().find(|(name, _)| name == state).map(|(_, at)| *at)
    }

    pub(crate) fn is_in_state(&self, state: &str) -> bool {
        self.states.last().is_some_and(|(last, _)| last == state)
    }
}

/// Checks that each message is settled, that it entered no state twice, and that it was refunded if
/// and only if it failed. No message may time out, because the relay holds messages for 24 hours.
pub(crate) fn check_final_state(messages: &[MessageHistory], log: &RadioLog) -> Result<()> {
    for message in messages {
        let states: Vec<_> = message.states.iter().map(|(state, _)| state.as_str()).collect();
        let distinct: BTreeSet<_> = states.iter().collect();
        ensure!(
            distinct.len() == states.len(),
            "a message entered the same state twice: {message:?}"
        );
        let tail = states.iter().position(|state| FINAL_STATES.contains(state));
        let tail = &states[tail.unwrap_or(states.len())..];
        ensure!(
            log.is_settled(message) && matches!(tail, [] | [_] | ["FAILED", "DELIVERED"]),
            "a message does not end in one final state: {message:?}"
        );
        ensure!(
            !message.is_in_state("FAILED") || message.reason.is_some(),
            "a message failed without a reason: {message:?}"
        );
        ensure!(
            !matches!(message.reason.as_deref(), Some("no_acknowledgement" | "no_gateway")),
            "a message timed out instead of being held: {message:?}"
        );
        ensure!(
            message.is_refunded == states.contains(&"FAILED"),
            "a message should be refunded if and only if it has failed: {message:?}"
        );
    }
    Ok(())
}

/// Checks that each text message was displayed at most once, and only on its recipient's radio. Each
/// restart allows one more copy, because the radio forgets which packets it has seen.
///
/// Also checks that every message in the state `DELIVERED` was displayed. The exception is a packet
/// that a gateway could not read as its target, because the firmware acknowledges its repetition.
pub(crate) fn check_displayed_once(messages: &[MessageHistory], log: &RadioLog) -> Result<()> {
    let mut counts = BTreeMap::<_, usize>::new();
    for text in &log.displayed {
        *counts.entry(text).or_default() += 1;
    }
    for (text, counts) in &counts {
        let restarts = log.restarts.iter().filter(|radio| **radio == text.radio).count();
        ensure!(*counts <= 1 + restarts, "a text was shown {counts} times: {text:?}");
        let is_match =
            |message: &MessageHistory| (&message.id, &message.radio) == (&text.text, &text.radio);
        ensure!(
            messages.iter().any(is_match),
            "a radio displayed a text that was not sent to it: {text:?}"
        );
    }
    for message in messages.iter().filter(|message| message.is_in_state("DELIVERED")) {
        ensure!(
            log.was_displayed(message) || log.was_unreadable(message),
            "a delivered message was never shown: {message:?}"
        );
    }
    Ok(())
}

/// Checks that the account was charged exactly once for each message that has never failed. The
/// remaining quota must equal the total quota minus those messages.
pub(crate) fn check_quota_balance(
    messages: &[MessageHistory],
    account: AccountBalance,
) -> Result<()> {
    let sent =
        messages.iter().filter(|message| message.entered_at("FAILED").is_none()).count() as u64;
    ensure!(
        account.remaining + sent == account.quota,
        "{sent} messages are chargeable, and {} of {} are left: {messages:?}",
        account.remaining,
        account.quota
    );
    Ok(())
}

/// Checks that the account was granted exactly the months that were paid for.
pub(crate) fn check_months_granted(account: AccountBalance) -> Result<()> {
    let AccountBalance { granted_months, paid_months, .. } = account;
    ensure!(
        granted_months == paid_months,
        "{paid_months} months were paid, and {granted_months} were granted"
    );
    Ok(())
}

/// Checks that an order was paid exactly once and at the correct price.
pub(crate) fn check_paid_once(order: &str, payments: &[String], price: &str) -> Result<()> {
    ensure!(payments == [price], "the order {order} costs {price}, and was paid with {payments:?}");
    Ok(())
}

/// Checks that no radio was sent more web messages per hour than the limit allows.
pub(crate) fn check_radio_rate_limit(messages: &[MessageHistory]) -> Result<()> {
    let mut queued_at = BTreeMap::<_, Vec<u64>>::new();
    for message in messages {
        // Count only the messages that the radio's rate limit allowed. These are the messages that
        // reached the `QUEUED` state.
        queued_at.entry(&message.radio).or_default().extend(message.entered_at("QUEUED"));
    }
    for (radio, mut queued_at) in queued_at {
        queued_at.sort_unstable();
        let exceeds_limit = |window: &[u64]| window[MAX_MESSAGES_PER_HOUR] - window[0] < HOUR_MS;
        let exceeds_limit = queued_at.windows(MAX_MESSAGES_PER_HOUR + 1).any(exceeds_limit);
        ensure!(
            !exceeds_limit,
            "{radio} got more than {MAX_MESSAGES_PER_HOUR} messages in an hour: {queued_at:?}"
        );
    }
    Ok(())
}

fn message(id: &str, states: &[&str]) -> MessageHistory {
    MessageHistory {
        id: id.to_owned(),
        radio: "!00000007".to_owned(),
        states: states.iter().zip(1..).map(|(state, at)| ((*state).to_owned(), at)).collect(),
        is_refunded: states.contains(&"FAILED"),
        ..MessageHistory::default()
    }
}

fn displayed(text: &str) -> DisplayedText {
    DisplayedText { radio: "!00000007".to_owned(), text: text.to_owned() }
}

#[test]
fn held_message_is_settled_only_after_it_reached_the_radio() {
    let held = MessageHistory { is_waiting_for_radio: true, ..message("m", &["TRANSMITTED"]) };
    let log = RadioLog { displayed: vec![displayed("m")], ..RadioLog::default() };
    assert!(log.is_settled(&held) && !RadioLog::default().is_settled(&held));
    assert!(!log.is_settled(&message("m", &["TRANSMITTED"])));
    let refunded = MessageHistory { is_refunded: true, ..held };
    assert!(check_final_state(&[refunded], &log).is_err());
}

#[test]
fn final_state_check_rejects_invalid_histories() {
    let is_valid = |states: &[&str], reason: Option<&str>| {
        let message = MessageHistory { reason: reason.map(str::to_owned), ..message("m", states) };
        check_final_state(&[message], &RadioLog::default()).is_ok()
    };
    let late = ["PENDING", "QUEUED", "TRANSMITTED", "FAILED", "DELIVERED"];
    assert!(is_valid(&late[..4], Some("not_readable")) && is_valid(&late, None));
    assert!(!is_valid(&late[..4], Some("no_acknowledgement")), "the message should be held");
    assert!(is_valid(&["PENDING", "QUEUED", "TRANSMITTED", "DELIVERED"], None));
    assert!(!is_valid(&late[..4], None), "a failed message should need a reason");
    assert!(
        !is_valid(&late[..3], None),
        "a message that is still in transit should fail the check"
    );
    for invalid in [
        &["PENDING", "DELIVERED", "FAILED"][..],
        &["PENDING", "FAILED", "TRANSMITTED", "DELIVERED"],
        &["PENDING", "QUEUED", "QUEUED", "DELIVERED"],
        &["PENDING", "FAILED", "DELIVERED", "DELIVERED"],
        &[],
    ] {
        assert!(!is_valid(invalid, Some("refused")), "{invalid:?}");
    }
}

#[test]
fn display_check_rejects_duplicate_missing_and_misrouted_texts() {
    let messages = [message("a", &["DELIVERED"]), message("b", &["FAILED"])];
    let is_valid = |displayed: &[DisplayedText], restarts: &[&str]| {
        let restarts = restarts.iter().map(|radio| (*radio).to_owned()).collect();
        let log = RadioLog { displayed: displayed.to_vec(), restarts, ..RadioLog::default() };
        check_displayed_once(&messages, &log).is_ok()
    };
    assert!(is_valid(&[displayed("a")], &[]) && is_valid(&[displayed("a"), displayed("b")], &[]));
    assert!(
        !is_valid(&[displayed("b")], &[]),
        "a delivered message that was never displayed should fail the check"
    );
    let twice = [displayed("a"), displayed("a")];
    assert!(is_valid(&twice, &["!00000007"]) && !is_valid(&twice, &["!00000008"]));
    assert!(!is_valid(&[displayed("a"), displayed("c")], &[]));
    let wrong_radio = DisplayedText { radio: "!00000008".to_owned(), text: "b".to_owned() };
    assert!(!is_valid(&[displayed("a"), wrong_radio], &[]));
}

#[test]
fn billing_checks_reject_mismatched_quota_months_and_payments() {
    let messages =
        [message("a", &["PENDING", "TRANSMITTED"]), message("b", &["PENDING", "FAILED"])];
    let account = AccountBalance { quota: 5, remaining: 4, granted_months: 3, paid_months: 3 };
    assert!(
        check_quota_balance(&messages, account).is_ok() && check_months_granted(account).is_ok()
    );
    for remaining in [3, 5] {
        assert!(check_quota_balance(&messages, AccountBalance { remaining, ..account }).is_err());
    }
    for granted_months in [2, 6] {
        assert!(check_months_granted(AccountBalance { granted_months, ..account }).is_err());
    }
    let paid = |payments: &[&str]| {
        let payments: Vec<_> = payments.iter().map(|paid| (*paid).to_owned()).collect();
        check_paid_once("1", &payments, "2.00").is_ok()
    };
    assert!(paid(&["2.00"]) && !paid(&["2.00", "2.00"]) && !paid(&["1.00"]) && !paid(&[]));
}

#[test]
fn rate_limit_check_allows_ten_messages_per_hour() {
    let queued_at = |queued_at: u64| MessageHistory {
        states: vec![("QUEUED".into(), queued_at)],
        ..message("m", &[])
    };
    let mut messages: Vec<_> = (0..10).map(queued_at).collect();
    messages.push(message("refused", &["PENDING", "FAILED"]));
    assert!(check_radio_rate_limit(&messages).is_ok());
    messages.push(queued_at(HOUR_MS));
    assert!(check_radio_rate_limit(&messages).is_ok());
    messages.push(queued_at(HOUR_MS - 1));
    assert!(check_radio_rate_limit(&messages).is_err());
}
