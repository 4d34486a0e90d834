//! `heliograph serve --domain`: sets up a single server and runs it.
//!
//! - [`setup`]: creates the files that are missing in the server's directory.
//! - [`config_file`]: the text of the configuration file.
//! - [`banner`]: the messages that tell the operator what happens and what to do next.

mod banner;
mod config_file;
mod setup;

use std::path::{self, PathBuf};

use anyhow::{Context as _, anyhow};

use crate::{
    exit::{ExitError, ExitReason, OrExit as _},
    serve::{self, Domain, ServeArgs},
    server_dir::ServerDir,
};

/// Runs `heliograph serve`. With `--domain`, first sets up the server's directory.
pub(crate) fn run(args: &ServeArgs) -> Result<(), ExitError> {
    match (&args.domain, &args.config) {
        (Some(domain), _) => run_domain(args, domain),
        (None, Some(config_file)) => serve::run(args, config_file, &|_, _| {}),
        (None, None) => unreachable!("clap requires --domain or --config"),
    }
}

fn run_domain(args: &ServeArgs, domain: &Domain) -> Result<(), ExitError> {
    let dir = match &args.data_dir {
        Some(dir) => ServerDir::new(path::absolute(dir).context("--data-dir")?),
        None => ServerDir::for_current_user()
            .context("this user has no home directory; choose a directory with --data-dir")
            .or_exit(ExitReason::Configuration)?,
    };
    let change = setup::set_up(&dir, domain)?;
    let config = serve::load_config(&dir.config_file())?;
    setup::check_acme_names(&dir, domain, &config)?;
    banner::print_change(&dir, domain, &config, &change);
    serve::run(args, &dir.config_file(), &|config, event| {
        banner::print_event(&dir, domain, config, event);
    })
}

/// Returns the URL of the admin API and the token file of the server in `dir`.
pub(crate) fn admin_endpoint(dir: &ServerDir) -> anyhow::Result<(String, PathBuf)> {
    let path = dir.config_file();
    let admin = serve::load_config(&path).map_err(|error| anyhow!("{error}"))?.admin;
    let path = path.display();
    let url = admin.plaintext_url().with_context(|| {
        format!("the admin API in {path} uses HTTPS; pass --url, --token-file and --ca-file")
    });
    let token_file = admin.token_file.with_context(|| {
        format!("the admin API is disabled; set `admin.token-file` in {path} and restart")
    });
    Ok((url?, token_file?))
}
