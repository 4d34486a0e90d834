//! What somebody at a radio writes to the relay, by thumb and from memory.

use heliograph_mesh_wire::NodeNum;

use crate::blocks::{ALL_WEB_USERS, BlockChange};

/// What they want.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RadioCommand {
    /// Nothing more of this web user, or of all of them.
    Stop(Option<NodeNum>),
    /// To be written to again.
    Start(Option<NodeNum>),
    /// To know what there is.
    Help,
}

impl RadioCommand {
    pub(super) fn parse(text: &str) -> Self {
        let mut words = text.split_whitespace();
        let word = words.next().unwrap_or_default().trim_matches(|c: char| !c.is_alphanumeric());
        let target =
            words.next().and_then(|id| format!("!{}", id.trim_start_matches('!')).parse().ok());
        match word.to_ascii_uppercase().as_str() {
            "STOP" | "BLOCK" => Self::Stop(target),
            "START" | "UNBLOCK" => Self::Start(target),
            _ => Self::Help,
        }
    }

    /// The same where people also say other things, such as "Stop by at eight": only what has no more words is a wish.
    pub(super) fn parse_strict(text: &str) -> Self {
        let command = Self::parse(text);
        let expected_words = match command {
            Self::Stop(None) | Self::Start(None) => 1,
            Self::Stop(Some(_)) | Self::Start(Some(_)) => 2,
            Self::Help => 0,
        };
        if text.split_whitespace().count() == expected_words { command } else { Self::Help }
    }

    /// What follows for who may write to them; nothing where they only ask.
    pub(super) fn block_change(self) -> Option<BlockChange> {
        let number = |target: Option<NodeNum>| target.map_or(ALL_WEB_USERS, |target| target.0);
        match self {
            Self::Stop(target) => Some(BlockChange::Block(number(target))),
            Self::Start(target) => Some(BlockChange::Unblock(number(target))),
            Self::Help => None,
        }
    }

    /// What they are told, in English and short: it takes the air for a second. `is_open` is whether they block not
    /// everybody.
    pub(super) fn reply_text(self, accepts_web_users: bool) -> String {
        match self {
            Self::Start(Some(_)) if !accepts_web_users => {
                "Nobody can write to you from the web since you wrote STOP. START lets all of them.".into()
            }
            Self::Start(None) if !accepts_web_users => {
                "Not done: write START to \"STOP ends web messages\", where you wrote STOP.".into()
            }
            Self::Stop(None) => "Done: nobody writes to you from the web. START lets them.".into(),
            Self::Stop(Some(node)) => format!("Done: {node} cannot write to you. START {node} lets them."),
            Self::Start(None) => "Done: people on the web can write to you. STOP ends it.".into(),
            Self::Start(Some(node)) => format!("Done: {node} can write to you. STOP {node} ends it."),
            Self::Help => {
                "Write STOP to get nothing from the web, STOP !a1b2c3d4 to get nothing of one node, START to undo it.".into()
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
            RadioCommand::Help,
        ] {
            assert!(
                command.reply_text(true).len().max(command.reply_text(false).len()) < 200,
                "{command:?}"
            );
        }
    }
}
