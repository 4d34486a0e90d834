//! Counts the frames of one connection. The limits follow from quinn-proto's `assembler.rs`.

use std::collections::BTreeMap;

use bytes::BytesMut;
use quinn_proto::{VarInt, coding::Codec as _};

use crate::Reserve;

/// Maximum size of a packet. Our endpoints advertise less, but quinn accepts 64 KiB.
const MAX_PACKET_BYTES: usize = 8 << 10;
/// Maximum total size of a connection's handshake packets, which allows for many retransmissions.
const MAX_HANDSHAKE_BYTES: usize = 64 << 10;
/// Maximum CRYPTO and connection id frames in a connection's lifetime. Clients send a few dozen.
const MAX_CONTROL_FRAMES: usize = 256;
/// Maximum product of a packet's size and its number of counted frames. quinn sorts a stream's
/// buffers whenever that product adds up to 32 KiB. A full packet may have about 45 such frames.
const MAX_PACKET_COST: usize = 64 << 10;
/// Maximum age of an acknowledged packet, in packets. quinn may forget a packet after 1,000 more,
/// and its acknowledgment then frees nothing.
const MAX_ACK_LAG: u64 = 512;
/// The memory that quinn needs for an unacknowledged packet or a buffered frame, without its data.
const FRAME_BYTES: usize = 192;
/// Later frames of a stream need no [`FRAME_BYTES`] if they have this much new data, because a
/// receive window holds few of them.
const LARGE_FRAME_BYTES: usize = 512;
/// The memory that a wasted byte can occupy. quinn attributes a whole packet to each of its frames.
/// After 32 KiB of such waste, it may copy a receive window of 64 KiB and keep both copies.
const BYTES_PER_WASTED_BYTE: usize = 3;
/// Maximum memory that a connection may reserve, which is enough for about 60,000 small requests.
/// It also limits quinn's sorting to about 20 ms for each connection.
const MAX_RESERVED_BYTES: usize = 16 << 20;

/// The totals of a connection. quinn does not reveal when it frees a frame, so they only grow.
#[derive(Default)]
pub(crate) struct Budget {
    reserve: Option<Reserve>,
    handshake_bytes: usize,
    control_frames: usize,
    reserved_bytes: usize,
    /// The highest offset that each stream has reached.
    ends: BTreeMap<u64, u64>,
    /// The number of the last packet that the server has sent.
    pub(crate) sent: u64,
    /// The highest number of a received packet. quinn may ignore lower ones as duplicates.
    received: u64,
    /// The highest packet number that the client has acknowledged.
    acknowledged: u64,
    /// The most packets that were ever unacknowledged at once.
    in_flight: u64,
}

impl Budget {
    pub(crate) fn new(reserve: Option<Reserve>) -> Self {
        Self { reserve, ..Self::default() }
    }

    /// Counts a decrypted packet, and returns `false` if it is malformed or exceeds a limit.
    pub(crate) fn admit(&mut self, number: u64, header: &[u8], payload: &mut BytesMut) -> bool {
        // Only the packets of the handshake have a long header.
        let is_handshake = header.first().is_some_and(|flags| flags & 0x80 != 0);
        if is_handshake {
            self.handshake_bytes = self.handshake_bytes.saturating_add(payload.len());
        } else if self.reserve.is_none() {
            return true;
        }
        if payload.len() > MAX_PACKET_BYTES || self.handshake_bytes > MAX_HANDSHAKE_BYTES {
            return false;
        }
        let (mut rest, mut control, mut stream, mut bytes) = (&payload[..], 0, 0, 0);
        while !rest.is_empty() {
            let Some((kind, (id, offset), length)) = skip_frame(&mut rest) else { return false };
            match kind {
                0x02 | 0x03
                    if !is_handshake && number > self.received && id + MAX_ACK_LAG >= self.sent =>
                {
                    self.acknowledged = self.acknowledged.max(id.min(self.sent));
                }
                // A client has no TLS message to send after the handshake.
                0x06 if !is_handshake => return false,
                0x06 | 0x18 | 0x19 => control += 1,
                0x08..=0x0f => {
                    let end = self.ends.entry(id).or_default();
                    let new = if offset >= *end { length } else { 0 };
                    bytes += BYTES_PER_WASTED_BYTE * (payload.len() - new);
                    bytes += if new < LARGE_FRAME_BYTES || *end == 0 { FRAME_BYTES } else { 0 };
                    *end = (offset + length as u64).max(*end);
                    stream += 1;
                }
                _ => {}
            }
        }
        if !is_handshake {
            self.received = self.received.max(number);
            let growth = self.sent.saturating_sub(self.acknowledged + self.in_flight);
            self.in_flight += growth;
            bytes += growth as usize * FRAME_BYTES;
        }
        self.control_frames += control;
        self.reserved_bytes = self.reserved_bytes.saturating_add(bytes);
        // Without a copy, one buffered frame would keep a whole batch of datagrams in memory.
        *payload = BytesMut::from(&payload[..]);
        self.control_frames <= MAX_CONTROL_FRAMES
            && self.reserved_bytes <= MAX_RESERVED_BYTES
            && (control + stream) * payload.len() <= MAX_PACKET_COST
            && (bytes == 0 || self.reserve.as_ref().is_some_and(|reserve| reserve(bytes)))
    }
}

/// Skips the first frame, or returns `None` if it is malformed. Returns its type, its first two
/// integers and the length of its data. The integers are a STREAM frame's stream id and offset, and
/// an ACK starts with its highest packet number. The layouts are in RFC 9000, section 19, and in
/// draft-ietf-quic-ack-frequency.
fn skip_frame(input: &mut &[u8]) -> Option<(u64, (u64, u64), usize)> {
    let integer = |input: &mut &[u8]| VarInt::decode(input).ok().map(VarInt::into_inner);
    let kind = integer(input)?;
    let integers = match kind {
        0x00 | 0x01 | 0x1a | 0x1b | 0x1f => 0,
        0x06 | 0x08..=0x0b | 0x10 | 0x12..=0x14 | 0x16 | 0x17 | 0x19 | 0x1d => 1,
        0x02 | 0x03 | 0x05 | 0x0c..=0x0f | 0x11 | 0x15 | 0x18 | 0x1c => 2,
        0x04 => 3,
        0xaf => 4,
        _ => return None,
    };
    let mut values = (0..integers).map(|_| integer(input));
    let position = (values.next().unwrap_or(Some(0))?, values.next().unwrap_or(Some(0))?);
    values.try_for_each(|value| value.map(drop))?;
    if let 0x02 | 0x03 = kind {
        // An ACK continues with its number of further ranges. Type 3 adds three ECN counts.
        (0..=2 * integer(input)? + 3 * (kind & 1)).try_for_each(|_| integer(input).map(drop))?;
    }
    let length = match kind {
        0x06 | 0x0a | 0x0b | 0x0e | 0x0f | 0x1c | 0x1d => integer(input)?.try_into().ok()?,
        0x08 | 0x09 | 0x0c | 0x0d => input.len(),
        0x18 => usize::from(*input.split_off_first()?) + 16,
        0x1a | 0x1b => 8,
        _ => 0,
    };
    input.split_off(..length).map(|_| (kind, position, length))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    const HANDSHAKE: &[u8] = &[0xc0];
    const ESTABLISHED: &[u8] = &[0x40];
    const CRYPTO: &[u8] = &[0x06, 1, 1, b'x'];
    const STREAM: &[u8] = &[0x0e, 0, 1, 1, b'x'];
    const RETIRE_CONNECTION_ID: &[u8] = &[0x19, 1];

    /// Returns how many of `count` equal packets pass before the first one is rejected.
    fn admitted(mut budget: Budget, header: &[u8], payload: &[u8], count: usize) -> usize {
        (0..count).take_while(|_| budget.admit(0, header, &mut payload.into())).count()
    }

    fn anonymous() -> Budget {
        Budget::new(Some(Arc::new(|_| true)))
    }

    #[test]
    fn each_frame_that_a_client_may_send_is_skipped_exactly() {
        let new_connection_id = [&[0x18, 1, 0, 2, 7, 7][..], &[9; 16]].concat();
        let frames: [&[u8]; _] = [
            &[0x00],
            &[0x01],
            &[0x02, 9, 0x40, 99, 1, 0, 1, 2],
            &[0x03, 9, 0, 0, 0, 1, 2, 3],
            &[0x04, 0, 1, 2],
            &[0x05, 0, 1],
            CRYPTO,
            &[0x0a, 0, 2, 7, 7],
            STREAM,
            &[0x10, 1],
            &[0x11, 0, 1],
            &[0x12, 1],
            &[0x14, 1],
            &[0x15, 0, 1],
            &[0x17, 1],
            &new_connection_id,
            RETIRE_CONNECTION_ID,
            &[0x1a, 1, 2, 3, 4, 5, 6, 7, 8],
            &[0x1c, 1, 6, 1, b'x'],
            &[0x1d, 1, 1, b'x'],
            &[0x1f],
            &[0x40, 0xaf, 1, 2, 3, 4],
        ];
        for frame in frames {
            let packet = [frame, &[0x01]].concat();
            let mut rest = &packet[..];
            assert!(skip_frame(&mut rest).is_some() && rest == [0x01], "{frame:?}");
            assert_eq!(skip_frame(&mut &frame[..frame.len() - 1]), None, "{frame:?}");
        }
        let mut frame_without_length: &[u8] = &[0x0d, 0, 1, 0x19, 0x19];
        assert_eq!(skip_frame(&mut frame_without_length), Some((0x0d, (0, 1), 2)));
        assert!(frame_without_length.is_empty());
    }

    #[test]
    fn packet_full_of_tiny_frames_is_rejected() {
        assert_eq!(admitted(Budget::default(), HANDSHAKE, &CRYPTO.repeat(200), 1), 0);
        assert_eq!(admitted(anonymous(), ESTABLISHED, &STREAM.repeat(200), 1), 0);
        let padded = [STREAM.repeat(45), vec![0; 1_200]].concat();
        assert_eq!(admitted(anonymous(), ESTABLISHED, &padded, 1), 1);
    }

    #[test]
    fn control_frames_add_up_across_packets() {
        assert_eq!(admitted(Budget::default(), HANDSHAKE, CRYPTO, 999), 256);
        assert_eq!(admitted(anonymous(), ESTABLISHED, RETIRE_CONNECTION_ID, 999), 256);
    }

    #[test]
    fn padding_cannot_make_a_handshake_expensive() {
        assert_eq!(admitted(Budget::default(), HANDSHAKE, &[0; 9_000], 1), 0);
        assert_eq!(admitted(Budget::default(), HANDSHAKE, &[0; 1_024], 999), 64);
        assert_eq!(admitted(anonymous(), ESTABLISHED, CRYPTO, 1), 0);
    }

    #[test]
    fn packets_that_the_client_never_acknowledges_end_the_connection() {
        // quinn ignores the ACK in a packet whose number is repeated, and for a forgotten packet.
        let exchange = |step: u64, lag: u32| {
            let mut budget = anonymous();
            let passes = |number: &u32| {
                budget.sent = u64::from(*number);
                let highest = (0x8000_0000 | number.saturating_sub(lag)).to_be_bytes();
                let ack = [&[0x02], &highest[..], &[0, 0, 0]].concat();
                budget.admit(budget.sent * step, ESTABLISHED, &mut ack[..].into())
            };
            (0..100_000).take_while(passes).count()
        };
        assert_eq!(exchange(1, 100), 100_000);
        assert!(exchange(0, 0) < 90_000 && exchange(1, 1_001) < 90_000);
    }

    #[test]
    fn authenticated_client_has_no_limit_after_its_handshake() {
        assert_eq!(admitted(Budget::default(), ESTABLISHED, &STREAM.repeat(200), 999), 999);
    }

    #[test]
    fn repeated_data_ends_the_connection_but_a_long_upload_does_not() {
        // Each packet has one frame of 1,024 bytes, whose offset is `step` times its number.
        let upload = |step: u32| {
            let mut budget = anonymous();
            let passes = |number: &u32| {
                let offset = (0x8000_0000 | (number * step)).to_be_bytes();
                let packet = [&[0x0c, 0], &offset[..], &[7; 1_024]].concat();
                budget.admit(0, ESTABLISHED, &mut packet[..].into())
            };
            (0..100_000).take_while(passes).count()
        };
        assert_eq!(upload(1_024), 100_000);
        assert!(upload(0) < 6_000 && upload(1_023) < 6_000);
    }

    #[test]
    fn frames_that_share_a_packet_reserve_it_once_each() {
        let reserved = Arc::new(Mutex::new(0));
        let total = Arc::clone(&reserved);
        let budget = Budget::new(Some(Arc::new(move |bytes| {
            *total.lock() += bytes;
            true
        })));
        let packets = admitted(budget, ESTABLISHED, &STREAM.repeat(100), 999);
        assert!(packets < 100 && *reserved.lock() > packets * 100 * 500 * 3);
        assert_eq!(admitted(Budget::new(Some(Arc::new(|_| false))), ESTABLISHED, STREAM, 1), 0);
    }
}
