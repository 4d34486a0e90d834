//! Finds the position of a key in a configuration file.

use std::path::Path;

use toml::de::{DeTable, DeValue};

/// Returns the position of a key in a configuration file, as `file:line:column`. `key` yields the
/// parts of the key's name, such as `client` and `listen`.
///
/// If the file does not contain the key, returns the position of the nearest enclosing section. If
/// there is no such section, returns only the file path.
pub(super) fn locate_key<'a>(
    path: &Path,
    text: &str,
    key: impl Iterator<Item = &'a str>,
) -> String {
    let path = path.display();
    let Ok(document) = DeTable::parse(text) else { return path.to_string() };
    let root = DeValue::Table(document.into_inner());
    let (mut value, mut offset) = (&root, None);
    for part in key {
        let found = match value {
            DeValue::Table(table) => {
                let found = table.iter().find(|(name, _)| name.get_ref() == part);
                found.map(|(name, value)| (name.span().start, value))
            }
            DeValue::Array(values) => {
                let found = part.parse().ok().and_then(|index: usize| values.get(index));
                found.map(|value| (value.span().start, value))
            }
            _ => None,
        };
        let Some((start, next)) = found else { break };
        (value, offset) = (next.get_ref(), Some(start));
    }
    let Some(before) = offset.and_then(|offset| text.get(..offset)) else {
        return path.to_string();
    };
    let line = before.matches('\n').count() + 1;
    let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
    format!("{path}:{line}:{column}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locates_key_or_nearest_enclosing_section() {
        let text = "[node]\nid = 1\n\n[[mesh.plans]]\nname = \"ä\"\n[client]\n  listen = 3\n";
        let locate = |key: &str| locate_key(Path::new("h.toml"), text, key.split('.'));
        assert_eq!(locate("node.id"), "h.toml:2:1");
        assert_eq!(locate("client.listen"), "h.toml:7:3");
        assert_eq!(locate("mesh.plans.0.name"), "h.toml:5:1");
        assert_eq!(locate("client.tls"), "h.toml:6:2");
        assert_eq!(locate("peer.listen"), "h.toml");
        assert_eq!(locate_key(Path::new("h.toml"), "=", "a".split('.')), "h.toml");
    }
}
