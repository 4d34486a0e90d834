//! Support for the command names, flags and values of release 0.2.
//!
//! Old spellings are replaced before clap parses the command line, so they never appear in the
//! help, the man pages or the completion scripts. `docs/upgrade-notes.md` lists them for users.

use std::{ffi::OsString, fmt};

/// All subcommands, flags and values that were renamed after release 0.2. Only the first entry that
/// matches a command line is applied, because no command has more than one rename.
const RENAMES: &[Rename] = &[
    Rename::FlagToCommand {
        command: "cluster stuck",
        flag: "--repeat",
        new: "cluster dead-letters retry",
    },
    Rename::FlagToCommand {
        command: "cluster stuck",
        flag: "--drop",
        new: "cluster dead-letters drop",
    },
    Rename::Command { old: "cluster stuck", new: "cluster dead-letters list" },
    Rename::Flag { command: "cluster certificates", old: "--keep", new: "--store-ca" },
    Rename::Flag { command: "cluster certificates", old: "--forget", new: "--delete-ca" },
    Rename::Flag { command: "init-tls", old: "--new-authorities", new: "--rotate-ca" },
    Rename::Flag { command: "init-tls", old: "--retire-authorities", new: "--retire-old-ca" },
    Rename::Command { old: "devices withdraw", new: "devices revoke-invitation" },
    Rename::Command { old: "devices waiting", new: "devices takeovers" },
    Rename::Command { old: "devices release", new: "devices approve-takeover" },
    Rename::Flag { command: "devices invite", old: "--for", new: "--ttl" },
    Rename::Flag { command: "devices list", old: "--names", new: "--show-ids" },
    Rename::Flag { command: "devices quota", old: "--default", new: "--reset" },
    Rename::Flag { command: "send", old: "--unsealed", new: "--unencrypted" },
    Rename::Flag { command: "file send", old: "--unsealed", new: "--unencrypted" },
    Rename::Command { old: "contact forget", new: "contact reset" },
    Rename::Value { command: "contact policy", old: "everybody", new: "everyone" },
    Rename::Value { command: "contact policy", old: "known", new: "contacted" },
    Rename::Value { command: "contact policy", old: "listed", new: "approved" },
    Rename::Command { old: "link show", new: "link offer" },
    Rename::Command { old: "link read", new: "link accept" },
    Rename::Command { old: "link end", new: "link remove" },
    Rename::Command { old: "recovery make", new: "recovery create" },
    Rename::Command { old: "mosaic show", new: "mosaic unhide" },
    Rename::Command { old: "mosaic unapproved", new: "mosaic pending" },
    Rename::Flag { command: "mosaic remove", old: "--everything", new: "--all" },
    Rename::Flag { command: "mosaic bootstrap", old: "--as", new: "--roles" },
    Rename::Flag { command: "mosaic user add", old: "--for", new: "--ttl" },
    Rename::Flag { command: "radio", old: "--answer", new: "--auto-reply" },
];

/// A subcommand, flag or argument value that was renamed after release 0.2, with its old and new
/// name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rename {
    /// A subcommand that was renamed from `old` to `new`.
    Command { old: &'static str, new: &'static str },
    /// A flag of the subcommand `command` that was renamed from `old` to `new`.
    Flag { command: &'static str, old: &'static str, new: &'static str },
    /// A value of the positional argument of the subcommand `command` that was renamed from `old`
    /// to `new`.
    ///
    /// This variant works only if every flag of `command` takes a value. After a flag without a
    /// value, the positional argument would be mistaken for that flag's value.
    Value { command: &'static str, old: &'static str, new: &'static str },
    /// A flag of the subcommand `command` that was replaced by the separate subcommand `new`. The
    /// value of the old flag becomes the positional argument of `new`.
    FlagToCommand { command: &'static str, flag: &'static str, new: &'static str },
}

/// Replaces a deprecated subcommand, flag or value in the command line `args` with its new name.
/// `args` must not include the program name. Returns the rename that was applied, if any.
pub(super) fn rewrite(args: &mut Vec<OsString>) -> Option<Rename> {
    let start = usize::from(args.first().is_some_and(|arg| arg == "help"));
    RENAMES.iter().copied().find(|rename| rename.apply(args, start).is_some())
}

impl Rename {
    /// Replaces the deprecated name with the new name in the command line `args`. The subcommand
    /// begins at index `start`. If `args` does not use the deprecated name, returns `None` and
    /// changes nothing.
    fn apply(self, args: &mut Vec<OsString>, start: usize) -> Option<()> {
        match self {
            Self::Command { old, new } => {
                let end = match_command(args, start, old)?;
                args.splice(start..end, new.split(' ').map(OsString::from));
            }
            Self::Flag { command, old, new } => {
                let (index, value) = find_flag(args, match_command(args, start, command)?, old)?;
                args[index] = value.map_or(new.into(), |value| format!("{new}={value}").into());
            }
            Self::Value { command, old, new } => {
                let is_flag = |arg: &str| arg.len() > 2 && arg.starts_with("--");
                let expects_value = |arg: &str| is_flag(arg) && !arg.contains('=');
                let index = (match_command(args, start, command)?..args.len()).find(|&index| {
                    args[index] == old && !expects_value(&args[index - 1].to_string_lossy())
                })?;
                args[index] = new.into();
            }
            Self::FlagToCommand { command, flag, new } => {
                let end = match_command(args, start, command)?;
                let (index, value) = find_flag(args, end, flag)?;
                args.splice(index..=index, value.map(OsString::from));
                args.splice(start..end, new.split(' ').map(OsString::from));
            }
        }
        Some(())
    }

    /// Returns the deprecated form and the new form of the command line, such as `send --unsealed`
    /// and `send --unencrypted`.
    fn spellings(self) -> (String, String) {
        match self {
            Self::Command { old, new } => (old.to_owned(), new.to_owned()),
            Self::Flag { command, old, new } | Self::Value { command, old, new } => {
                (format!("{command} {old}"), format!("{command} {new}"))
            }
            Self::FlagToCommand { command, flag, new } => {
                (format!("{command} {flag}"), new.to_owned())
            }
        }
    }
}

/// Formats the warning that tells the user to use the new name of a subcommand, flag or value.
impl fmt::Display for Rename {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (old, new) = self.spellings();
        write!(f, "warning: `{old}` is deprecated; use `{new}` instead")
    }
}

/// Checks whether the command line `args` contains the words of the subcommand `command` at index
/// `start`. If so, returns the index of the next argument.
fn match_command(args: &[OsString], start: usize, command: &str) -> Option<usize> {
    command
        .split(' ')
        .try_fold(start, |index, word| (args.get(index)? == word).then_some(index + 1))
}

/// Searches the command line `args` for `flag`, beginning at index `start`. Returns the flag's
/// index, and also its value if it is written as `flag=value`.
fn find_flag(args: &[OsString], start: usize, flag: &str) -> Option<(usize, Option<String>)> {
    // Everything after `--` is a positional argument.
    let mut candidates = args.iter().enumerate().skip(start).take_while(|(_, arg)| *arg != "--");
    candidates.find_map(|(index, arg)| match arg.to_str()?.strip_prefix(flag)? {
        "" => Some((index, None)),
        rest => Some((index, Some(rest.strip_prefix('=')?.to_owned()))),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::command;

    /// One command line of release 0.2 for each entry of [`RENAMES`], in the same order.
    const OLD_COMMANDS: &[&str] = &[
        "cluster stuck --output json --repeat all",
        "cluster stuck --drop=3-17",
        "cluster stuck",
        "cluster certificates --keep tls",
        "cluster certificates --forget",
        "init-tls --dir tls --new-authorities",
        "init-tls --retire-authorities --dir tls",
        "devices withdraw 0123",
        "devices waiting",
        "devices release 1234-5678 --device alice",
        "devices invite --for=14days",
        "devices list --names",
        "devices quota alice --default",
        "send DEVICE --to bob --unsealed",
        "file send DEVICE --to bob --unsealed photo.jpg",
        "contact forget DEVICE bob",
        "contact policy DEVICE everybody",
        "contact policy known DEVICE",
        "contact policy DEVICE --output=json listed",
        "link show DEVICE",
        "link read DEVICE code",
        "link end DEVICE tablet",
        "recovery make DEVICE",
        "mosaic show key",
        "mosaic unapproved",
        "mosaic remove --key-file me.key --everything",
        "mosaic bootstrap --as-key-file me.key --key-file me.key --as outbox",
        "mosaic user add --for 30d mopub03kj4afafdba8diu5oxd96dz6orrqt5nfgbmi473go6ju8s64z36y",
        "radio --answer hello",
    ];

    fn split(line: &str) -> Vec<OsString> {
        let line = line.replace("DEVICE", "--url http://relay --device known --key-file a.key");
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn every_old_spelling_parses_and_warns() {
        assert_eq!(OLD_COMMANDS.len(), RENAMES.len());
        let mut parser = command().no_binary_name(true);
        for (line, expected) in OLD_COMMANDS.iter().zip(RENAMES) {
            let mut args = split(line);
            assert!(parser.try_get_matches_from_mut(&args).is_err(), "`{line}` is still in use");
            assert_eq!(rewrite(&mut args), Some(*expected), "{line}");
            if let Err(error) = parser.try_get_matches_from_mut(&args) {
                panic!("{line}: {error}");
            }
            assert_eq!(rewrite(&mut args), None, "the new spelling of `{line}` should not warn");
        }
    }

    #[test]
    fn warning_names_the_replacement() {
        assert_eq!(
            rewrite(&mut split("cluster stuck --repeat all")).unwrap().to_string(),
            "warning: `cluster stuck --repeat` is deprecated; use `cluster dead-letters retry` \
             instead"
        );
    }

    #[test]
    fn help_accepts_old_command() {
        let mut args = split("help devices waiting");
        rewrite(&mut args).unwrap();
        assert_eq!(args, split("help devices takeovers"));
    }

    #[test]
    fn arguments_that_resemble_old_spellings_are_unchanged() {
        for line in [
            "contact policy DEVICE approved",
            "file send DEVICE --to bob -- --unsealed",
            "mosaic publish --key-file me.key show",
            "backup --into backups --keep 3",
        ] {
            let mut args = split(line);
            assert_eq!(rewrite(&mut args), None, "{line}");
            assert_eq!(args, split(line));
        }
    }

    #[test]
    fn upgrade_notes_list_every_rename() {
        let notes = include_str!("../../../docs/upgrade-notes.md");
        for (old, new) in RENAMES.iter().map(|rename| rename.spellings()) {
            assert!(notes.contains(&format!("| `{old}` | `{new}` |")), "{old}");
        }
    }
}
