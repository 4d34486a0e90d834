//! The command line as packages bring it along: pages for `man`, completions for shells.

use std::{io, path::PathBuf};

use anyhow::Context as _;
use clap::{Args, CommandFactory as _};
use clap_complete::Shell;

use crate::{
    cli::Cli,
    exit::{ExitError, ExitReason, OrExit as _},
};

/// Arguments of `completions`.
#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// For which shell: `heliograph completions bash > /etc/bash_completion.d/heliograph`
    shell: Shell,
}

/// Arguments of `manual`.
#[derive(Debug, Args)]
pub(crate) struct ManPagesArgs {
    /// Where to put them: a page for each command
    dir: PathBuf,
}

/// Runs `completions`.
pub(crate) fn print_completions(args: &CompletionsArgs) -> Result<(), ExitError> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "heliograph", &mut script);
    match io::Write::write_all(&mut io::stdout(), &script) {
        // Whoever reads has seen enough.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(ExitError::new(ExitReason::Unexpected, error))
        }
        _ => Ok(()),
    }
}

/// Runs `manual`.
pub(crate) fn write_man_pages(args: &ManPagesArgs) -> Result<(), ExitError> {
    clap_mangen::generate_to(Cli::command(), &args.dir)
        .with_context(|| format!("cannot write the manual to {}", args.dir.display()))
        .or_exit(ExitReason::Configuration)
}
