use heliograph_cluster::{Member, NodeId, Placement};
use heliograph_contracts::Admission;

use super::*;
use crate::config::LimitsSection;

const ONE: &str = "replicas = 1\nmembers = [{ id = 1, address = \"a:7400\" }]";
const TWO: &str = "replicas = 1\nmembers = [{ id = 1, address = \"a:7400\", zone = \"east\" }, \
                   { id = 2, address = \"b:7400\" }]";

/// Loads a configuration with these keys in `[cluster]`, and `more` after those of `[client]`.
fn config(cluster: &str, more: &str, environment: &[(&str, &str)]) -> Config {
    let dir = tempfile::tempdir().unwrap();
    for name in ["n.crt", "n.key", "ca.crt"] {
        fs::write(dir.path().join(name), "").unwrap();
    }
    let text = format!(
        "[node]\nid = 1\ndata-dir = \"data\"\n[cluster]\nid = \"{}\"\n{cluster}\n\
         [peer]\ncertificate-file = \"n.crt\"\nprivate-key-file = \"n.key\"\nca-file = \"ca.crt\"\n\
         [client]\nlisten = \"127.0.0.1:1\"\ntls = \"off\"\n{more}",
        "00".repeat(16)
    );
    let path = dir.path().join("heliograph.toml");
    fs::write(&path, text).unwrap();
    let environment = environment.iter().map(|&(name, value)| (name.into(), value.into()));
    crate::config::load(&path, environment).unwrap()
}

/// Returns the metadata of a cluster that was formed with `config`.
fn formed(config: &Config) -> Topology {
    let members = config.cluster.members.iter();
    let members = members.map(|one| Member::first(NodeId(one.id), String::new(), one.zone.clone()));
    Topology {
        version: 1,
        members: members.collect(),
        meta: Placement::default(),
        shards: vec![Placement::default(); usize::from(config.cluster.shards)],
        settings: Settings { replicas: config.cluster.replicas, ..config.settings() },
        features: 0,
    }
}

fn drift(topology: &Topology, config: &Config) -> Vec<Drift> {
    InForce::new(topology, config, &InForce::default()).drift(config)
}

fn keys(topology: &Topology, config: &Config) -> Vec<&'static str> {
    drift(topology, config).iter().map(|drift| drift.key).collect()
}

#[test]
fn every_cluster_setting_that_a_file_can_provide_is_compared() {
    let names: BTreeSet<_> = KEYS.iter().map(|key| setting_name(key)).collect();
    let settings = Setting::ALL.iter().map(|(name, _)| *name);
    let without_key: Vec<_> = settings.filter(|name| !names.contains(name)).collect();
    assert_eq!(without_key, ["device-rate", "link-rate", "pong-retention"]);
    for name in toml::Table::try_from(LimitsSection::default()).unwrap().keys() {
        assert!(KEYS.contains(&format!("limits.{name}").as_str()), "{name}");
    }
    let all = serde_json::to_value(config(ONE, "", &[])).unwrap();
    for key in KEYS.iter().filter(|key| **key != ZONE) {
        assert!(all.pointer(&format!("/{}", key.replace('.', "/"))).is_some(), "{key}");
    }
}

#[test]
fn setting_drifts_only_if_the_operator_wrote_it() {
    let unwritten = config(ONE, "", &[]);
    let mut topology = formed(&unwritten);
    topology.settings.shape.registration = Some(Admission::Invite);
    assert_eq!(drift(&topology, &unwritten), []);

    let written = config(ONE, "registration = \"open\"", &[]);
    let [found] = &drift(&topology, &written)[..] else { panic!("not one finding") };
    assert_eq!(found.problem, "`client.registration` is open, but invite is in force.");
    assert!(found.fix.contains("`heliograph cluster set registration open`"), "{}", found.fix);
    let overridden = config(ONE, "", &[("HELIOGRAPH_PUSH__ENABLED", "false")]);
    assert_eq!(keys(&topology, &overridden), [PUSH]);

    let ignoring = format!("{ONE}\nignore-drift = [\"client.registration\"]");
    assert_eq!(drift(&topology, &config(&ignoring, "registration = \"open\"", &[])), []);
    // A cluster that never stored the setting uses the node's file.
    topology.settings.shape.registration = None;
    assert_eq!(drift(&topology, &config(ONE, "registration = \"closed\"", &[])), []);
}

#[test]
fn values_that_no_command_can_change_drift() {
    let topology = formed(&config(&format!("{ONE}\nshards = 4"), "", &[]));
    assert_eq!(drift(&topology, &config(ONE, "", &[])), [], "the default was never written");
    let changed = config(&format!("{TWO}\nshards = 8"), "[limits]\ndedup-window = \"7m\"", &[]);
    assert_eq!(keys(&topology, &changed), [SHARDS, DEDUP_WINDOW, ZONE, MEMBERS]);
    let members = (1..=3).map(|id| format!("{{ id = {id}, address = \"n{id}:7400\" }},"));
    let by_default = config(&format!("members = [{}]", members.collect::<String>()), "", &[]);
    assert_eq!(keys(&topology, &by_default), [REPLICAS, MEMBERS, MEMBERS]);
}

#[test]
fn removed_member_is_no_drift_until_it_is_configured_again() {
    let (one, two) = (config(ONE, "", &[]), config(TWO, "", &[]));
    let mut topology = formed(&two);
    let mut in_force = InForce::new(&topology, &two, &InForce::default());
    topology.members.pop();
    for (config, count) in [(&two, 0), (&two, 0), (&one, 0), (&two, 1)] {
        in_force = InForce::new(&topology, config, &in_force);
        assert_eq!(in_force.drift(config).len(), count);
    }
}

#[test]
fn networks_are_compared_in_any_order_and_never_shown() {
    let banning = |list| config(ONE, &format!("[limits]\nbanned-networks = [{list}]"), &[]);
    let topology = formed(&banning("'192.0.2.1', '192.0.2.2'"));
    assert_eq!(drift(&topology, &banning("'192.0.2.2', '192.0.2.1'")), []);
    let found = drift(&topology, &banning("'192.0.2.3'"));
    assert!(found.len() == 1 && !format!("{found:?}").contains("192."), "{found:?}");
}
