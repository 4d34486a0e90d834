use heliograph_cluster::{Member, NodeId, Placement};
use heliograph_contracts::RegistrationPolicy;

use super::*;
use crate::config::LimitsSection;

const ONE_MEMBER: &str = "replicas = 1\nmembers = [{ id = 1, address = \"a:7400\" }]";
const TWO_MEMBERS: &str = "replicas = 1\nmembers = [{ id = 1, address = \"a:7400\", zone = \"east\" }, \
                   { id = 2, address = \"b:7400\" }]";

/// Loads a configuration with these keys in `[cluster]`, and `more` after those of `[client]`.
fn config(cluster: &str, extra: &str, environment: &[(&str, &str)]) -> Config {
    let dir = tempfile::tempdir().unwrap();
    for name in ["n.crt", "n.key", "ca.crt"] {
        fs::write(dir.path().join(name), "").unwrap();
    }
    let text = format!(
        "[node]\nid = 1\ndata-dir = \"data\"\n[cluster]\nid = \"{}\"\n{cluster}\n\
         [peer]\ncertificate-file = \"n.crt\"\nprivate-key-file = \"n.key\"\nca-file = \"ca.crt\"\n\
         [client]\nlisten = \"127.0.0.1:1\"\ntls = \"off\"\n{extra}",
        "00".repeat(16)
    );
    let path = dir.path().join("heliograph.toml");
    fs::write(&path, text).unwrap();
    let environment = environment.iter().map(|&(name, value)| (name.into(), value.into()));
    crate::config::load(&path, environment).unwrap()
}

/// Returns the metadata of a cluster that was formed with `config`.
fn bootstrapped_topology(config: &Config) -> Topology {
    let members = config.cluster.members.iter();
    let members = members
        .map(|member| Member::initial(NodeId(member.id), String::new(), member.zone.clone()));
    Topology {
        version: 1,
        members: members.collect(),
        metadata: Placement::default(),
        shards: vec![Placement::default(); usize::from(config.cluster.shards)],
        settings: ClusterSettings {
            replicas: config.cluster.replicas,
            ..config.initial_settings()
        },
        features: 0,
    }
}

fn drift(topology: &Topology, config: &Config) -> Vec<Drift> {
    EffectiveConfig::new(topology, config, &EffectiveConfig::default()).drift(config)
}

fn drifted_keys(topology: &Topology, config: &Config) -> Vec<&'static str> {
    drift(topology, config).iter().map(|drift| drift.key).collect()
}

#[test]
fn every_configurable_cluster_setting_is_checked_for_drift() {
    let names: BTreeSet<_> = BOOTSTRAP_KEYS.iter().map(|key| setting_name(key)).collect();
    let settings = Setting::ALL.iter().map(|(name, _)| *name);
    let without_key: Vec<_> = settings.filter(|name| !names.contains(name)).collect();
    assert_eq!(without_key, ["device-rate", "link-rate", "pong-retention"]);
    for name in toml::Table::try_from(LimitsSection::default()).unwrap().keys() {
        assert!(BOOTSTRAP_KEYS.contains(&format!("limits.{name}").as_str()), "{name}");
    }
    let all = serde_json::to_value(config(ONE_MEMBER, "", &[])).unwrap();
    for key in BOOTSTRAP_KEYS.iter().filter(|key| **key != ZONE) {
        assert!(all.pointer(&format!("/{}", key.replace('.', "/"))).is_some(), "{key}");
    }
}

#[test]
fn setting_drifts_only_if_explicitly_configured() {
    let implicit = config(ONE_MEMBER, "", &[]);
    let mut topology = bootstrapped_topology(&implicit);
    topology.settings.runtime.registration = Some(RegistrationPolicy::Invite);
    assert_eq!(drift(&topology, &implicit), []);

    let explicit = config(ONE_MEMBER, "registration = \"open\"", &[]);
    let [found] = &drift(&topology, &explicit)[..] else { panic!("not one finding") };
    assert_eq!(found.problem, "`client.registration` is open, but invite is in force.");
    assert!(found.fix.contains("`heliograph cluster set registration open`"), "{}", found.fix);
    let overridden = config(ONE_MEMBER, "", &[("HELIOGRAPH_PUSH__ENABLED", "false")]);
    assert_eq!(drifted_keys(&topology, &overridden), [PUSH]);

    let ignoring = format!("{ONE_MEMBER}\nignore-drift = [\"client.registration\"]");
    assert_eq!(drift(&topology, &config(&ignoring, "registration = \"open\"", &[])), []);
    // A cluster that never stored the setting uses the node's file.
    topology.settings.runtime.registration = None;
    assert_eq!(drift(&topology, &config(ONE_MEMBER, "registration = \"closed\"", &[])), []);
}

#[test]
fn changed_immutable_values_are_reported_as_drift() {
    let topology = bootstrapped_topology(&config(&format!("{ONE_MEMBER}\nshards = 4"), "", &[]));
    assert_eq!(drift(&topology, &config(ONE_MEMBER, "", &[])), [], "the default was never written");
    let changed =
        config(&format!("{TWO_MEMBERS}\nshards = 8"), "[limits]\ndedup-window = \"7m\"", &[]);
    assert_eq!(drifted_keys(&topology, &changed), [SHARDS, DEDUP_WINDOW, ZONE, MEMBERS]);
    let members = (1..=3).map(|id| format!("{{ id = {id}, address = \"n{id}:7400\" }},"));
    let by_default = config(&format!("members = [{}]", members.collect::<String>()), "", &[]);
    assert_eq!(drifted_keys(&topology, &by_default), [REPLICAS, MEMBERS, MEMBERS]);
}

#[test]
fn removed_member_is_not_drift_until_configured_again() {
    let (one, two) = (config(ONE_MEMBER, "", &[]), config(TWO_MEMBERS, "", &[]));
    let mut topology = bootstrapped_topology(&two);
    let mut effective = EffectiveConfig::new(&topology, &two, &EffectiveConfig::default());
    topology.members.pop();
    for (config, count) in [(&two, 0), (&two, 0), (&one, 0), (&two, 1)] {
        effective = EffectiveConfig::new(&topology, config, &effective);
        assert_eq!(effective.drift(config).len(), count);
    }
}

#[test]
fn network_lists_ignore_order_and_are_redacted() {
    let config_with_bans =
        |list| config(ONE_MEMBER, &format!("[limits]\nbanned-networks = [{list}]"), &[]);
    let topology = bootstrapped_topology(&config_with_bans("'192.0.2.1', '192.0.2.2'"));
    assert_eq!(drift(&topology, &config_with_bans("'192.0.2.2', '192.0.2.1'")), []);
    let found = drift(&topology, &config_with_bans("'192.0.2.3'"));
    assert!(found.len() == 1 && !format!("{found:?}").contains("192."), "{found:?}");
}
