//! `heliograph context`: saves, selects and shows contexts.

use std::path::{self, Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::{ArgGroup, Args, Subcommand};
use heliograph_client::{AdminClient, Client, ClientConfig};
use heliograph_cluster_api::model::DeviceId;

use super::{
    dev_cluster::running_dirs,
    select::{ContextArgs, DEV_CONTEXT, parse_name},
    store::{ContextSettings, ContextStore},
};
use crate::{
    console::outln,
    exit::{ExitError, ExitReason, OrExit as _},
    fs_util,
    table::Table,
};

/// The subcommands of `context`.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "A context holds a cluster's URLs and your credentials for it, so that commands \
        need no connection options. Contexts are stored in ~/.config/heliograph (or below \
        $XDG_CONFIG_HOME). The built-in context `dev` is the running `heliograph dev` \
        cluster.\n\nTo choose a cluster, a command uses the first of these that is present: \
        --data-dir, --context, $HELIOGRAPH_CONTEXT, the context selected with `context use`, and \
        a running `heliograph dev`. A command sends a context's credentials only to the URLs \
        that are saved in that context."
)]
pub enum ContextCommand {
    /// Save a cluster's URLs and your credentials under a name
    Add(AddArgs),
    /// Make a context the current one, which commands use by default
    Use {
        /// Name of a saved context, or `dev`
        #[arg(value_name = "NAME", value_parser = parse_name)]
        name: String,
    },
    /// List the contexts, and mark the current one with `*`
    List,
    /// Show the cluster, device and files that commands would use
    Show(ContextArgs),
    /// Stop using the current context by default
    Unset,
    /// Delete a context and its admin token; the private keys of its devices are kept
    Remove {
        /// Name of the saved context to delete
        #[arg(value_name = "NAME", value_parser = parse_name)]
        name: String,
    },
}

/// Arguments of `context add`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("urls").args(["url", "admin_url"]).required(true).multiple(true))]
pub struct AddArgs {
    /// Name of the new context, such as `production`
    #[arg(value_name = "NAME", value_parser = parse_name)]
    name: String,
    /// Comma-separated node URLs for client commands such as `send`, tried in order
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    #[arg(value_parser = crate::values::item::<String>)]
    url: Vec<String>,
    /// Id of the device that client commands act as by default
    #[arg(long, value_name = "ID", requires = "url")]
    device: Option<String>,
    /// File that holds the device's private key (default: a new key file, created on first use)
    #[arg(long, value_name = "FILE", requires = "device")]
    key_file: Option<PathBuf>,
    /// Public host name of the cluster; needed only if --url uses another name, such as the address
    /// of one node
    #[arg(long, value_name = "HOST", requires = "url")]
    gateway_name: Option<String>,
    /// Comma-separated admin API URLs for operator commands such as `cluster status`
    #[arg(long, value_name = "URL", value_delimiter = ',', requires = "token_file")]
    #[arg(value_parser = crate::values::item::<String>)]
    admin_url: Vec<String>,
    /// File that contains the admin token; the context keeps a copy that only you can read
    #[arg(long, value_name = "FILE", requires = "admin_url")]
    token_file: Option<PathBuf>,
    /// CA certificate (PEM) for verifying the nodes' TLS certificates, such as the client-ca.crt
    /// that `heliograph init-tls` creates
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Also make the new context the current one
    #[arg(long = "use")]
    make_current: bool,
}

/// Runs `heliograph context`.
pub fn run(command: &ContextCommand) -> Result<(), ExitError> {
    let result = ContextStore::open().and_then(|store| match command {
        ContextCommand::Add(args) => add(&store, args),
        ContextCommand::Use { name } => make_current(&store, name),
        ContextCommand::List => list(&store),
        ContextCommand::Show(context) => show(context),
        ContextCommand::Unset => unset(&store),
        ContextCommand::Remove { name } => remove(&store, name),
    });
    result.or_exit(ExitReason::Configuration)
}

fn add(store: &ContextStore, args: &AddArgs) -> anyhow::Result<()> {
    let name = &args.name;
    if name == DEV_CONTEXT {
        bail!("the name {name:?} is reserved for `heliograph dev`: choose another name");
    }
    let token =
        args.token_file.as_deref().map(fs_util::read_secret).transpose().context("--token-file")?;
    let token = token.as_ref().map(|token| token.as_str());
    validate(args, token.unwrap_or_default())?;
    let absolute = |path: &Option<PathBuf>| path.as_ref().map(path::absolute).transpose();
    let settings = ContextSettings {
        urls: args.url.clone(),
        ca_file: absolute(&args.ca_file).context("--ca-file")?,
        gateway_name: args.gateway_name.clone(),
        device: args.device.clone(),
        key_file: absolute(&args.key_file).context("--key-file")?,
        admin_urls: args.admin_url.clone(),
    };
    store.add(name, &settings, token)?;
    outln!("Saved context {name:?}.");
    if args.make_current {
        return make_current(store, name);
    }
    outln!("To use it, pass --context {name}, or run `heliograph context use {name}`.");
    Ok(())
}

/// Checks the options of a new context without connecting to the cluster.
fn validate(args: &AddArgs, token: &str) -> anyhow::Result<()> {
    if let Some(device) = &args.device {
        DeviceId::new(device).with_context(|| format!("--device {device:?}"))?;
    }
    let mut config = ClientConfig::default();
    if let Some(path) = &args.ca_file {
        config.roots_pem = fs_util::read_pem(path).context("--ca-file")?.into();
    }
    for url in &args.url {
        Client::new(url, &config).with_context(|| format!("--url {url}"))?;
    }
    for url in &args.admin_url {
        AdminClient::new(url, token, &config).with_context(|| format!("--admin-url {url}"))?;
    }
    Ok(())
}

fn make_current(store: &ContextStore, name: &str) -> anyhow::Result<()> {
    if name != DEV_CONTEXT {
        store.load(name)?;
    }
    store.set_current(Some(name))?;
    outln!("The current context is now {name:?}.");
    Ok(())
}

fn unset(store: &ContextStore) -> anyhow::Result<()> {
    store.set_current(None)?;
    outln!("There is no current context. Commands use a running `heliograph dev` by default.");
    Ok(())
}

fn remove(store: &ContextStore, name: &str) -> anyhow::Result<()> {
    if name == DEV_CONTEXT {
        bail!("context {name:?} is built in, and cannot be removed");
    }
    store.remove(name)?;
    outln!("Removed context {name:?}.");
    let devices = store.devices_dir(name);
    if devices.exists() {
        outln!("Its device keys and contacts are kept in {}.", devices.display());
    }
    if store.current()?.as_deref() == Some(name) {
        unset(store)?;
    }
    Ok(())
}

fn list(store: &ContextStore) -> anyhow::Result<()> {
    let running = Vec::from_iter(running_dirs().iter().map(|dir| dir.display().to_string()));
    let dev = match running.is_empty() {
        true => "`heliograph dev` (not running)".to_owned(),
        false => format!("`heliograph dev` in {}", running.join(", ")),
    };
    let mut rows = vec![(DEV_CONTEXT.to_owned(), dev)];
    for name in store.names()? {
        let cluster = match store.load(&name) {
            Ok(settings) if settings.urls.is_empty() => settings.admin_urls.join(","),
            Ok(settings) => settings.urls.join(","),
            Err(error) => format!("({error})"),
        };
        rows.push((name, cluster));
    }
    let current = store.current()?;
    let row = |(name, cluster): (String, String)| {
        let marker = if current.as_ref() == Some(&name) { '*' } else { ' ' };
        [format!("{marker} {name}"), cluster]
    };
    outln!("{}", Table::new(["  NAME", "CLUSTER"]).format(rows.into_iter().map(row)));
    Ok(())
}

fn show(args: &ContextArgs) -> anyhow::Result<()> {
    let context = args.find()?.context(
        "there is no current context: run `heliograph dev`, or select one with `heliograph \
         context use`",
    )?;
    let settings = &context.settings;
    let path = |path: &Path| path.display().to_string();
    let urls = |urls: &[String]| (!urls.is_empty()).then(|| urls.join(","));
    let rows = [
        ("context", Some(context.name.clone())),
        ("data directory", context.dev.as_ref().map(|dev| path(&dev.dir))),
        ("URLs", urls(&settings.urls)),
        ("gateway name", settings.gateway_name.clone()),
        ("CA file", settings.ca_file.as_deref().map(path)),
        ("device", settings.device.clone()),
        ("key file", settings.device.as_ref().map(|device| path(&context.key_file(device)))),
        ("admin URLs", urls(&settings.admin_urls)),
        ("token file", urls(&settings.admin_urls).map(|_| path(&context.token_file))),
    ];
    for (label, value) in rows {
        if let Some(value) = value {
            outln!("{label:14}  {value}");
        }
    }
    Ok(())
}
