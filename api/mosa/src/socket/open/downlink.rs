//! Messages on their way to the device: written, and acknowledged by its Pongs.

use std::{collections::VecDeque, time::Duration};

use heliograph_contracts::{
    AckItem, Acknowledgement,
    model::{DeviceId, Message, Priority},
};
use heliograph_websocket::{self as websocket, Outbox};

use super::Open;
use crate::{
    address::Address,
    metrics::{self},
    socket::packed::say,
    wire::write_message,
};

/// Pings after messages that may be under way; a Pong answers all before it.
const PINGS_MAX: usize = 16;

/// A Ping that covers the messages written before it.
pub(super) struct Cover {
    nonce: u64,
    /// How many of the unacknowledged messages it covers, counted from the connection's start.
    upto: u64,
}

/// What waits for a Pong.
#[derive(Default)]
pub(super) struct Unacknowledged {
    /// Each message, and whether a Pong is final for it.
    pub(super) items: VecDeque<(Priority, u64, bool)>,
    /// How many were acknowledged before `items`.
    before: u64,
    pub(super) pings: VecDeque<Cover>,
}

impl Open {
    pub(super) fn deliver(&mut self, message: &Message, address: &Address, out: &mut Outbox) {
        write(out, self.is_packed, message, &self.principal.device, address);
        let item = message.place();
        self.unwritten.push(item);
        if self.acknowledgement == Acknowledgement::Pong {
            let is_final = self.is_pong_final(message);
            self.unacknowledged.items.push_back((item.0, item.1, is_final));
        }
    }

    /// Returns whether a message was accepted after this connection's grace period had ended.
    ///
    /// The grace period runs on the monotonic clock. A wrong wall clock can therefore never make a
    /// Pong final for a message that is written during the grace period.
    fn is_pong_final(&self, message: &Message) -> bool {
        let grace = self.gateway.config.socket.pong_grace;
        let since_grace = self.authenticated_at.elapsed().checked_sub(grace);
        let age = Duration::from_millis(self.gateway.now_ms().saturating_sub(message.accepted_ms));
        since_grace.is_some_and(|since_grace| age <= since_grace)
    }

    /// Adds a Ping whose Pong acknowledges all messages before it.
    pub(super) fn cover(&mut self, out: &mut Outbox) {
        let waiting = &mut self.unacknowledged;
        let upto = waiting.before + waiting.items.len() as u64;
        let covered = waiting.pings.back().map_or(waiting.before, |ping| ping.upto);
        if upto == covered || waiting.pings.len() >= PINGS_MAX {
            return;
        }
        waiting.pings.push_back(Cover { nonce: out.ping(), upto });
    }

    /// The socket has taken everything.
    pub(in crate::socket) fn flushed(&mut self) {
        if let Some(village) = &mut self.village {
            metrics::delivered(village.flushed());
        }
        if self.unwritten.is_empty() {
            return;
        }
        let written = std::mem::take(&mut self.unwritten);
        metrics::delivered(written.len());
        self.session.written(&written);
    }

    /// A Pong to a Ping of ours came, which also answers those before it.
    pub(in crate::socket) fn pong(&mut self, nonce: u64) {
        let waiting = &mut self.unacknowledged;
        let is_answered = |ping: &&Cover| nonce.wrapping_sub(ping.nonce) <= u64::MAX / 2;
        let answered = waiting.pings.iter().take_while(is_answered).count();
        let Some(Cover { upto, .. }) = waiting.pings.drain(..answered).next_back() else { return };
        let count = usize::try_from(upto - waiting.before).expect("bounded by what is waiting");
        let (mut acknowledged, mut retained) = (Vec::new(), Vec::new());
        for (priority, seq, is_final) in waiting.items.drain(..count) {
            if is_final {
                acknowledged.push(AckItem::Seq(priority, seq));
            } else {
                retained.push((priority, seq));
            }
        }
        waiting.before = upto;
        if waiting.items.is_empty() {
            // An idle connection owns no queue.
            waiting.items = VecDeque::new();
            waiting.pings = VecDeque::new();
        }
        self.session.acknowledge(&acknowledged);
        self.session.retain(&retained);
    }
}

/// Adds a message as its recipient gets it.
pub(super) fn write(
    out: &mut Outbox,
    is_packed: bool,
    message: &Message,
    recipient: &DeviceId,
    address: &Address,
) {
    let mut frame = websocket::take_write_buffer();
    write_message(&mut frame, message, recipient, address);
    say(out, is_packed, &frame);
    websocket::return_write_buffer(frame);
}
