//! The benchmark message format.
//!
//! Each 256-byte message starts with a run id, a send time and a sequence number, so that consumers
//! can measure latency and check ordering.

use std::time::Duration;

use bytes::Bytes;

/// Size of a benchmark message in bytes.
pub const MESSAGE_BYTES: usize = 256;
/// Size of the header: run id, send time and sequence number.
const HEADER_BYTES: usize = 4 + 8 + 8;

/// The header at the start of each benchmark message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageHeader {
    /// Id that distinguishes this run's messages from those of other runs.
    pub run_id: u32,
    /// Scheduled send time, relative to the start of the run. Encoded in whole microseconds.
    pub sent_at: Duration,
    /// Sequence number of the message within the run.
    pub seq: u64,
}

impl MessageHeader {
    /// Builds a message from this header, padded with bytes from `filler`.
    pub fn encode(&self, filler: &[u8; MESSAGE_BYTES]) -> Bytes {
        let mut bytes = *filler;
        bytes[..4].copy_from_slice(&self.run_id.to_le_bytes());
        bytes[4..12].copy_from_slice(&(self.sent_at.as_micros() as u64).to_le_bytes());
        bytes[12..HEADER_BYTES].copy_from_slice(&self.seq.to_le_bytes());
        Bytes::copy_from_slice(&bytes)
    }

    /// Parses the header of a message. Returns `None` if the message has the wrong size.
    pub fn decode(message: &[u8]) -> Option<Self> {
        if message.len() != MESSAGE_BYTES {
            return None;
        }
        let (run_id, rest) = message.split_first_chunk::<4>()?;
        let (sent_at, rest) = rest.split_first_chunk::<8>()?;
        let (seq, _) = rest.split_first_chunk::<8>()?;
        Some(Self {
            run_id: u32::from_le_bytes(*run_id),
            sent_at: Duration::from_micros(u64::from_le_bytes(*sent_at)),
            seq: u64::from_le_bytes(*seq),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips() {
        let header =
            MessageHeader { run_id: 7, sent_at: Duration::from_micros(123_456), seq: 1 << 40 };
        let message = header.encode(&[0xee; MESSAGE_BYTES]);
        assert_eq!(message.len(), MESSAGE_BYTES);
        assert_eq!(message[HEADER_BYTES..], [0xee; MESSAGE_BYTES - HEADER_BYTES]);
        assert_eq!(MessageHeader::decode(&message), Some(header));
        assert_eq!(MessageHeader::decode(&message[1..]), None);
        assert_eq!(MessageHeader::decode(b""), None);
    }
}
