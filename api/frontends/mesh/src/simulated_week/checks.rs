//! Compares what the users saw with what happened at the radios.

use std::{collections::BTreeMap, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mesh_wire::api::{MessageState, MessageStatus, RadioMessage};
use serde_json::Value;

use super::{
    radios::{Radio, ShownText},
    relay::QUOTA,
    user::{SentMessage, User},
};

/// Time for which the relay holds a message.
pub(super) const HOLD_TIME: Duration = Duration::from_hours(24);
/// A message must arrive if its radio is reachable without a fault for this long. A gateway that
/// has forgotten the radio may have to wait 3 hours for the radio's next announcement.
const REACHABLE_LONG_ENOUGH: Duration = Duration::from_hours(4);
/// A fault within this time of a transmission can destroy the packet or its acknowledgment.
const EXCHANGE_DURATION: Duration = Duration::from_secs(60);

/// The ways in which a message can end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MeshOutcome {
    DeliveredAtOnce,
    DeliveredAfterHours,
    DeliveredThroughOtherGateway,
    DeliveredWithNewKey,
    ExpiredAndRefunded,
    RefundedAfterKeyChange,
    /// The radio showed the message, but a fault destroyed every acknowledgment.
    ShownAndRefunded,
    ReceivedFromRadio,
    NotReceivedFromRadio,
}

/// The outcomes of a run, and the broken promises.
#[derive(Default)]
pub(super) struct Report {
    pub(super) outcomes: BTreeMap<MeshOutcome, usize>,
    pub(super) violations: Vec<String>,
}

impl Report {
    fn count(&mut self, outcome: MeshOutcome) {
        *self.outcomes.entry(outcome).or_default() += 1;
    }

    /// Checks all messages from and to `user`, whose plan is described by `subscription`.
    pub(super) fn check_user(&mut self, user: &User, subscription: &Value, radios: &[Radio]) {
        let mut charged = 0;
        for message in &user.sent {
            let radio = radios.iter().find(|radio| radio.number == message.to).unwrap();
            let status = &user.statuses[&message.id];
            let shown: Vec<_> = radio.shown.iter().filter(|text| text.text == message.id).collect();
            if let Err(problem) = check_sent(message, status, &shown, radio) {
                let (id, at, reason, faults) =
                    (&message.id, message.at, status.reason, &radio.faults);
                let is_near = |start| start + HOLD_TIME > at && start < at + HOLD_TIME;
                let faults: Vec<_> = faults.iter().filter(|fault| is_near(fault.start)).collect();
                self.violations.push(format!(
                    "{id} to {}, sent at {at:.0?}, {problem}: {:?} {reason:?}, shown {shown:.0?}, \
                     faults {faults:.0?}",
                    radio.number, status.state
                ));
            }
            // A failed message is refunded, and stays free if it is acknowledged later.
            charged += usize::from(failed_at(status).is_none());
            self.count_outcomes(message, status, shown.first().copied(), radio);
        }
        for (field, used) in [("messages_left", charged), ("answers_left", user.inbox.len())] {
            let (left, expected) = (&subscription[field], QUOTA as usize - used);
            if *left != expected {
                self.violations.push(format!("{field} is {left} instead of {expected}"));
            }
        }
        radios.iter().for_each(|radio| self.check_received(user, radio));
    }

    fn count_outcomes(
        &mut self,
        message: &SentMessage,
        status: &MessageStatus,
        shown: Option<&ShownText>,
        radio: &Radio,
    ) {
        let has_waited = |at_ms: u64| Duration::from_millis(at_ms - status.at) >= HOLD_TIME;
        let has_old_key = key_replaced_at(message, radio) < message.at + HOLD_TIME;
        let Some(shown) = shown else {
            if failed_at(status).is_some_and(has_waited) {
                self.count(MeshOutcome::ExpiredAndRefunded);
            }
            if has_old_key {
                self.count(MeshOutcome::RefundedAfterKeyChange);
            }
            return;
        };
        if status.state != MessageState::Delivered {
            return self.count(MeshOutcome::ShownAndRefunded);
        }
        let delay = shown.at - message.at;
        for (outcome, applies) in [
            (MeshOutcome::DeliveredAtOnce, delay < EXCHANGE_DURATION),
            (MeshOutcome::DeliveredAfterHours, delay > Duration::from_hours(2)),
            (MeshOutcome::DeliveredThroughOtherGateway, shown.was_roaming),
            (MeshOutcome::DeliveredWithNewKey, message.key != radio.keys[0].1),
        ] {
            if applies {
                self.count(outcome);
            }
        }
    }

    /// Checks the texts that `radio` has sent to `user`.
    fn check_received(&mut self, user: &User, radio: &Radio) {
        let inbox = user.inbox.iter().filter(|message| message.status.node_id == radio.number);
        let inbox: Vec<_> = inbox.map(|message| decrypt(message, user, radio)).collect();
        let mut matched = 0;
        for sent in radio.sent.iter().filter(|sent| sent.to == user.number) {
            let copies = inbox.iter().filter(|text| text.as_ref() == Some(&sent.text)).count();
            let is_valid = match (copies, sent.is_acknowledged) {
                (1, Some(true)) => true,
                (0 | 1, Some(false)) => was_interrupted(radio, sent.at),
                _ => false,
            };
            if !is_valid {
                self.violations.push(format!("the inbox has {copies} copies of {sent:.0?}"));
            }
            matched += copies;
            self.count(
                [MeshOutcome::NotReceivedFromRadio, MeshOutcome::ReceivedFromRadio][copies.min(1)],
            );
        }
        if matched != inbox.len() {
            self.violations.push(format!("the inbox has texts that were not sent: {inbox:?}"));
        }
    }
}

/// Checks that a user's message was shown once and delivered, or that it failed for a good reason.
fn check_sent(
    message: &SentMessage,
    status: &MessageStatus,
    shown: &[&ShownText],
    radio: &Radio,
) -> Result<(), &'static str> {
    // A radio that restarts before its acknowledgment has arrived forgets that it has seen the
    // packet. No relay can then avoid a second copy.
    let is_unavoidable = |pair: &[&ShownText]| {
        let has_restarted = radio.restarts.iter().any(|at| (pair[0].at..=pair[1].at).contains(at));
        has_restarted && was_interrupted(radio, pair[0].at)
    };
    if !shown.windows(2).all(is_unavoidable) {
        return Err("was shown twice");
    }
    // A radio reports only once that it cannot read a packet. If a fault destroys that report, the
    // relay repeats the packet id, and the radio treats it as a duplicate.
    let is_error_lost = radio.unreadable.iter().any(|(packet_id, at)| {
        message.packet_ids.contains(packet_id) && was_interrupted(radio, *at)
    });
    match (status.state, shown.last()) {
        (MessageState::Failed, None) if is_error_lost => Ok(()),
        (MessageState::Delivered, Some(_)) => Ok(()),
        (MessageState::Delivered, None) => Err("is delivered but was never shown"),
        (MessageState::Failed, Some(shown)) if was_interrupted(radio, shown.at) => Ok(()),
        (MessageState::Failed, Some(_)) => Err("failed although it was shown and acknowledged"),
        (MessageState::Failed, None) if was_reachable(message, radio) => {
            Err("failed although its radio was reachable")
        }
        (MessageState::Failed, None) => Ok(()),
        _ => Err("has no final state"),
    }
}

/// Returns the time at which the message failed, in Unix milliseconds.
fn failed_at(status: &MessageStatus) -> Option<u64> {
    let mut states = status.states.iter();
    states.find(|change| change.state == MessageState::Failed).map(|change| change.at)
}

/// Returns the time from which the radio could no longer decrypt the message.
fn key_replaced_at(message: &SentMessage, radio: &Radio) -> Duration {
    let mut later_keys = radio.keys.iter().skip_while(|(_, key)| *key != message.key).skip(1);
    later_keys.next().map_or(Duration::MAX, |(at, _)| *at)
}

/// Returns `true` if a fault affected the radio during an exchange of packets at time `at`.
fn was_interrupted(radio: &Radio, at: Duration) -> bool {
    let mut faults = radio.faults.iter();
    faults.any(|fault| fault.start < at + EXCHANGE_DURATION && at < fault.end + EXCHANGE_DURATION)
}

/// Returns `true` if the radio was reachable for long enough while the relay held the message.
fn was_reachable(message: &SentMessage, radio: &Radio) -> bool {
    let end = key_replaced_at(message, radio).min(message.at + HOLD_TIME);
    let mut quiet_since = message.at;
    for fault in radio.faults.iter().filter(|fault| fault.start < end) {
        if fault.start >= quiet_since + REACHABLE_LONG_ENOUGH {
            return true;
        }
        quiet_since = quiet_since.max(fault.end);
    }
    end >= quiet_since + REACHABLE_LONG_ENOUGH
}

/// Decrypts a message from `radio` with any key that the radio has had.
fn decrypt(message: &RadioMessage, user: &User, radio: &Radio) -> Option<String> {
    let packet = message.encrypted.as_ref()?;
    let payload = STANDARD.decode(&packet.payload).ok()?;
    radio.keys.iter().find_map(|(_, key)| {
        let data = user.key.shared_key(key).ok()?.decrypt(&payload, radio.number, packet.packet_id);
        Some(data.ok()?.as_text()?.to_owned())
    })
}
