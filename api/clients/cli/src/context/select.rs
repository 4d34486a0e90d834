//! Decides which context a command uses.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::Args;

use super::{
    dev_cluster::DevCluster,
    store::{ContextSettings, ContextStore, DEVICES_DIR},
};

/// The name of the built-in context, which stands for the running `heliograph dev` cluster.
pub(super) const DEV_CONTEXT: &str = "dev";
/// The example devices of a development cluster. Commands act as the first one by default.
pub const EXAMPLE_DEVICES: [&str; 2] = ["alice", "bob"];
/// Maximum length of a context name or device id that is used as a file name. File systems allow
/// 255 bytes, which leaves room for extensions.
const MAX_FILE_NAME_BYTES: usize = 64;

/// The options that select the cluster that a command connects to.
#[derive(Debug, Clone, Default, Args)]
pub struct ContextArgs {
    /// Name of the connection settings saved with `heliograph context` (default: the name selected
    /// with `context use`, or else the running `heliograph dev` cluster)
    #[arg(long, value_name = "NAME", env = "HELIOGRAPH_CONTEXT", value_parser = parse_name)]
    pub context: Option<String>,
    /// Connect to the `heliograph dev` cluster that runs in this data directory
    ///
    /// Commands that use the admin API also accept the data directory of
    /// `heliograph serve --domain`.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
}

impl ContextArgs {
    /// Returns the context that the user selected with an option or with `context use`.
    pub fn selected(&self) -> anyhow::Result<Option<ClusterContext>> {
        if let Some(dir) = &self.data_dir {
            return Ok(Some(DevCluster::open(dir)?.into()));
        }
        let name = match (&self.context, ContextStore::open()) {
            (Some(name), _) => Some(name.clone()),
            (None, Ok(store)) => store.current()?,
            // A system user without a home directory has no saved contexts.
            (None, Err(_)) => None,
        };
        name.as_deref().map(ClusterContext::load).transpose()
    }

    /// Returns `true` if an option selects the context, and not `context use` or a default.
    pub fn is_explicit(&self) -> bool {
        self.context.is_some() || self.data_dir.is_some()
    }

    /// Returns the selected context, or else the running development cluster.
    pub fn find(&self) -> anyhow::Result<Option<ClusterContext>> {
        match self.selected()? {
            Some(context) => Ok(Some(context)),
            None => Ok(DevCluster::find()?.map(ClusterContext::from)),
        }
    }

    /// Returns the context for a command that was given `urls`, if they all belong to that context.
    /// `known_urls` returns the context's URLs for the same API.
    ///
    /// A context's credentials are therefore never sent to another cluster.
    ///
    /// # Errors
    /// Fails if an option selects a context to which the URLs do not belong.
    pub fn find_for_urls(
        &self,
        urls: &[String],
        known_urls: impl Fn(&ContextSettings) -> &Vec<String>,
    ) -> anyhow::Result<Option<ClusterContext>> {
        let foreign_url = |context: &ClusterContext| {
            let known = known_urls(&context.settings);
            let is_known = |url: &str| {
                known.iter().any(|known| known.trim_end_matches('/') == url.trim_end_matches('/'))
            };
            urls.iter().find(|url| !is_known(url))
        };
        if !self.is_explicit() {
            // A command with all of its options must work even if the current context is broken.
            return Ok(self.find().ok().flatten().filter(|found| foreign_url(found).is_none()));
        }
        let context = self.selected()?;
        if let Some(context) = &context
            && let Some(url) = foreign_url(context)
        {
            bail!(
                "{url} is not a URL of context {:?}: choose either the context or the URL, and \
                 check the HELIOGRAPH_* environment variables",
                context.name
            );
        }
        Ok(context)
    }

    /// Returns the development cluster, for a command that saved contexts have no settings for.
    /// `options` names the options with which the command connects to another cluster.
    pub fn dev_cluster(&self, options: &str) -> anyhow::Result<DevCluster> {
        let Some(ClusterContext { name, dev, .. }) = self.find()? else {
            bail!(
                "no cluster specified: run `heliograph dev` in another terminal, or pass {options}"
            )
        };
        dev.with_context(|| {
            format!(
                "context {name:?} has no settings for this command: pass {options}, or pass \
                 --context dev to use a development cluster"
            )
        })
    }
}

/// A saved context or a running development cluster, ready for use by a command.
pub struct ClusterContext {
    /// The name of the context.
    pub name: String,
    /// The values that the context provides for command-line options.
    pub settings: ContextSettings,
    /// The file with the admin token. It exists only if the context has admin URLs.
    pub token_file: PathBuf,
    /// The directory that holds the keys and contacts of the context's devices.
    pub devices_dir: PathBuf,
    /// The development cluster, or `None` for a saved context.
    pub dev: Option<DevCluster>,
}

impl ClusterContext {
    /// Loads a saved context, or the running development cluster if `name` is `dev`.
    pub(super) fn load(name: &str) -> anyhow::Result<Self> {
        if name == DEV_CONTEXT {
            let not_running = "`heliograph dev` is not running: start it in another terminal";
            return Ok(DevCluster::find()?.context(not_running)?.into());
        }
        let store = ContextStore::open()?;
        Ok(Self {
            name: name.to_owned(),
            settings: store.load(name)?,
            token_file: store.token_file(name),
            devices_dir: store.devices_dir(name),
            dev: None,
        })
    }

    /// Returns the path of the key file of `device`. The file may not exist yet.
    pub fn key_file(&self, device: &str) -> PathBuf {
        match &self.settings {
            ContextSettings { device: Some(id), key_file: Some(path), .. } if id == device => {
                path.clone()
            }
            _ => key_file_in(&self.devices_dir, device),
        }
    }
}

impl From<DevCluster> for ClusterContext {
    fn from(dev: DevCluster) -> Self {
        Self {
            name: DEV_CONTEXT.to_owned(),
            settings: ContextSettings {
                urls: dev.urls(|node| &node.http_url),
                device: Some(EXAMPLE_DEVICES[0].to_owned()),
                admin_urls: dev.urls(|node| &node.admin_url),
                ..ContextSettings::default()
            },
            token_file: dev.admin_token_file.clone(),
            devices_dir: dev.dir.join(DEVICES_DIR),
            dev: Some(dev),
        }
    }
}

/// Validates the name of a context.
pub(super) fn parse_name(name: &str) -> Result<String, String> {
    if is_safe_file_name(name) {
        return Ok(name.to_owned());
    }
    Err(format!("expected up to {MAX_FILE_NAME_BYTES} lowercase letters, digits, `-`, `_` or `.`"))
}

/// Returns the path of a device's key file in `dir`. Different devices get different paths.
fn key_file_in(dir: &Path, device: &str) -> PathBuf {
    if is_safe_file_name(device) {
        return dir.join(format!("{device}.key"));
    }
    dir.join(format!("+{}.key", &blake3::hash(device.as_bytes()).to_hex()[..32]))
}

/// Returns `true` if `name` can be used as a file name. Uppercase letters are excluded, because
/// some file systems ignore case.
fn is_safe_file_name(name: &str) -> bool {
    let is_safe = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.');
    (1..=MAX_FILE_NAME_BYTES).contains(&name.len())
        && !name.starts_with('.')
        && name.bytes().all(is_safe)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn key_files_stay_in_their_directory_and_do_not_collide() {
        let dir = Path::new("/keys");
        let devices = ["bob", "Bob", "../bob", "b/ob", "b_ob", "..", &"b".repeat(300)];
        let paths = devices.map(|device| key_file_in(dir, device));
        assert_eq!(paths[0], Path::new("/keys/bob.key"));
        assert!(paths.iter().all(|path| path.parent() == Some(dir)), "{paths:?}");
        let names = paths.iter().map(|path| path.to_str().unwrap().to_lowercase());
        assert_eq!(BTreeSet::from_iter(names).len(), devices.len());
    }

    #[test]
    fn context_name_cannot_be_a_path() {
        for name in ["", ".", "..", "../x", "a/b", "/etc"] {
            assert!(parse_name(name).is_err(), "{name}");
        }
        assert!(parse_name("relay.example.org").is_ok());
    }
}
