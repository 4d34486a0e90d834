//! Combines command-line options with a context, to decide which admin API a command calls.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};

use super::args::AdminArgs;
use crate::{
    cli::{console::shell_word, context::ClusterContext, one_server},
    server_dir::ServerDir,
};

/// The default URL of the admin API. A node on this machine listens there if it uses the
/// configuration that `init-tls` generates.
const DEFAULT_ADMIN_URL: &str = "http://127.0.0.1:7401";
/// The admin token of a node that was installed on this machine from a package.
const DEFAULT_TOKEN_FILE: &str = "/etc/heliograph/admin-token";

/// The URLs of a cluster's admin API, and the files that are needed to call it.
pub(super) struct Endpoints {
    pub(super) urls: Vec<String>,
    pub(super) token_file: PathBuf,
    pub(super) ca_file: Option<PathBuf>,
}

impl Endpoints {
    pub(super) fn from_args(args: &AdminArgs) -> anyhow::Result<Self> {
        if let Some(server) = find_single_server(args)? {
            let (url, token_file) = one_server::admin_endpoint(&server)?;
            return Ok(Self { urls: vec![url], token_file, ca_file: None });
        }
        let local_token = Some(Path::new(DEFAULT_TOKEN_FILE)).filter(|path| path.exists());
        let (context, default_token) = match args.url.is_empty() {
            true => (find_context(args, local_token.is_some())?, local_token),
            // The local node's token is not sent to a URL that may belong to another cluster.
            false => (args.context.find_for_urls(&args.url, |it| &it.admin_urls)?, None),
        };
        let (default_urls, default_token, default_ca) = match context {
            Some(context) if context.settings.admin_urls.is_empty() => bail!(
                "context {:?} has no admin access: select another context with --context, or pass \
                 --url and --token-file",
                context.name
            ),
            Some(ClusterContext { settings, token_file, .. }) => {
                (settings.admin_urls, Some(token_file), settings.ca_file)
            }
            None => (vec![DEFAULT_ADMIN_URL.to_owned()], default_token.map(Path::to_owned), None),
        };
        let missing_token = match args.url.is_empty() {
            true => {
                "no cluster specified: run `heliograph dev` in another terminal, save a cluster \
                 with `heliograph context add`, or pass --url and --token-file. For a node \
                 installed from a package, run this command as root. For a server that was started \
                 with --data-dir, pass the same --data-dir"
            }
            false => "no context has an admin token for this --url: pass --token-file",
        };
        Ok(Self {
            urls: if args.url.is_empty() { default_urls } else { args.url.clone() },
            token_file: args.token_file.clone().or(default_token).context(missing_token)?,
            ca_file: args.ca_file.clone().or(default_ca),
        })
    }
}

/// Returns the server that `serve --domain` set up, if the command is meant for that server.
fn find_single_server(args: &AdminArgs) -> anyhow::Result<Option<ServerDir>> {
    if !args.url.is_empty() || args.token_file.is_some() {
        return Ok(None);
    }
    if let Some(dir) = &args.context.data_dir {
        return Ok(Some(ServerDir::new(dir)).filter(ServerDir::has_config));
    }
    let Some(server) = ServerDir::find() else { return Ok(None) };
    if args.context.selected()?.is_some() || Path::new(DEFAULT_TOKEN_FILE).exists() {
        return Ok(None);
    }
    if args.context.find()?.is_some() {
        bail!(
            "this machine has both a server and a development cluster: pass --data-dir {} for the \
             server, or --context dev",
            shell_word(&server.path().to_string_lossy())
        );
    }
    Ok(Some(server))
}

/// Returns the context for a command without `--url`. Returns `None` if the command is meant for
/// the node on this machine.
fn find_context(args: &AdminArgs, has_local_node: bool) -> anyhow::Result<Option<ClusterContext>> {
    let selected = args.context.selected()?;
    // The token may belong to another cluster. Without a context, it is for the local node.
    if let Some(ClusterContext { name, .. }) = &selected
        && args.token_file.is_some()
        && !args.context.is_explicit()
    {
        bail!(
            "--token-file does not say which cluster to use: add --context {name}, or add --url \
             {DEFAULT_ADMIN_URL} for the node on this machine"
        );
    }
    if selected.is_some() || args.token_file.is_some() {
        return Ok(selected);
    }
    let dev = args.context.find()?;
    if dev.is_some() && has_local_node {
        bail!(
            "this machine has both an installed node and a development cluster: pass --token-file \
             {DEFAULT_TOKEN_FILE} for the node, or --context dev"
        );
    }
    Ok(dev)
}
