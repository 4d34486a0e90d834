//! Usage examples in `--help`.

use std::fmt::Write as _;

use clap::Command;

/// Maximum number of examples in the help of a command that has subcommands. The help of each
/// subcommand shows further examples.
const MAX_PARENT_EXAMPLES: usize = 3;

/// Appends usage examples to the help of a program and of all its subcommands.
///
/// `examples` are command lines without the program name. A command shows the lines that start with
/// its name, so the most common subcommands come first.
pub fn add_examples(root: Command, examples: &[impl AsRef<str>]) -> Command {
    let program = root.get_name().to_owned();
    add_below(root, &program, &[], &Vec::from_iter(examples.iter().map(AsRef::as_ref)))
}

/// `path` holds the subcommand names that lead to `command`.
fn add_below(command: Command, program: &str, path: &[&str], examples: &[&str]) -> Command {
    let mut lines = examples.to_vec();
    lines.retain(|line| line.split(' ').take(path.len()).eq(path.iter().copied()));
    if command.has_subcommands() {
        lines.dedup_by_key(|line| line.split(' ').nth(path.len()));
        lines.truncate(MAX_PARENT_EXAMPLES);
    }
    let header = *command.get_styles().get_header();
    let mut text = command.get_after_help().map(|text| format!("{text}\n\n")).unwrap_or_default();
    // Writing into a string cannot fail.
    let _ = write!(text, "{header}Examples:{header:#}");
    for line in lines {
        let _ = write!(text, "\n  {program} {line}");
    }
    command.after_help(text).mut_subcommands(|subcommand| {
        let name = subcommand.get_name().to_owned();
        add_below(subcommand, program, &[path, &[name.as_str()]].concat(), examples)
    })
}
