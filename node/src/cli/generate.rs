//! Generates man pages and shell completion scripts.

use std::{io, path::PathBuf};

use anyhow::Context as _;
use clap::Args;
use clap_complete::Shell;

use crate::{
    cli::command,
    exit::{ExitError, ExitReason, OrExit as _},
};

/// Arguments of `completions`.
#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// Shell to generate completions for
    shell: Shell,
}

/// Arguments of `manual`.
#[derive(Debug, Args)]
pub(crate) struct ManPagesArgs {
    /// Output directory, which receives one man page per command
    dir: PathBuf,
}

/// Prints the completion script for the selected shell.
pub(crate) fn print_completions(args: &CompletionsArgs) -> Result<(), ExitError> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command(), "heliograph", &mut script);
    match io::Write::write_all(&mut io::stdout(), &script) {
        // A broken pipe only means that the reader, such as `head`, exited early.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(ExitError::new(ExitReason::Unexpected, error))
        }
        _ => Ok(()),
    }
}

/// Writes one man page per command to the output directory.
pub(crate) fn write_man_pages(args: &ManPagesArgs) -> Result<(), ExitError> {
    clap_mangen::generate_to(command(), &args.dir)
        .with_context(|| format!("cannot write the man pages to {}", args.dir.display()))
        .or_exit(ExitReason::Configuration)
}
