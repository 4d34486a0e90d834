//! Log encoding of command batches: a version byte followed by positional MessagePack.

use bytes::Bytes;

use crate::machine::CommandBatch;

/// The format version that this build writes.
const VERSION: u8 = 1;

/// Approximate encoded size of a command excluding its content, in bytes.
const COMMAND_OVERHEAD_BYTES: usize = 192;

/// An error from decoding a command batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The input is empty, so it has no version byte.
    #[error("command batch is empty")]
    Empty,
    /// The batch has a format version that this build does not support.
    #[error("command batch has unsupported format version {0}")]
    Version(u8),
    /// The bytes after the version are not a valid batch.
    #[error("command batch is malformed")]
    Malformed,
}

impl CommandBatch {
    /// Encodes the batch for the Raft log.
    pub fn encode(&self) -> Bytes {
        let content_bytes: usize =
            self.commands.iter().map(crate::machine::Command::content_bytes).sum();
        let mut bytes =
            Vec::with_capacity(16 + content_bytes + self.commands.len() * COMMAND_OVERHEAD_BYTES);
        bytes.push(VERSION);
        rmp_serde::encode::write(&mut bytes, self)
            .expect("serializing commands into a Vec cannot fail");
        Bytes::from(bytes)
    }

    /// Decodes a batch produced by [`CommandBatch::encode`].
    ///
    /// Message contents are copied, so that a message does not keep its whole batch in memory.
    ///
    /// # Errors
    /// Returns a [`DecodeError`] if the input is empty, malformed or has an unsupported version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        match bytes.split_first() {
            Some((&VERSION, body)) => {
                rmp_serde::from_slice(body).map_err(|_| DecodeError::Malformed)
            }
            Some((&version, _)) => Err(DecodeError::Version(version)),
            None => Err(DecodeError::Empty),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        machine::{
            Command,
            test_support::{mailbox, message, register},
        },
        model::Priority,
    };

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn single_command_batch(command: Command) -> CommandBatch {
        CommandBatch { time_ms: 1, commands: vec![command] }
    }

    fn encode_hex(command: Command) -> String {
        hex(&single_command_batch(command).encode())
    }

    #[test]
    fn batch_encoding_is_stable() {
        let mut enqueue = message(0xab, "s", "m", "content");
        enqueue.fingerprint = 0x0102;
        enqueue.sender_fingerprint = 3;
        enqueue.content_fingerprint = 4;
        enqueue.ttl_ms = 5;
        let key = "c410abababababababababababababababab";
        // The layout is a version byte, then `[time, [{"Enqueue": [...]}]]`. The content is a
        // MessagePack bin (0xc4), not an array.
        let expected = format!(
            "01\
             92019181a7456e7175657565\
             9a{key}a173a16d0105c4100000000000000000000000000000010203 04c407636f6e74656e74 9200c0"
        );
        assert_eq!(encode_hex(Command::Enqueue(enqueue)), expected.replace(' ', ""));

        let items = vec![(Priority::Urgent, 7)];
        let acknowledge = Command::Acknowledge { mailbox: mailbox(0xab), items };
        let expected = format!("0192019181ab41636b6e6f776c6564676592{key}91920307");
        assert_eq!(encode_hex(acknowledge), expected);

        let expected = "0192019181a6457870697265 9109";
        assert_eq!(encode_hex(Command::Expire { limit: 9 }), expected.replace(' ', ""));

        let revoke = Command::RevokeKey { mailbox: mailbox(0xab), key_id: None };
        assert_eq!(encode_hex(revoke), format!("0192019181a95265766f6b654b657992{key}c0"));

        let (seven, nine) = ("07".repeat(32), "09".repeat(32));
        let expected = format!(
            "0192019181a852656769737465729 6{key}aa6465766963652d313731c420{seven}c305c420{nine}"
        );
        assert_eq!(encode_hex(Command::Register(register(0xab, 7, 5))), expected.replace(' ', ""));
    }

    #[test]
    fn malformed_batches_are_rejected() {
        assert_eq!(CommandBatch::decode(&[]), Err(DecodeError::Empty));
        assert_eq!(CommandBatch::decode(&[2, 0]), Err(DecodeError::Version(2)));
        assert_eq!(CommandBatch::decode(&[1, 0xc1]), Err(DecodeError::Malformed));
        let encoded =
            single_command_batch(Command::Enqueue(message(1, "s", "m", "content"))).encode();
        for len in 1..encoded.len() {
            assert_eq!(CommandBatch::decode(&encoded[..len]), Err(DecodeError::Malformed), "{len}");
        }
    }

    fn arb_command() -> impl Strategy<Value = Command> {
        let position = (0..4u8, any::<u64>()).prop_map(|(level, seq)| {
            (Priority::try_from(level).expect("levels 0 to 3 are valid priorities"), seq)
        });
        prop_oneof![
            ("[a-z]{1,20}", "[a-z]{1,20}", ".{0,200}", any::<u64>(), any::<u128>()).prop_map(
                |(sender, id, content, ttl_ms, fingerprint)| {
                    let message = message(1, &sender, &id, &content);
                    Command::Enqueue(crate::machine::Enqueue { ttl_ms, fingerprint, ..message })
                }
            ),
            prop::collection::vec(position, 0..20)
                .prop_map(|items| Command::Acknowledge { mailbox: mailbox(2), items }),
            any::<u32>().prop_map(|limit| Command::Expire { limit }),
            any::<Option<u64>>()
                .prop_map(|key_id| Command::RevokeKey { mailbox: mailbox(3), key_id }),
            (any::<u8>(), any::<u64>())
                .prop_map(|(key, key_id)| Command::Register(register(4, key, key_id))),
        ]
    }

    proptest! {
        #[test]
        fn batches_round_trip(
            time_ms in any::<u64>(),
            commands in prop::collection::vec(arb_command(), 0..20),
        ) {
            let batch = CommandBatch { time_ms, commands };
            prop_assert_eq!(CommandBatch::decode(&batch.encode()), Ok(batch));
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut batch = vec![1];
            batch.extend(bytes);
            let _ = CommandBatch::decode(&batch);
        }
    }
}
