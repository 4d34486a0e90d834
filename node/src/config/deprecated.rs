//! Translates deprecated names of configuration keys and values to their current names.
//!
//! The configuration file and each environment variable are translated before they are merged. An
//! environment variable therefore overrides the file even if one uses the old name and the other
//! uses the new name.

use std::fmt;

use figment::value::{Dict, Value};

use super::schema::KEYS;

/// The configuration key whose value is a list of other configuration keys. Deprecated key names in
/// that list must be translated too.
const IGNORE_DRIFT: &str = "cluster.ignore-drift";

/// A deprecated name that the configuration uses. Its `Display` output is a warning that gives the
/// new name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Deprecation {
    /// The configuration file uses the deprecated key `old` instead of `new`.
    Key { old: &'static str, new: &'static str },
    /// The environment variable `old` is set, but is deprecated. Its new name is `new`.
    Variable { old: String, new: String },
    /// The configuration key `key` has the deprecated value `old` instead of `new`.
    Value { key: &'static str, old: &'static str, new: &'static str },
}

impl Deprecation {
    /// Returns the error message for a configuration that sets both this deprecated name and the
    /// name that replaces it.
    pub(super) fn conflict_message(&self) -> String {
        let (old, new) = match self {
            Self::Key { old, new } | Self::Value { old, new, .. } => (*old, *new),
            Self::Variable { old, new } => (old.as_str(), new.as_str()),
        };
        format!("`{old}` and its replacement `{new}` are both set; remove `{old}`")
    }
}

impl fmt::Display for Deprecation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key { old, new } => {
                write!(f, "configuration key `{old}` is deprecated; use `{new}`")
            }
            Self::Variable { old, new } => {
                write!(f, "environment variable `{old}` is deprecated; use `{new}`")
            }
            Self::Value { key, old, new } => {
                write!(f, "the value \"{old}\" of `{key}` is deprecated; use \"{new}\"")
            }
        }
    }
}

/// Returns the renamed configuration keys, as `(deprecated name, current name)`.
pub(super) fn renamed_keys() -> impl Iterator<Item = (&'static str, &'static str)> {
    KEYS.iter().filter_map(|key| Some((key.deprecated_name()?, key.name.as_str())))
}

/// Returns the renamed values, as `(key, deprecated value, current value)`.
pub(super) fn renamed_values() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    KEYS.iter().flat_map(|key| key.deprecated_values().map(|(old, new)| (&*key.name, old, new)))
}

/// Replaces the deprecated keys and values in `config` and returns the replacements made.
///
/// # Errors
/// Returns the first deprecated key whose replacement is set as well.
pub(super) fn translate(config: &mut Value) -> Result<Vec<Deprecation>, Deprecation> {
    let mut found = Vec::new();
    for (old, new) in renamed_keys() {
        match rename_key(config, old, new) {
            Ok(true) => found.push(Deprecation::Key { old, new }),
            Ok(false) => {}
            Err(BothSet) => return Err(Deprecation::Key { old, new }),
        }
    }
    let key_names = renamed_keys().map(|(old, new)| (IGNORE_DRIFT, old, new));
    for (key, old, new) in renamed_values().chain(key_names) {
        if find_mut(config, key).is_some_and(|value| replace_value(value, old, new)) {
            found.push(Deprecation::Value { key, old, new });
        }
    }
    Ok(found)
}

/// Returns the deprecated name of `key` if the configuration file uses that name, and `key`
/// otherwise. Error messages need this name to find the right line in the file.
pub(super) fn key_as_written(key: &str, deprecations: &[Deprecation]) -> String {
    let renamed = deprecations.iter().find_map(|deprecation| match deprecation {
        Deprecation::Key { old, new } => key.strip_prefix(new).map(|rest| format!("{old}{rest}")),
        _ => None,
    });
    renamed.unwrap_or_else(|| key.to_owned())
}

/// The error for a configuration that sets both a deprecated key and the key that replaces it.
struct BothSet;

/// Renames the configuration key `old` to `new` inside `parent`. Both are paths such as
/// `limits.ttl-max`. Inside an array of tables, the key is renamed in every table. Returns `true`
/// if `old` was set.
fn rename_key(parent: &mut Value, old: &str, new: &str) -> Result<bool, BothSet> {
    let table = match parent {
        Value::Dict(_, table) => table,
        Value::Array(_, items) => {
            return items
                .iter_mut()
                .try_fold(false, |found, item| Ok(rename_key(item, old, new)? || found));
        }
        _ => return Ok(false),
    };
    let (value, target, key) = match (old.split_once('.'), new.split_once('.')) {
        (Some((from, old)), Some((to, new))) if from == to => {
            return table.get_mut(from).map_or(Ok(false), |child| rename_key(child, old, new));
        }
        (Some((from, old)), Some((to, new))) => {
            let value = table.get_mut(from).and_then(as_table).and_then(|from| from.remove(old));
            let Some(value) = value else { return Ok(false) };
            let section = table.entry(to.to_owned()).or_insert_with(|| Dict::new().into());
            // The section for the new key may not be a TOML table. Do not report that here, because
            // parsing the configuration reports it later.
            let Some(section) = as_table(section) else { return Ok(true) };
            (value, section, new)
        }
        _ => {
            let Some(value) = table.remove(old) else { return Ok(false) };
            (value, table, new)
        }
    };
    target.insert(key.to_owned(), value).map_or(Ok(true), |_| Err(BothSet))
}

/// Replaces the string `old` with `new` in a configuration value, or in each element if the value
/// is an array. Returns `true` if `old` was found.
fn replace_value(value: &mut Value, old: &str, new: &str) -> bool {
    match value {
        Value::String(_, text) if text == old => {
            new.clone_into(text);
            true
        }
        Value::Array(_, items) => {
            let mut found = false;
            for item in items {
                found |= replace_value(item, old, new);
            }
            found
        }
        _ => false,
    }
}

fn find_mut<'a>(config: &'a mut Value, key: &str) -> Option<&'a mut Value> {
    key.split('.').try_fold(config, |value, name| as_table(value)?.get_mut(name))
}

fn as_table(value: &mut Value) -> Option<&mut Dict> {
    match value {
        Value::Dict(_, table) => Some(table),
        _ => None,
    }
}
