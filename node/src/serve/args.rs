//! Command-line arguments of `serve`.

use std::path::PathBuf;

use clap::Args;

use super::domain::Domain;

/// Arguments of `serve`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("source").required(true).args(["domain", "config"]))]
#[command(after_help = "Environment variables override any configuration key. For example, \
     HELIOGRAPH_CLIENT__LISTEN sets client.listen and HELIOGRAPH_NODE__DATA_DIR sets \
     node.data-dir. All keys are listed in docs/reference/configuration.md.")]
pub(crate) struct ServeArgs {
    /// Set up and run a single server that clients reach under this DNS name
    ///
    /// The first start creates the configuration, certificates and admin token in the data
    /// directory. For a public name, the server listens on port 443 and gets its certificate from
    /// Let's Encrypt. By using a public name, you accept the terms of service of Let's Encrypt. For
    /// localhost, another private name or an IP address, the server listens on port 8443 and signs
    /// its own certificate.
    #[arg(long, value_name = "NAME")]
    pub(crate) domain: Option<Domain>,
    /// Directory in which a server started with --domain keeps its data
    ///
    /// The default is `/var/lib/heliograph` if you are root or own that directory. For other users,
    /// the default is `~/.local/share/heliograph/server`.
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Run the node that this TOML configuration file describes
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Validate the configuration and the files that it refers to, and then exit
    ///
    /// With --domain, the command first creates the configuration if it does not exist.
    #[arg(long)]
    pub(crate) check: bool,
    /// Shut down when standard input is closed; `heliograph dev` uses this so that its nodes stop
    /// when it exits
    #[arg(long, hide = true)]
    pub(crate) until_stdin_ends: bool,
    /// Serve the demo of the nodes with these URLs, whose page can kill this node; only for
    /// `heliograph dev`
    #[arg(long, hide = true, requires = "until_stdin_ends", num_args = 1.., value_name = "URL")]
    pub(crate) dev_nodes: Vec<String>,
}
