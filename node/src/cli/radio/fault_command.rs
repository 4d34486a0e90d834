//! The commands with which a user of `heliograph radio` simulates faults.

use heliograph_mesh_sim::RadioAction;

/// The list of commands, shown in response to an unknown command.
const HELP: &str = "\
Commands, where N is the number of a radio and 1 is the gateway:
  /restart [N]   Restart the radio, which makes it forget web users
  /forget [N]    Make the radio forget all nodes
  /new-key [N]   Reset the radio, which gives it a new key until you stop the simulator
  /leave N       Move the radio out of range of the gateway
  /return N      Move the radio back in range";

/// A fault for one simulated radio.
#[derive(Debug, PartialEq)]
pub(super) struct FaultCommand {
    /// Index of the radio.
    pub(super) radio: usize,
    pub(super) actions: Vec<RadioAction>,
    /// The message to print after the actions.
    pub(super) confirmation: String,
}

impl FaultCommand {
    /// Parses a line such as `/leave 2` for a mesh of `radios` radios. The error is a message for
    /// the user.
    pub(super) fn parse(line: &str, radios: usize) -> Result<Self, String> {
        let (name, number) = line.trim().split_once(' ').unwrap_or((line.trim(), "1"));
        let (actions, effect) = match name {
            "/restart" => (vec![RadioAction::Restart], "has restarted"),
            "/forget" => (vec![RadioAction::ForgetAllNodes], "has forgotten all nodes"),
            "/new-key" => (vec![RadioAction::ChangeKey], "has a new key"),
            "/leave" => (vec![RadioAction::LeaveCoverage], "is out of range"),
            "/return" => (vec![RadioAction::EnterCoverage, RadioAction::Announce], "is in range"),
            _ => return Err(HELP.to_owned()),
        };
        let number = number.trim().parse().ok().filter(|number| (1..=radios).contains(number));
        let number = number.ok_or(format!("(the radio's number must be from 1 to {radios})"))?;
        if number == 1 && matches!(name, "/leave" | "/return") {
            return Err(format!(
                "(the gateway cannot move; start with --nodes 2 and use {name} 2)"
            ));
        }
        Ok(Self { radio: number - 1, actions, confirmation: format!("(radio {number} {effect})") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_selects_a_radio_or_explains_the_mistake() {
        let parse = |line| FaultCommand::parse(line, 2).map(|fault| (fault.radio, fault.actions));
        assert_eq!(parse("/restart"), Ok((0, vec![RadioAction::Restart])));
        assert_eq!(parse("/leave  2 "), Ok((1, vec![RadioAction::LeaveCoverage])));
        for (line, expected) in [
            ("/help", "/new-key [N]"),
            ("/leave", "use /leave 2"),
            ("/forget 0", "from 1 to 2"),
            ("/forget 3", "from 1 to 2"),
        ] {
            assert!(parse(line).unwrap_err().contains(expected), "{line}");
        }
    }
}
