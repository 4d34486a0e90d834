//! Validates the replies and reactions that web users send in plaintext.

use heliograph_mesh_wire::api::SendRequest;
use heliograph_server::Problem;
use unicode_segmentation::UnicodeSegmentation as _;

use crate::{model::message::Reply, request::invalid_field};

/// Maximum length of a reaction. The longest emoji, a couple with two skin tones, has 35 bytes.
const MAX_REACTION_BYTES: usize = 35;

/// Returns the message that a send request replies or reacts to.
pub(super) fn parse_reply(request: &SendRequest) -> Result<Option<Reply>, Problem> {
    let is_reaction = request.is_reaction.unwrap_or_default();
    let text = request.text.as_deref().filter(|_| request.packets.is_empty());
    let (field, detail) = match (request.reply_to, text) {
        (None, _) if is_reaction => ("reply_to", "is required for a reaction"),
        (Some(0), _) => ("reply_to", "must be a packet id, which is never 0"),
        (Some(_), None) => ("reply_to", "is only for `text`; put the id inside `sealed` instead"),
        // A reaction is sent without its author's name, so it must not be able to carry words.
        (_, Some(text)) if is_reaction && !is_one_symbol(text) => {
            ("text", "must be one emoji, because the message is a reaction")
        }
        (reply_to, _) => return Ok(Reply::new(reply_to, is_reaction)),
    };
    Err(invalid_field(field, "invalid", detail))
}

fn is_one_symbol(text: &str) -> bool {
    text.len() <= MAX_REACTION_BYTES && !text.is_ascii() && text.graphemes(true).count() == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_valid(text: Option<&str>, reply_to: Option<u32>, is_reaction: bool) -> bool {
        let (text, is_reaction) = (text.map(str::to_owned), Some(is_reaction));
        parse_reply(&SendRequest { text, reply_to, is_reaction, ..SendRequest::default() }).is_ok()
    }

    #[test]
    fn reaction_must_be_one_emoji() {
        for emoji in ["👍", "👍🏽", "❤️", "🇺🇦", "1️⃣", "👨‍👩‍👧‍👦"]
        {
            assert!(is_valid(Some(emoji), Some(7), true), "{emoji}");
        }
        for text in ["", "k", "send money", "👍👍", "👍 ok", "стоп"] {
            assert!(!is_valid(Some(text), Some(7), true), "{text}");
        }
    }

    #[test]
    fn reply_needs_packet_id_and_plaintext() {
        assert!(is_valid(Some("yes"), Some(7), false) && is_valid(None, None, false));
        assert!(!is_valid(Some("👍"), None, true));
        assert!(!is_valid(Some("yes"), Some(0), false));
        assert!(!is_valid(None, Some(7), false));
    }
}
