//! Parses the commands that radio users send to the relay, tolerating case and punctuation.

use heliograph_mesh_wire::NodeNum;

use crate::model::blocklist::{ALL_WEB_USERS, BlockChange};

/// A command from a radio user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RadioCommand {
    /// Blocks the given web user, or all web users.
    Stop(Option<NodeNum>),
    /// Unblocks the given web user, or all web users.
    Start(Option<NodeNum>),
    /// Unblocks the given web user, and confirms that user's link to the radio.
    Link(NodeNum),
    /// Requests usage help. Any unrecognized text maps to this command.
    Help,
}

impl RadioCommand {
    pub(super) fn parse(text: &str) -> Self {
        let mut words =
            text.split_whitespace().map(|word| word.trim_matches(|c: char| !c.is_alphanumeric()));
        let word = words.next().unwrap_or_default();
        let target = words.next().and_then(|id| format!("!{id}").parse().ok());
        match word.to_ascii_uppercase().as_str() {
            "STOP" | "BLOCK" => Self::Stop(target),
            "START" | "UNBLOCK" => Self::Start(target),
            _ => Self::Help,
        }
    }

    /// Parses LINK. Only a gateway accepts this command, because a link applies to the messages that
    /// the radio sends to a gateway.
    fn parse_link(text: &str) -> Option<Self> {
        let (word, id) = text.trim().split_once(' ')?;
        let node = format!("!{}", id.trim().trim_start_matches('!')).parse().ok()?;
        word.eq_ignore_ascii_case("LINK").then_some(Self::Link(node))
    }

    /// Parses a command but allows no extra words, so that text such as "Stop by at eight" is not a
    /// command.
    pub(super) fn parse_strict(text: &str) -> Self {
        let command = Self::parse_link(text).unwrap_or_else(|| Self::parse(text));
        let expected_words = match command {
            Self::Stop(None) | Self::Start(None) => 1,
            Self::Stop(Some(_)) | Self::Start(Some(_)) | Self::Link(_) => 2,
            Self::Help => 0,
        };
        if text.split_whitespace().count() == expected_words { command } else { Self::Help }
    }

    /// Returns the blocklist change for the command, or `None` for `Help`.
    pub(super) fn block_change(self) -> Option<BlockChange> {
        let number = |target: Option<NodeNum>| target.map_or(ALL_WEB_USERS, |target| target.0);
        match self {
            Self::Stop(target) => Some(BlockChange::Block(number(target))),
            Self::Start(target) => Some(BlockChange::Unblock(number(target))),
            Self::Link(node) => Some(BlockChange::Unblock(node.0)),
            Self::Help => None,
        }
    }

    /// Returns the reply text, which is short to save airtime. `accepts_web_users` is `false` if
    /// the radio blocks all web users.
    pub(super) fn reply_text(self, accepts_web_users: bool) -> String {
        match self {
            Self::Start(Some(_)) | Self::Link(_) if !accepts_web_users => {
                "All web users are blocked because you sent STOP. Send START to unblock them \
                 all."
                    .into()
            }
            Self::Start(None) if !accepts_web_users => {
                "Not done: send START to the node \"STOP ends web messages\", where you sent \
                 STOP. If this radio was reset since, ask the operator to forget its old key."
                    .into()
            }
            Self::Stop(None) => "Done: all web users are blocked. Send START to undo.".into(),
            Self::Stop(Some(node)) => {
                format!("Done: {node} cannot write to you. Send START {node} to undo.")
            }
            Self::Start(None) => {
                "Done: web users can write to you. Send STOP to block them.".into()
            }
            Self::Start(Some(node)) => {
                format!("Done: {node} can write to you. Send STOP {node} to block.")
            }
            Self::Link(node) => format!(
                "Done: {node} gets your texts to a gateway while this radio is in that user's \
                 plan. Users without a LINK no longer do. Send STOP {node} to undo."
            ),
            Self::Help => {
                "Send STOP to block all web users, STOP !a1b2c3d4 to block one, or START to \
                 unblock."
                    .into()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_parsing_ignores_case_punctuation_and_extra_words() {
        let node = Some(NodeNum(0x580e_288e));
        for (text, expected) in [
            ("STOP", RadioCommand::Stop(None)),
            (" stop. ", RadioCommand::Stop(None)),
            ("Stop !580e288e", RadioCommand::Stop(node)),
            ("block 580E288E", RadioCommand::Stop(node)),
            ("stop it", RadioCommand::Stop(None)),
            ("Start", RadioCommand::Start(None)),
            ("START !580e288e please", RadioCommand::Start(node)),
            ("START !580e288e.", RadioCommand::Start(node)),
            // A radio with the setting `send_bell` appends the bell character to its texts.
            ("STOP !580e288e\x07", RadioCommand::Stop(node)),
            ("", RadioCommand::Help),
            ("who are you?", RadioCommand::Help),
            ("don't stop", RadioCommand::Help),
        ] {
            assert_eq!(RadioCommand::parse(text), expected, "{text}");
        }
    }

    #[test]
    fn strict_parsing_rejects_extra_words() {
        for (text, expected) in [
            ("STOP", RadioCommand::Stop(None)),
            ("start !580e288e", RadioCommand::Start(Some(NodeNum(0x580e_288e)))),
            ("Stop by at eight, the door is open", RadioCommand::Help),
            ("Link 580e288e", RadioCommand::Link(NodeNum(0x580e_288e))),
            ("Link is down", RadioCommand::Help),
            ("Start without me", RadioCommand::Help),
        ] {
            assert_eq!(RadioCommand::parse_strict(text), expected, "{text}");
        }
    }

    #[test]
    fn replies_fit_in_one_packet() {
        let node = Some(NodeNum(1));
        for command in [
            RadioCommand::Stop(None),
            RadioCommand::Stop(node),
            RadioCommand::Start(None),
            RadioCommand::Start(node),
            RadioCommand::Link(NodeNum(1)),
            RadioCommand::Help,
        ] {
            assert!(
                command.reply_text(true).len().max(command.reply_text(false).len()) < 200,
                "{command:?}"
            );
        }
    }
}
