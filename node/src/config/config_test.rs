//! Configuration: what is read, what is refused and with which words, what is documented.

use std::{collections::BTreeMap, path::Path};

use serde_json::Value;

use super::*;

const CLUSTER: &str = r#"
[cluster]
id = "000102030405060708090a0b0c0d0e0f"
members = [
  { id = 1, address = "a.example:7400" },
  { id = 2, address = "10.0.0.2:7400" },
  { id = 3, address = "[fd00::3]:7400" },
]
"#;
const NODE: &str = "[node]\nid = 2\ndata-dir = \"data\"\n";
const PEER: &str =
    "[peer]\ncertificate-file = \"n.crt\"\nprivate-key-file = \"n.key\"\nca-file = \"ca.crt\"\n";
const CLIENT: &str = "[client]\ncertificate-file = \"s.crt\"\nprivate-key-file = \"s.key\"\n";

fn minimal_config() -> String {
    [CLUSTER, NODE, PEER, CLIENT].concat()
}

fn load_with(text: &str, environment: &[(&str, &str)]) -> Result<Config, String> {
    let dir = tempfile::tempdir().unwrap();
    for name in ["n.crt", "n.key", "ca.crt", "s.crt", "s.key"] {
        std::fs::write(dir.path().join(name), "").unwrap();
    }
    let path = dir.path().join("heliograph.toml");
    std::fs::write(&path, text).unwrap();
    let environment =
        environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let result = load(&path, environment);
    // What a person sees: the whole chain, with the directory's name taken out.
    result.map_err(|error| {
        format!("{:#}", anyhow::Error::new(error))
            .replace(&format!("{}/", dir.path().display()), "")
    })
}

fn load_error(text: &str) -> String {
    load_with(text, &[]).unwrap_err()
}

#[test]
fn minimal_file_uses_documented_defaults() {
    let config = load_with(&minimal_config(), &[]).unwrap();
    assert_eq!(config.node.id, 2);
    assert!(config.node.data_dir.is_absolute(), "paths are relative to the file");
    assert_eq!((config.cluster.shards, config.cluster.replicas), (16, 3));
    assert_eq!(config.cluster.replace_after, Duration::from_secs(600));
    assert_eq!(config.client.listen.to_string(), "0.0.0.0:8443");
    assert_eq!(config.client.registration, RegistrationPolicy::Open);
    assert_eq!(config.shutdown.deadline, Duration::from_secs(20));
}

#[test]
fn admin_token_file_is_optional_but_must_exist() {
    let config = load_with(&minimal_config(), &[]).unwrap();
    assert_eq!(config.admin.listen.to_string(), "127.0.0.1:7401");
    assert_eq!(config.admin.token_file, None);
    let with_token_file = |file| minimal_config() + "[admin]\ntoken-file = \"" + file + "\"\n";
    let config = load_with(&with_token_file("n.key"), &[]).unwrap();
    assert!(config.admin.token_file.is_some_and(|path| path.is_absolute()));
    let error = load_error(&with_token_file("none"));
    assert!(error.contains("`admin.token-file` names none, which is not a readable"), "{error}");
}

#[test]
fn environment_overrides_file() {
    let config = load_with(
        &minimal_config(),
        &[
            ("HELIOGRAPH_NODE__ID", "3"),
            ("HELIOGRAPH_CLIENT__LISTEN", "127.0.0.1:9000"),
            ("HELIOGRAPH_NODE__DATA_DIR", "/elsewhere"),
            ("HELIOGRAPH_SHUTDOWN__DEADLINE", "5s"),
            ("HELIOGRAPH_LOG__LEVEL", "info,heliograph_cluster=debug"),
            ("HELIOGRAPH_STORAGE__LOG_SEGMENT_SIZE", "16MiB"),
            ("HELIOGRAPH_CLUSTER__ID", "00000000000000000000000000000012"),
            // Kubernetes sets these for a service named heliograph.
            ("HELIOGRAPH_SERVICE_HOST", "10.0.0.1"),
            ("HELIOGRAPH_PORT_8443_TCP", "tcp://10.0.0.1:8443"),
            ("UNRELATED__ID", "9"),
        ],
    )
    .unwrap();
    assert_eq!(config.node.id, 3);
    assert_eq!(config.client.listen.port(), 9000);
    assert_eq!(config.node.data_dir, Path::new("/elsewhere"));
    assert_eq!(config.shutdown.deadline, Duration::from_secs(5));
    assert_eq!(config.log.level, "info,heliograph_cluster=debug");
    assert_eq!(config.storage.log_segment_size, Size::mib(16));
    assert_eq!(config.cluster.id, "00000000000000000000000000000012");
}

#[test]
fn invalid_override_error_names_variable() {
    assert_eq!(
        load_with(&minimal_config(), &[("HELIOGRAPH_NODE__ID", "one")]).unwrap_err(),
        "environment variable HELIOGRAPH_NODE__ID: `node.id`: invalid type: found string \"one\", \
         expected u16"
    );
    let error = load_with(&minimal_config(), &[("HELIOGRAPH_CLIENT__LISTN", "x")]).unwrap_err();
    assert!(error.contains("there is no key `client.listn`; in `client` there are: listen, tls"));
}

#[test]
fn parse_errors_name_key_and_fix() {
    let cases = [
        (
            minimal_config() + "tsl = \"off\"\n",
            "there is no key `client.tsl`; in `client` there are: lis",
        ),
        (
            minimal_config() + "[clinet]\n",
            "there is no section `clinet`; there are: node, cluster, peer",
        ),
        (minimal_config().replace(NODE, ""), "the section `node` is missing"),
        (minimal_config().replace("id = 2\n", ""), "`node.id` is missing"),
        (minimal_config().replace("ca-file", "#"), "`peer.ca-file` is missing"),
        (
            minimal_config() + "tls = \"on\"\n",
            "`client.tls` is \"on\"; write \"required\" or \"off\"",
        ),
        (minimal_config().replace("id = 2\n", "id = 70000\n"), "`node.id`"),
        (minimal_config() + "timestamp-skew = 5\n", "`client.timestamp-skew`"),
        (minimal_config() + "listen = \"8443\"\n", "`client.listen`: invalid socket address"),
        (
            minimal_config() + "[storage]\nlog-segment-size = \"64MB\"\n",
            "`storage.log-segment-size`: write a size as a whole number with a unit",
        ),
        ("[node\n".to_owned(), "heliograph.toml: "),
    ];
    for (text, expected) in cases {
        let error = load_error(&text);
        assert!(error.contains(expected), "{error}\n(expected: {expected})");
        assert!(error.starts_with("heliograph.toml"), "{error}");
    }
}

#[test]
fn missing_file_error_names_path() {
    let error = load(Path::new("/nowhere/h.toml"), []).unwrap_err();
    assert_eq!(error.to_string(), "cannot read the configuration file /nowhere/h.toml");
}

#[test]
fn invalid_values_are_rejected_with_fix() {
    let cases = [
        (
            minimal_config().replace("0a0b0c0d0e0f", ""),
            "`cluster.id` must be 32 hexadecimal digits",
        ),
        (
            minimal_config().replace("id = 2\n", "id = 4\n"),
            "`node.id` is 4, which `cluster.members` do",
        ),
        (
            minimal_config().replace("id = 2\n", "id = 4\njoin-token-file = \"t\"\n"),
            "`node.join-token-file` names t, which is not a readable file",
        ),
        (minimal_config().replace("id = 2\n", "id = 0\n"), "`node.id` must be from 1 to 65535"),
        (minimal_config().replace("id = 3,", "id = 1,"), "names node 1 twice"),
        (
            minimal_config().replace("[fd00::3]", "a.example"),
            "names the address a.example:7400 twice",
        ),
        (
            minimal_config().replace("a.example:7400", "a.example"),
            "\"a.example\" is not an address",
        ),
        (minimal_config().replace("[fd00::3]:", "fd00::3:"), "\"fd00::3:7400\" is not an address"),
        (
            minimal_config().replace(NODE, &format!("shards = 0\n{NODE}")),
            "`cluster.shards` must be from",
        ),
        (
            minimal_config().replace(NODE, &format!("replicas = 2\n{NODE}")),
            "`cluster.replicas` must be 1",
        ),
        (
            minimal_config().replace("id = 2\n", "id = 2\nworker-threads = 0\n"),
            "`node.worker-threads` must be from 1 to 1024",
        ),
        (
            minimal_config().replace(NODE, &format!("replace-after = \"5s\"\n{NODE}")),
            "`cluster.replace-after` must be at least \"10s\"",
        ),
        (
            minimal_config().replace(NODE, &format!("replicas = 5\n{NODE}")),
            "`cluster.replicas` is 5, but `cluster.members` names 3 nodes",
        ),
        (
            minimal_config().replace("certificate-file = \"s.crt\"\n", ""),
            "`client.certificate-file` is missing; the client port speaks TLS",
        ),
        (
            minimal_config().replace("private-key-file = \"s.key\"\n", ""),
            "`client.private-key-file` is",
        ),
        (
            minimal_config().replace("ca.crt", "none.crt"),
            "`peer.ca-file` names none.crt, which is not",
        ),
        (
            minimal_config() + "[storage]\nlog-segment-size = \"1KiB\"\n",
            "must be from 1MiB to 1GiB",
        ),
        (
            minimal_config() + "[storage]\nstate-cache-size = \"1B\"\n",
            "`storage.state-cache-size` must",
        ),
        (
            minimal_config() + "[shutdown]\ndeadline = \"0s\"\n",
            "`shutdown.deadline` must be from \"1s\"",
        ),
        (
            minimal_config() + "[limits]\nmessage-size = \"1025KiB\"\n",
            "`limits.message-size` must be from",
        ),
        (minimal_config() + "[limits]\nttl-default = \"91days\"\n", "must be from 1s to `ttl-max`"),
        (minimal_config() + "connections-max = 0\n", "`client.connections-max` must be at least 1"),
        (
            minimal_config() + "[calls]\nstun-urls = [\"t:1\"]\n",
            "`calls.stun-urls` must be addresses such",
        ),
        (
            minimal_config() + "timestamp-skew = \"2days\"\n",
            "`client.timestamp-skew` must be from 1s",
        ),
        (
            minimal_config() + "[calls]\nturn-urls = [\"turn:t\"]\n",
            "needs `calls.turn-secret-file`",
        ),
        (minimal_config() + "[mosaic]\nroles = []\n", "`mosaic.roles` must name one of"),
        (minimal_config() + "[mosaic]\ninbox = \"private\"\n", "`mosaic.inbox` must be"),
        (
            minimal_config() + "[mosaic]\nurls = [\"https://a.org\"]\n",
            "`mosaic.urls` must be addresses",
        ),
        (
            minimal_config() + "[acme]\nnames = [\"a.org\"]\n",
            "and `client.certificate-file` as well",
        ),
        (
            minimal_config().replace(CLIENT, "[client]\n[acme]\nnames = [\"10.0.0.1\"]\n"),
            "`acme.names` must be names such as",
        ),
        (
            minimal_config().replace(
                CLIENT,
                "[client]\n[acme]\nnames = [\"a.org\"]\ndirectory = \"http://a\"\n",
            ),
            "`acme.directory` must begin with",
        ),
        (minimal_config() + "[log]\nlevel = \"loud=very\"\n", "`log.level` is not a filter"),
        (minimal_config() + "[log]\nlevel = \"warning\"\n", "`log.level` is not a filter"),
        (minimal_config() + "[log]\nlevel = \"\"\n", "`log.level` is not a filter"),
    ];
    for (text, expected) in cases {
        let error = load_error(&text);
        assert!(error.contains(expected), "{error}\n(expected: {expected})");
    }
}

#[test]
fn frontend_limits_out_of_range_are_rejected() {
    let cases = [
        (
            minimal_config() + "frontend-cpu-share = 0\n",
            "`client.frontend-cpu-share` is 0, but must be",
        ),
        (
            minimal_config() + "[mosaic]\ndisk-share = 101\n",
            "`mosaic.disk-share` is 101, but must be",
        ),
        (
            minimal_config() + "[mosaic]\nanonymous-retention = \"0s\"\n",
            "`mosaic.anonymous-retention`",
        ),
    ];
    for (text, expected) in cases {
        let error = load_error(&text);
        assert!(error.contains(expected), "{error}\n(expected: {expected})");
    }
}

#[test]
fn initial_member_allows_missing_join_token_file() {
    let text = minimal_config().replace("id = 2\n", "id = 2\njoin-token-file = \"t\"\n");
    assert!(load_with(&text, &[]).is_ok());
}

#[test]
fn plain_http_is_allowed_only_on_loopback() {
    let without_tls =
        |listen: &str| minimal_config() + &format!("tls = \"off\"\nlisten = \"{listen}\"\n");
    for listen in ["127.0.0.1:8080", "[::1]:8080", "127.1.2.3:80"] {
        load_with(&without_tls(listen), &[]).unwrap();
    }
    for listen in ["0.0.0.0:8080", "10.0.0.1:8080", "[::]:8080"] {
        let error = load_error(&without_tls(listen));
        assert!(error.contains("`client.tls` is \"off\", but `client.listen` is"), "{error}");
    }
}

#[test]
fn config_round_trips_through_toml() {
    let config = load_with(&minimal_config(), &[]).unwrap();
    let text = toml::to_string(&config).unwrap();
    let reparsed: Config = toml::from_str(&text).unwrap();
    assert_eq!(serde_json::to_value(&config).unwrap(), serde_json::to_value(&reparsed).unwrap());
}

/// Every key of `value` with its value; arrays of tables count as one table.
fn flatten(prefix: &str, value: &Value, out: &mut BTreeMap<String, String>) {
    match value {
        Value::Object(map) => {
            for (key, value) in map {
                let key = if prefix.is_empty() { key.clone() } else { format!("{prefix}.{key}") };
                flatten(&key, value, out);
            }
        }
        Value::Array(items) if !items.first().is_some_and(Value::is_object) => {
            drop(out.insert(prefix.to_owned(), value.to_string()));
        }
        Value::Array(items) => flatten(prefix, &items[0], out),
        Value::Null => drop(out.insert(prefix.to_owned(), "–".to_owned())),
        Value::String(text) => drop(out.insert(prefix.to_owned(), format!("\"{text}\""))),
        other => drop(out.insert(prefix.to_owned(), other.to_string())),
    }
}

#[test]
fn reference_docs_list_every_key_and_default() {
    let config = serde_json::to_value(load_with(&minimal_config(), &[]).unwrap()).unwrap();
    let mut keys = BTreeMap::new();
    flatten("", &config, &mut keys);
    for (key, value) in &mut keys {
        let table_key = key.split('.').next_back().unwrap_or_default();
        // What the minimal file had to give.
        let is_optional = key.starts_with("client.") || key.starts_with("acme.");
        if minimal_config().contains(&format!("{table_key} = ")) && !is_optional {
            *value = "required".to_owned();
        } else if key.starts_with("client.") && key.ends_with("-file") {
            *value = "required with TLS".to_owned();
        }
    }
    let text = include_str!("../../../docs/operations.md");
    let documented: BTreeMap<String, String> = text
        .lines()
        .skip_while(|line| !line.starts_with("## Configuration"))
        .skip(1)
        .take_while(|line| !line.starts_with("## "))
        .filter_map(|line| line.strip_prefix("| `")?.split_once("` | "))
        .map(|(key, rest)| {
            let default = rest.split(" | ").next().unwrap_or_default().trim_matches('`');
            (key.to_owned(), default.to_owned())
        })
        .collect();
    // A duration is the same in many words.
    let normalize = |values: BTreeMap<String, String>| -> BTreeMap<String, String> {
        let normalize = |text: String| match humantime::parse_duration(text.trim_matches('"')) {
            Ok(time) => format!("{time:?}"),
            Err(_) => text,
        };
        values.into_iter().map(|(key, value)| (key, normalize(value))).collect()
    };
    assert_eq!(normalize(documented), normalize(keys));
}
