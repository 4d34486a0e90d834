//! Message delivery to a device, with implicit acknowledgement through WebSocket Pings and Pongs.

use std::{collections::VecDeque, time::Duration};

use heliograph_cluster_api::{
    AckItem, AckPolicy,
    model::{DeviceId, Message, Priority},
};
use heliograph_websocket::{self as websocket, SendBuffer};

use super::DeviceConnection;
use crate::{
    metrics, public_urls::PublicUrls, socket::msgpack::send_frame, wire::message::write_message,
};

/// Maximum number of outstanding acknowledgement Pings. One Pong also confirms all earlier Pings.
const MAX_PENDING_PINGS: usize = 16;

/// A WebSocket Ping whose Pong confirms the messages written before it.
pub(super) struct AckPing {
    nonce: u64,
    /// Number of messages that the Ping confirms, counted from the start of the connection.
    covered_count: u64,
}

/// Messages and Pings that are waiting for a Pong.
#[derive(Default)]
pub(super) struct Unacknowledged {
    /// Each message's priority and sequence number, and whether a Pong acknowledges it (`true`) or
    /// only marks it as retained.
    pub(super) items: VecDeque<(Priority, u64, bool)>,
    /// Number of messages already confirmed and removed from `items`.
    acked_count: u64,
    pub(super) pings: VecDeque<AckPing>,
}

impl DeviceConnection {
    pub(super) fn deliver(&mut self, message: &Message, urls: &PublicUrls, out: &mut SendBuffer) {
        write_message_frame(out, self.is_msgpack, message, &self.principal.device, urls);
        let position = message.position();
        self.unwritten.push(position);
        if self.ack_mode == AckPolicy::Pong {
            let is_final = self.is_pong_final(message);
            self.unacknowledged.items.push_back((position.0, position.1, is_final));
        }
    }

    /// Returns `true` if a Pong may acknowledge the message, because it was accepted after this
    /// connection's grace period.
    ///
    /// The grace period uses the monotonic clock. A wrong wall clock therefore cannot affect
    /// messages that are written during the grace period.
    fn is_pong_final(&self, message: &Message) -> bool {
        let grace = self.service.config.pong_grace;
        let since_grace = self.authenticated_at.elapsed().checked_sub(grace);
        let age = Duration::from_millis(
            self.service.env.clock.wall_ms().saturating_sub(message.accepted_ms),
        );
        since_grace.is_some_and(|since_grace| age <= since_grace)
    }

    /// Adds a Ping whose Pong acknowledges all messages before it.
    pub(super) fn send_ack_ping(&mut self, out: &mut SendBuffer) {
        let unacked = &mut self.unacknowledged;
        let covered_count = unacked.acked_count + unacked.items.len() as u64;
        let covered = unacked.pings.back().map_or(unacked.acked_count, |ping| ping.covered_count);
        if covered_count == covered || unacked.pings.len() >= MAX_PENDING_PINGS {
            return;
        }
        unacked.pings.push_back(AckPing { nonce: out.push_ping(), covered_count });
    }

    /// Marks all buffered messages as delivered after the send buffer has been flushed to the
    /// socket.
    pub(crate) fn on_flushed(&mut self) {
        if let Some(attached_devices) = &mut self.attached_devices {
            metrics::record_delivered(attached_devices.on_flushed());
        }
        if self.unwritten.is_empty() {
            return;
        }
        let written = std::mem::take(&mut self.unwritten);
        metrics::record_delivered(written.len());
        self.session.mark_delivered(&written);
    }

    /// Handles a Pong, which confirms the messages covered by its Ping and by all earlier Pings.
    pub(crate) fn on_pong(&mut self, nonce: u64) {
        let unacked = &mut self.unacknowledged;
        let is_confirmed = |ping: &&AckPing| nonce.wrapping_sub(ping.nonce) <= u64::MAX / 2;
        let confirmed = unacked.pings.iter().take_while(is_confirmed).count();
        let Some(AckPing { covered_count, .. }) = unacked.pings.drain(..confirmed).next_back()
        else {
            return;
        };
        let count = usize::try_from(covered_count - unacked.acked_count)
            .expect("the count is at most the length of `items`");
        let (mut acknowledged, mut retained) = (Vec::new(), Vec::new());
        for (priority, seq, is_final) in unacked.items.drain(..count) {
            if is_final {
                acknowledged.push(AckItem::Seq(priority, seq));
            } else {
                retained.push((priority, seq));
            }
        }
        unacked.acked_count = covered_count;
        if unacked.items.is_empty() {
            // Free the buffers to keep idle connections small.
            unacked.items = VecDeque::new();
            unacked.pings = VecDeque::new();
        }
        self.session.acknowledge(&acknowledged);
        self.session.retain(&retained);
    }
}

/// Serializes a message for its recipient and appends the frame to the send buffer.
pub(super) fn write_message_frame(
    out: &mut SendBuffer,
    is_msgpack: bool,
    message: &Message,
    recipient: &DeviceId,
    urls: &PublicUrls,
) {
    let mut frame = websocket::take_write_buffer();
    write_message(&mut frame, message, recipient, urls);
    send_frame(out, is_msgpack, &frame);
    websocket::return_write_buffer(frame);
}
