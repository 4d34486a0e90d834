//! Checks that the chart's values match their schema, and that a node accepts the configuration
//! rendered from them.

use std::{collections::BTreeSet, fs, path::Path};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{helm_chart::heliograph_command, helm_template::render};

const VALUES: &str = include_str!("../../../helm/heliograph/values.yaml");
const SCHEMA: &str = include_str!("../../../helm/heliograph/values.schema.json");
const CONFIGMAP_TEMPLATE: &str = include_str!("../../../helm/heliograph/templates/configmap.yaml");
const CONFIG_SCHEMA: &str = include_str!("../../../docs/reference/configuration.schema.json");

/// Parses the chart's `values.yaml`. Supports only two-space indentation and one value per line.
fn values() -> Value {
    let mut values = json!({});
    let mut path = Vec::new();
    let is_content = |line: &&str| !line.is_empty() && !line.trim_start().starts_with('#');
    for line in VALUES.lines().filter(is_content) {
        let (key, value) = line.trim_start().split_once(':').unwrap();
        path.truncate((line.len() - line.trim_start().len()) / 2);
        let parent = path.iter().fold(&mut values, |parent, key| &mut parent[key]);
        parent[key] = match value.trim() {
            "" => json!({}),
            value => serde_json::from_str(value).unwrap_or_else(|_| value.into()),
        };
        path.push(key);
    }
    values
}

/// Returns the dotted path of every key in the chart's values or in their schema.
fn keys(value: &Value, is_schema: bool) -> BTreeSet<String> {
    let children = if is_schema { &value["properties"] } else { value };
    let children = children.as_object().into_iter().flatten();
    let keys = children.flat_map(|(key, value)| {
        let nested =
            keys(value, is_schema).into_iter().map(move |nested| format!("{key}.{nested}"));
        std::iter::once(key.clone()).chain(nested)
    });
    keys.collect()
}

#[test]
fn values_and_schema_have_same_keys() {
    let mut schema = keys(&serde_json::from_str(SCHEMA).unwrap(), true);
    // Helm itself defines the `global` key.
    assert!(schema.remove("global"));
    // The schema does not list the keys under `resources`, because Kubernetes defines them.
    let mut values = keys(&values(), false);
    values.retain(|key| !key.starts_with("resources."));
    assert_eq!(values, schema);
}

fn heliograph(dir: &Path, args: &[&str]) {
    let mut command = heliograph_command();
    let output = command.args(args).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Creates a directory with all files that the chart mounts into one node's pod.
fn create_mounts() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    heliograph(dir.path(), &["init-tls", "--dir", "tls", "--node", "1=127.0.0.1"]);
    fs::create_dir(dir.path().join("client")).unwrap();
    for (source, target) in [("node-1", "tls/node"), ("node-1-https", "client/tls")] {
        for kind in ["crt", "key"] {
            let path = |name: &str| dir.path().join(format!("{name}.{kind}"));
            fs::copy(path(&format!("tls/{source}")), path(target)).unwrap();
        }
    }
    for (path, text) in [
        ("calls/turn-secret", "0123456789abcdef"),
        ("mesh/channels/club", "Ag=="),
        ("mesh/btcpay/api-key", "key"),
        ("mesh/btcpay/webhook-secret", "secret"),
        ("mesh/issuers/school", "0123456789abcdef0123456789abcdef"),
        ("mosaic/webhook-secret", "0123456789abcdef0123456789abcdef"),
        ("oidc/client-secret", "secret"),
        ("admin/token", "0123456789abcdef0123456789abcdef"),
    ] {
        let path = dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    dir
}

/// Renders the node configuration from `values` and asserts that `serve --check` accepts it.
fn assert_config_valid(dir: &TempDir, values: &Value) {
    // Take the `[cluster]` section from the file that `init-tls` wrote.
    let cluster_toml = fs::read_to_string(dir.path().join("tls/cluster.toml")).unwrap();
    let template = &CONFIGMAP_TEMPLATE[CONFIGMAP_TEMPLATE.find("    [peer]").unwrap()..];
    // Remove the final `{{- end }}`, which closes the `define` block around this part of the
    // template.
    let template = template.strip_suffix("{{- end }}\n").unwrap();
    // The chart adds this value, which is empty for manual membership.
    let mut values = values.clone();
    values["automatic"] = json!({});
    let sections = render(template, &values).replace("/etc/heliograph/", "");
    let config = format!("{cluster_toml}\n[node]\nid = 1\ndata-dir = \"data\"\n{sections}");
    fs::write(dir.path().join("heliograph.toml"), config).unwrap();
    heliograph(dir.path(), &["serve", "--check", "--config", "heliograph.toml"]);
}

#[test]
fn interop_rendered_config_passes_serve_check() {
    let (dir, mut values) = (create_mounts(), values());
    assert_config_valid(&dir, &values);
    for (key, value) in [
        ("/client/publicUrl", json!("https://relay.example.org")),
        ("/client/forwardingHeader", json!("forwarded")),
        ("/client/trustedProxies", json!(["10.0.0.0/8"])),
        ("/proxyProtocol/trustedNetworks", json!(["10.0.0.0/8", "fd00::/8"])),
        ("/proxyProtocol/optional", json!(true)),
        ("/operator/name", json!("The \"harbour\" club")),
        ("/operator/contact", json!("admin@example.org")),
        ("/operator/terms", json!("https://example.org/terms")),
        ("/operator/mapTiles", json!("https://tiles.example.org/{z}/{x}/{y}.png")),
        ("/operator/mapAttribution", json!("© OpenStreetMap contributors")),
        ("/web/messenger", json!(false)),
        ("/push/contact", json!("admin@example.org")),
        ("/push/allowedPrivateNetworks", json!(["10.0.0.0/8"])),
        ("/calls/turnSecretName", json!("turn")),
        ("/mesh/enabled", json!(true)),
        ("/mesh/trustedNetworks", json!(["10.0.0.0/8"])),
        ("/mesh/allowedPrivateNetworks", json!(["10.0.0.0/8"])),
        ("/mesh/maxHops", json!(3)),
        ("/mesh/blockedWords", json!(["casino"])),
        ("/mesh/spamFilter", json!(false)),
        ("/mesh/billing/url", json!("https://pay.example.org")),
        ("/mesh/billing/secretName", json!("btcpay")),
        ("/mosaic/enabled", json!(true)),
        ("/mosaic/admission/url", json!("http://spam-filter:8000/admit")),
        ("/admin/secretName", json!("admin")),
        ("/admin/service/enabled", json!(true)),
        ("/admin/forwardingHeader", json!("forwarded")),
        ("/admin/trustedProxies", json!(["10.0.0.0/8"])),
        ("/admin/oidc/issuer", json!("https://login.example.org")),
        ("/admin/oidc/clientId", json!("heliograph")),
        ("/admin/oidc/secretName", json!("oidc")),
        ("/admin/oidc/consoleUrl", json!("https://console.example.org")),
        ("/admin/oidc/admins", json!(["sre"])),
    ] {
        *values.pointer_mut(key).unwrap() = value;
    }
    let plan = json!({ "name": "free", "messages": 0, "answers": 5, "nodes": 1 });
    let paid = json!({ "name": "club", "members": 9, "api": true, "price": "4.99" });
    values["mesh"]["plans"] = json!([plan, paid]);
    values["mesh"]["issuers"] = json!([
        { "issuer": "https://id.example.org", "audience": "a", "jwksUrl": "https://id.example.org/k" },
        { "issuer": "school", "audience": "a", "secretName": "school" },
    ]);
    assert_config_valid(&dir, &values);
    values["acme"] = json!({
        "names": ["relay.example.org"],
        "contact": "admin@example.org",
        "directory": "https://acme.example.org/directory",
        "http": true,
    });
    assert_config_valid(&dir, &values);
}

#[test]
fn rendered_channel_list_passes_serve_check() {
    let (dir, mut values) = (create_mounts(), values());
    values["mesh"]["enabled"] = json!(true);
    let club = json!({
        "name": "LongFast", "id": "club", "secretName": "club", "modemPreset": "MediumFast",
        "webAccess": "post", "postAirtime": "1m",
    });
    values["mesh"]["channels"] = json!([{ "name": "LongFast" }, club]);
    assert_config_valid(&dir, &values);
}

/// Checks that the Helm chart has a value for every key in the operator and frontend configuration
/// sections, because those keys differ between deployments. The value `settings` covers all cluster
/// settings.
#[test]
fn chart_exposes_all_operator_and_frontend_config_keys() {
    let config_keys = keys(&serde_json::from_str(CONFIG_SCHEMA).unwrap(), true);
    for section in ["operator", "web", "push", "calls", "mesh", "mesh.billing", "mosaic"] {
        let (_, text) = CONFIGMAP_TEMPLATE.split_once(&format!("    [{section}]\n")).unwrap();
        let text = text.split("\n    [").next().unwrap();
        let prefix = format!("{section}.");
        let missing: Vec<&str> = config_keys
            .iter()
            .filter_map(|key| key.strip_prefix(&prefix))
            .filter(|key| !CONFIGMAP_TEMPLATE.contains(&format!("    [{section}.{key}]\n")))
            .filter(|key| !key.contains('.') && !text.contains(&format!("    {key} = ")))
            .filter(|key| !CONFIGMAP_TEMPLATE.contains(&format!("    [[{section}.{key}]]\n")))
            .collect();
        assert_eq!(missing, [""; 0], "{section}");
    }
}

/// Returns the name of a configuration key as a chart value, such as `maxHops` for `max-hops`.
fn camel_case(key: &str) -> String {
    let mut words = key.split('-');
    let first = words.next().unwrap().to_owned();
    words.fold(first, |name, word| name + &word[..1].to_uppercase() + &word[1..])
}

/// Returns the values that an `enum` or a `oneOf` of constants allows.
fn choices(schema: &Value) -> BTreeSet<&str> {
    let list = |keyword: &str| schema[keyword].as_array().into_iter().flatten();
    let current = list("enum").chain(list("oneOf").map(|variant| &variant["const"]));
    let mut choices: BTreeSet<_> = current.filter_map(Value::as_str).collect();
    // In the chart, an empty string means that the key is left out.
    choices.remove("");
    choices
}

/// Compares the schema of a configuration key with that of the chart value that sets it, and does
/// the same for nested keys. Returns the number of values compared.
fn compare_schemas(name: &str, config: &Value, chart: &Value) -> usize {
    // The chart does not offer alternative spellings, such as "on" for `true`.
    let config = config.pointer("/anyOf/0").unwrap_or(config);
    assert_eq!(choices(chart), choices(config), "{name}: allowed values");
    if choices(config).is_empty() {
        assert_eq!(chart.pointer("/type/0").unwrap_or(&chart["type"]), &config["type"], "{name}");
    }
    // The chart may add a restriction to a key that the configuration's schema does not restrict.
    for keyword in ["minimum", "maximum", "pattern"].into_iter().filter(|it| !config[it].is_null())
    {
        assert_eq!(chart[keyword], config[keyword], "{name}: {keyword}");
    }
    let items = config.get("items").map(|items| compare_schemas(name, items, &chart["items"]));
    let nested =
        config["properties"].as_object().into_iter().flatten().filter_map(|(key, config)| {
            let chart = chart["properties"].get(camel_case(key))?;
            Some(compare_schemas(&format!("{name}.{key}"), config, chart))
        });
    1 + items.unwrap_or(0) + nested.sum::<usize>()
}

#[test]
fn chart_schema_allows_same_values_as_configuration() {
    let [config, chart] =
        [CONFIG_SCHEMA, SCHEMA].map(|text| serde_json::from_str::<Value>(text).unwrap());
    let compared = compare_schemas("", &config, &chart);
    assert!(compared > 70, "only {compared} chart values match a configuration key");

    // These values are at the top level of the chart. Its templates validate `replicas`.
    let key = |section: &str, name: &str| &config["properties"][section]["properties"][name];
    compare_schemas("shards", key("cluster", "shards"), &chart["properties"]["shards"]);
    for (name, value) in [("timeout", "shutdownTimeoutSeconds"), ("delay", "shutdownDelaySeconds")]
    {
        for limit in ["minimum", "maximum"] {
            let text = key("shutdown", name)[format!("x-{limit}")].as_str().unwrap();
            let seconds = humantime::parse_duration(text).unwrap().as_secs();
            assert_eq!(chart["properties"][value][limit], seconds, "{value}: {limit}");
        }
    }
}
