//! What a recipient gets beside a message's content: fields of the sender's frame that this door does not know, where a
//! file is, or what became of a message.
//!
//! The cluster keeps one opaque content for each message. With an annex that is [`METADATA_MAGIC`] ‖ its length (u32,
//! big-endian) ‖ the annex as positional MessagePack ‖ the sealed content. A content that begins with the mark by
//! itself gets an empty annex, so that nobody can forge one.

use std::borrow::Cow;

use bytes::Bytes;
use heliograph_cluster_api::{
    Receipt,
    model::{DeviceId, MessageId},
};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// What contents with an annex begin with.
const METADATA_MAGIC: [u8; 16] = *b"\xffMOSA annex v1\r\n";

/// What copies for linked devices begin with. Then: the length of the id of the device that the message was for (a byte),
/// the id, and what the cluster kept of the message.
const COPY_MAGIC: [u8; 16] = *b"\xffMOSA copy v1\r\n\0";

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MessageMetadata<'a> {
    /// Members of a JSON object, as they were sent: `"a":1,"b":[2]`.
    #[serde(borrow)]
    pub(crate) extra_fields: Cow<'a, str>,
    /// The id of the file that the message is about.
    #[serde(borrow)]
    pub(crate) file_id: Option<Cow<'a, str>>,
    /// Whether the message tells what became of another one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_receipt: bool,
}

impl MessageMetadata<'_> {
    /// What the cluster keeps of a message, and how many bytes of it stand before the content.
    pub(crate) fn prepend_to(&self, content: Bytes) -> (Bytes, u32) {
        let is_empty = self.extra_fields.is_empty() && self.file_id.is_none() && !self.is_receipt;
        if is_empty && !content.starts_with(&METADATA_MAGIC) && !content.starts_with(&COPY_MAGIC) {
            return (content, 0);
        }
        let metadata = rmp_serde::to_vec(self).expect("an annex is plain data and memory takes it");
        let length = u32::try_from(metadata.len()).expect("requests are smaller").to_be_bytes();
        let stored = [&METADATA_MAGIC, &length[..], &metadata, &content].concat();
        let prefix_len = u32::try_from(stored.len() - content.len()).expect("requests are smaller");
        (stored.into(), prefix_len)
    }
}

/// What a sender is told of a message, whatever becomes of it.
pub(crate) fn build_receipts(message_id: &MessageId) -> Box<Receipt> {
    let encode = |status| encode_receipt(message_id, status);
    Box::new(Receipt { acknowledged: encode("acknowledged"), expired: encode("expired") })
}

fn encode_receipt(message_id: &MessageId, status: &str) -> Bytes {
    let extra_fields = json!({ "receipt_for": message_id.as_str(), "status": status }).to_string();
    let extra_fields = extra_fields[1..extra_fields.len() - 1].into();
    MessageMetadata { extra_fields, file_id: None, is_receipt: true }.prepend_to(Bytes::new()).0
}

/// What stands before the contents of copies of a device's messages.
pub(crate) fn copy_prefix(device: &DeviceId) -> Bytes {
    let id = device.as_str().as_bytes();
    let length = u8::try_from(id.len()).expect("ids are shorter");
    [&COPY_MAGIC[..], &[length], id].concat().into()
}

/// For which other device a message was, and what the cluster kept of it.
pub(crate) fn strip_copy_prefix(stored: &[u8]) -> (Option<&str>, &[u8]) {
    let parse = || {
        let (length, rest) = stored.strip_prefix(&COPY_MAGIC)?.split_first()?;
        let (device, rest) = rest.split_at_checked(usize::from(*length))?;
        Some((Some(std::str::from_utf8(device).ok()?), rest))
    };
    parse().unwrap_or((None, stored))
}

/// What the cluster kept of a message: its annex, and its content as it was sent.
pub(crate) fn split(stored: &[u8]) -> (MessageMetadata<'_>, &[u8]) {
    let parse = || {
        let (length, rest) = stored.strip_prefix(&METADATA_MAGIC)?.split_first_chunk()?;
        let (metadata, content) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        Some((rmp_serde::from_slice(metadata).ok()?, content))
    };
    parse().unwrap_or((MessageMetadata::default(), stored))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sender_cannot_forge_copy_prefix() {
        let prefix = copy_prefix(&DeviceId::new("alice").unwrap());
        let copy = [&prefix[..], b"sealed"].concat();
        assert_eq!(strip_copy_prefix(&copy), (Some("alice"), &b"sealed"[..]));
        let forged = MessageMetadata::default().prepend_to(copy.clone().into()).0;
        assert_eq!(strip_copy_prefix(&forged), (None, &forged[..]));
        assert_eq!(split(&forged).1, copy);
        assert_eq!(strip_copy_prefix(&copy[..18]), (None, &copy[..18]));
    }

    #[test]
    fn metadata_round_trips_and_cannot_be_forged() {
        let content = Bytes::from_static(b"sealed");
        assert_eq!(MessageMetadata::default().prepend_to(content.clone()), (content.clone(), 0));
        let metadata = MessageMetadata {
            extra_fields: "\"a\":1".into(),
            file_id: Some("ab12".into()),
            is_receipt: true,
        };
        let (stored, prefix_len) = metadata.prepend_to(content.clone());
        assert_eq!(stored[prefix_len as usize..], content);
        assert_eq!(split(&stored), (metadata, &content[..]));
        // Whoever sends what looks like an annex gets it back as it was.
        let forged = MessageMetadata::default().prepend_to(stored.clone()).0;
        assert_eq!(split(&forged), (MessageMetadata::default(), &stored[..]));
        for len in 0..stored.len() {
            let truncated = MessageMetadata::default().prepend_to(stored.slice(..len)).0;
            assert_eq!(split(&truncated), (MessageMetadata::default(), &stored[..len]));
        }
    }
}
