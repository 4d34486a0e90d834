//! Loads the configuration file, applies environment overrides and validates the result.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
};

use figment::{
    Figment, Metadata, Profile, Provider,
    error::Kind,
    providers::Serialized,
    value::{Dict, Map, Value},
};

use super::{
    Config,
    deprecated::{self, Deprecation},
    drift, location,
    validate::{self, ValidationError},
};

/// Prefix of the environment variables that override configuration keys.
const ENV_PREFIX: &str = "HELIOGRAPH_";
/// Separator between section and key in an environment variable name. Variables without it are
/// ignored, because Kubernetes sets `HELIOGRAPH_SERVICE_HOST` for a service named `heliograph`.
const ENV_SEPARATOR: &str = "__";

/// Error returned when the configuration cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum ConfigError {
    /// The configuration file cannot be read.
    #[error("cannot read the configuration file {path}")]
    Read {
        /// The path of the configuration file that cannot be read.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The configuration has an unknown key, lacks a required key, or has a value of the wrong
    /// type.
    #[error("{location}: {problem}")]
    Parse {
        /// Where the configuration error is: either `file:line:column`, or the name of an
        /// environment variable.
        location: String,
        /// A description of the configuration error, which names the affected key.
        problem: String,
    },
    /// A configuration value has the right type, but is not allowed.
    #[error("{location}: {problem}")]
    Invalid {
        /// The path of the configuration file. If the file contains the invalid key, the path is
        /// followed by that key's line and column.
        location: String,
        /// The reason why the configuration value is not allowed.
        problem: ValidationError,
    },
}

/// Reads the file at `path`, applies overrides from `environment` and validates the result.
///
/// Relative paths are resolved against the file's directory.
///
/// # Errors
/// Returns the first error found, with its key and location.
pub(crate) fn load(
    path: &Path,
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<Config, ConfigError> {
    let text = std::fs::read_to_string(path)
        .map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
    let table: toml::Table = text.parse().map_err(|error: toml::de::Error| ConfigError::Parse {
        location: path.display().to_string(),
        problem: error.to_string(),
    })?;
    let mut file = Value::serialize(table).map_err(|error| ConfigError::Parse {
        location: path.display().to_string(),
        problem: error.to_string(),
    })?;
    let file_deprecations = deprecated::translate(&mut file).map_err(|conflict| {
        let key = if let Deprecation::Key { old, .. } = conflict { old } else { "" };
        ConfigError::Parse {
            location: location::locate_key(path, &text, key.split('.')),
            problem: conflict.conflict_message(),
        }
    })?;
    let locate = |key: &str| {
        let key = deprecated::key_as_written(key, &file_deprecations);
        location::locate_key(path, &text, key.split('.'))
    };
    let (overrides, env_deprecations) = env_overrides(environment)?;
    let figment = Figment::from(Serialized::defaults(file));
    let figment = overrides.into_iter().fold(figment, Figment::merge);
    let mut config: Config = figment.extract().map_err(|error| to_config_error(error, locate))?;
    config.deprecations = file_deprecations.iter().cloned().chain(env_deprecations).collect();
    config.explicit_keys =
        drift::BOOTSTRAP_KEYS.iter().copied().filter(|key| figment.contains(key)).collect();
    let base = path.parent().unwrap_or(Path::new("")).to_owned();
    config.paths_mut().for_each(|path| *path = base.join(&*path));
    validate::validate(&config).map_err(|problem| {
        // Extract the invalid key from the error message, in order to find its position in the
        // file. Every validation message starts with that key in backticks.
        let key = problem.to_string().split('`').nth(1).unwrap_or_default().to_owned();
        ConfigError::Invalid { location: locate(&key), problem }
    })?;
    Ok(config)
}

impl Config {
    fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        [
            &mut self.node.data_dir,
            &mut self.peer.certificate_file,
            &mut self.peer.private_key_file,
            &mut self.peer.ca_file,
        ]
        .into_iter()
        .chain(&mut self.client.certificate_file)
        .chain(&mut self.client.private_key_file)
        .chain(&mut self.admin.token_file)
        .chain(&mut self.calls.turn_secret_file)
        .chain(&mut self.acme.ca_file)
        .chain(&mut self.node.join_token_file)
        .chain(&mut self.storage.key_dir)
    }
}

/// Returns the name of the environment variable that overrides `key`.
pub(super) fn variable_name(key: &str) -> String {
    let suffix = key.replace('.', ENV_SEPARATOR).replace('-', "_").to_ascii_uppercase();
    format!("{ENV_PREFIX}{suffix}")
}

/// Returns the configuration values that the variables in `environment` set, with deprecated keys
/// translated to their current names. Also returns the deprecated names that were found.
fn env_overrides(
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<(Vec<EnvOverride>, Vec<Deprecation>), ConfigError> {
    let overrides =
        environment.into_iter().filter_map(|(name, value)| EnvOverride::new(name, &value));
    let mut overrides: Vec<_> = overrides.collect();
    let keys: BTreeSet<_> = overrides.iter().map(|variable| variable.key.clone()).collect();
    let mut deprecations = Vec::new();
    for EnvOverride { name, key, table } in &mut overrides {
        let to_error = |conflict: Deprecation| ConfigError::Parse {
            location: format!("environment variable {name}"),
            problem: conflict.conflict_message(),
        };
        for deprecation in deprecated::translate(table).map_err(to_error)? {
            deprecations.push(match deprecation {
                Deprecation::Key { old, new } if old == key.as_str() => {
                    let renamed =
                        Deprecation::Variable { old: name.clone(), new: variable_name(new) };
                    if keys.contains(new) {
                        return Err(to_error(renamed));
                    }
                    renamed
                }
                other => other,
            });
        }
    }
    Ok((overrides, deprecations))
}

/// An environment variable that overrides a configuration key.
struct EnvOverride {
    name: String,
    key: String,
    /// The environment variable's value, nested in tables so that it forms a configuration with
    /// only this one key.
    table: Value,
}

impl EnvOverride {
    fn new(name: String, value: &str) -> Option<Self> {
        let suffix = name.strip_prefix(ENV_PREFIX)?;
        if !suffix.contains(ENV_SEPARATOR) {
            return None;
        }
        let key = suffix.replace(ENV_SEPARATOR, ".").replace('_', "-").to_ascii_lowercase();
        // Keep the cluster id as a string, even if it consists only of decimal digits.
        let value = if key == "cluster.id" {
            Value::from(value)
        } else {
            value.parse().unwrap_or_else(|never| match never {})
        };
        let table = figment::util::nest(&key, value);
        Some(Self { name, key, table })
    }
}

impl Provider for EnvOverride {
    fn metadata(&self) -> Metadata {
        Metadata::from("environment variable", figment::Source::Custom(self.name.clone()))
    }

    fn data(&self) -> Result<Map<Profile, Dict>, figment::Error> {
        Ok(Profile::Default.collect(self.table.clone().into_dict().unwrap_or_default()))
    }
}

/// Converts a figment error into a [`ConfigError`] with a location and a readable message.
fn to_config_error(errors: figment::Error, locate: impl Fn(&str) -> String) -> ConfigError {
    // A figment error can hold several errors. Report the last one, which is the cause of the
    // others.
    let count = errors.count();
    let error = errors.clone().into_iter().nth(count - 1).unwrap_or(errors);
    let variable = error
        .metadata
        .as_ref()
        .and_then(|metadata| metadata.source.as_ref())
        .and_then(|source| source.custom().map(str::to_owned));
    let location = match variable {
        Some(name) => format!("environment variable {name}"),
        None => {
            // For an unknown key, the path in the error does not always end with that key. Append
            // the key if needed, so that its line in the file can be found.
            let unknown = match &error.kind {
                Kind::UnknownField(field, _) if error.path.last() != Some(field) => Some(field),
                _ => None,
            };
            locate(&Vec::from_iter(error.path.iter().chain(unknown).cloned()).join("."))
        }
    };
    ConfigError::Parse { location, problem: describe_error(&error) }
}

fn describe_error(error: &figment::Error) -> String {
    let key = error.path.join(".");
    match &error.kind {
        Kind::UnknownField(field, expected) => {
            // The path in the error may or may not end with the unknown key. Remove the key if it
            // is there, to get the name of the section.
            let section = key.strip_suffix(field.as_str()).unwrap_or(&key).trim_end_matches('.');
            let expected = expected.join(", ");
            if section.is_empty() {
                format!("unknown section `{field}`; valid sections: {expected}")
            } else {
                format!("unknown key `{section}.{field}`; valid keys in `{section}`: {expected}")
            }
        }
        Kind::MissingField(field) if key.is_empty() => {
            format!("the section `{field}` is missing")
        }
        Kind::MissingField(field) => format!("`{key}.{field}` is missing"),
        Kind::UnknownVariant(variant, expected) => {
            let expected = expected.join("\" or \"");
            format!("`{key}` is \"{variant}\"; write \"{expected}\"")
        }
        kind if key.is_empty() => kind.to_string(),
        kind => format!("`{key}`: {kind}"),
    }
}
