//! Loads every file that a node needs to start.
//!
//! The start, `serve --check`, `doctor` and the alarm `cannot-restart` all call [`load`], so they
//! cannot disagree about a file. The start has no other way to get its certificates and frontends.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};

use super::{
    certificate_renewal, certificates::Certificates, cluster_config::serving_cluster_config,
    data_location, self_issued::hash_files, storage_keys,
};
use crate::{
    config::{self, Config},
    data_dir::Intent,
    exit::{ExitError, ExitReason, OrExit as _},
    frontends::{self, AcmeFrontend, Frontends},
    outbound_proxy, private_ca,
};

/// The parts of a node that come from the files in its configuration.
pub(super) struct StartupFiles {
    pub(super) certificates: Certificates,
    pub(super) acme: Option<AcmeFrontend>,
    pub(super) frontends: Frontends,
    /// The reasons why some clients may reject the HTTPS certificate.
    warnings: Vec<String>,
}

/// Loads and validates all files that `config` refers to. Writes no file and opens no port.
pub(super) fn load(config: &Config, intent: Intent) -> Result<StartupFiles, ExitError> {
    data_location::check_data_dir(config, intent)?;
    let cluster = serving_cluster_config(config)?;
    let key_dir = data_location::data_dir_location(config).key_dir;
    storage_keys::check_wrapping_keys(&key_dir, config.storage.wrapping_key_file.as_deref())?;
    let load = || -> anyhow::Result<_> {
        cluster.validate()?;
        let roots = config.outbound.ca_file.as_deref().map(private_ca::load).transpose();
        roots.context("`outbound.ca-file`")?;
        outbound_proxy::load(config)?;
        let (certificates, warnings) = Certificates::load(config)?;
        let acme = frontends::build_acme(config)?;
        let security = certificates.client_security(config, acme.as_ref());
        let frontends = Frontends::load(config, acme.clone(), &security)?;
        Ok(StartupFiles { certificates, acme, frontends, warnings })
    };
    load().or_exit(ExitReason::Configuration)
}

/// Loads the files as a start would. Returns the reasons why some clients may reject the HTTPS
/// certificate.
pub(crate) fn validate_files(config: &Config) -> Result<Vec<String>, ExitError> {
    validate_files_for(config, data_location::serving_intent(config))
}

/// Validates the files like [`validate_files`], for a command with another `intent`.
pub(crate) fn validate_files_for(
    config: &Config,
    intent: Intent,
) -> Result<Vec<String>, ExitError> {
    Ok(load(config, intent)?.warnings)
}

/// Loads the configuration file, applies environment overrides, and fits the listen addresses to
/// the host.
pub(super) fn read_config(path: &Path) -> anyhow::Result<Config> {
    let mut environment = Vec::new();
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy().into_owned();
        let value = match value.into_string() {
            Err(_) if config::is_override(&name) => {
                return Err(anyhow!("environment variable {name}: the value is not valid UTF-8"));
            }
            value => value.unwrap_or_default(),
        };
        environment.push((name, value));
    }
    let mut config = config::load(path, environment)?;
    // This fails only if the kernel lacks IPv6. If IPv6 is merely disabled, `[::]` still serves IPv4.
    if tokio::net::TcpSocket::new_v6().is_err() {
        config.listen_on_ipv4_only();
    }
    Ok(config)
}

/// Finds out whether a running node could start again with the files as they are now.
#[derive(Clone)]
pub(super) struct RestartCheck {
    /// The configuration with which the node runs.
    running: Config,
    /// The configuration file, unless it is a pipe, which cannot be read again.
    config_file: Option<PathBuf>,
    /// The files of the last successful load, and the hash of their content.
    loaded: (Vec<PathBuf>, blake3::Hash),
}

impl RestartCheck {
    /// Records the content of the files. Call this before the start loads them.
    pub(super) fn new(config: &Config, config_file: &Path) -> Self {
        let config_file = config_file.is_file().then(|| config_file.to_owned());
        let loaded = fingerprint(config, config_file.clone());
        Self { running: config.clone(), config_file, loaded }
    }

    /// Returns the error with which a start would fail. Blocks while it reads the files.
    pub(super) fn run(&mut self) -> Result<(), ExitError> {
        if hash_files(&self.loaded.0) == self.loaded.1 {
            return Ok(());
        }
        // During an upgrade, the file may have keys that only the newly installed program knows.
        let is_upgraded = std::env::current_exe().is_ok_and(|program| !program.exists());
        let config = match self.config_file.as_deref().filter(|_| !is_upgraded) {
            Some(path) => read_config(path).or_exit(ExitReason::Configuration)?,
            None => self.running.clone(),
        };
        let config = Config { dev_nodes: self.running.dev_nodes.clone(), ..config };
        let loaded = fingerprint(&config, self.config_file.clone());
        validate_files(&config)?;
        self.loaded = loaded;
        Ok(())
    }
}

fn fingerprint(config: &Config, config_file: Option<PathBuf>) -> (Vec<PathBuf>, blake3::Hash) {
    let mut files = config.files();
    files.extend(config_file);
    files.push(certificate_renewal::renewed_file(config));
    let hash = hash_files(&files);
    (files, hash)
}
