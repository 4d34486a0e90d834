//! Tests for the commands that change the desired state.

use heliograph_cluster_api::{SettingValues, admin::DesiredState};
use heliograph_storage::MemoryRows;
use heliograph_transport::NodeId;

use super::{
    MetadataCommand as C, MetadataOutcome as O, MetadataStateMachine,
    desired::{Convergence, single_replica_plan},
    features::SUPPORTED_FEATURES,
    group_placement::Placement,
    member::{ClusterMember, MemberState},
    settings::ClusterSettings,
    topology::Topology,
};

/// A cluster of nodes 1 to 5, with all replicas on nodes 1 to 3.
struct Cluster(MetadataStateMachine, MemoryRows);

impl Cluster {
    fn new() -> Self {
        let member = |id| ClusterMember {
            admitted: true,
            ..ClusterMember::initial(NodeId(id), format!("n{id}:1"), String::new())
        };
        let placement = Placement::initial(&[1, 2, 3].map(NodeId));
        let topology = Topology {
            version: 1,
            members: (1..=5).map(member).collect(),
            metadata: placement.clone(),
            shards: vec![placement],
            settings: ClusterSettings { replicas: 3, ..ClusterSettings::default() },
            features: SUPPORTED_FEATURES,
            extensions: Default::default(),
        };
        let mut cluster = Self(MetadataStateMachine::default(), MemoryRows::default());
        cluster.run(C::Bootstrap(Box::new(topology)));
        cluster
    }

    fn try_run(&mut self, command: &C) -> O {
        let outcome = self.0.apply(&mut self.1, C::decode(&command.encode()).unwrap());
        assert_eq!(MetadataStateMachine::load(&self.1).unwrap().topology(), self.0.topology());
        outcome
    }

    fn run(&mut self, command: C) {
        assert_eq!(self.try_run(&command), O::Done, "{command:?}");
    }

    fn topology(&self) -> &Topology {
        self.0.topology().unwrap()
    }

    fn state(&self, node: u16) -> Option<MemberState> {
        self.topology().member(NodeId(node)).map(|member| member.state)
    }

    fn wanted(&self) -> Vec<u16> {
        self.topology().extensions.desired.nodes.iter().flatten().copied().collect()
    }
}

fn nodes(ids: &[u16]) -> DesiredState {
    DesiredState { nodes: Some(ids.iter().copied().collect()), ..DesiredState::default() }
}

fn zones(zones: &[(u16, &str)], rest: DesiredState) -> DesiredState {
    let zones = zones.iter().map(|(node, zone)| (*node, (*zone).to_owned()));
    DesiredState { zones: Some(zones.collect()), ..rest }
}

fn settings(texts: &[(&str, &str)]) -> DesiredState {
    DesiredState { settings: Some(SettingValues::parse(texts).unwrap()), ..DesiredState::default() }
}

fn set(name: &str, text: &str) -> C {
    C::Set { settings: SettingValues::parse(&[(name, text)]).unwrap() }
}

fn apply(desired: DesiredState) -> C {
    C::Apply(Box::new(desired))
}

#[test]
fn unsafe_document_changes_nothing() {
    let mut cluster = Cluster::new();
    let before = cluster.topology().clone();
    let files_off = settings(&[("files", "off")]).settings;
    for desired in [
        DesiredState { settings: files_off, ..nodes(&[1, 2]) },
        DesiredState { replicas: Some(5), ..nodes(&[1, 2, 3, 4]) },
        zones(&[(5, "a")], nodes(&[1, 2, 3])),
        DesiredState { replicas: Some(5), ..settings(&[("max-ttl", "1h")]) },
    ] {
        assert_eq!(cluster.try_run(&apply(desired)), O::BadDesiredState);
        assert_eq!(*cluster.topology(), before);
    }
}

#[test]
fn only_lowering_to_one_replica_needs_a_confirmation_each_time() {
    let mut cluster = Cluster::new();
    let replicas = |count| DesiredState { replicas: Some(count), ..DesiredState::default() };
    for count in [5, 3] {
        cluster.run(apply(replicas(5)));
        cluster.run(apply(replicas(count)));
        assert_eq!(cluster.try_run(&apply(replicas(1))), O::BadDesiredState);
        let confirm_single_replica = Some(single_replica_plan(cluster.topology()));
        let confirmed = apply(DesiredState { confirm_single_replica, ..replicas(1) });
        cluster.run(confirmed.clone());
        assert_eq!(cluster.topology().settings.replicas, 1);
        cluster.run(confirmed.clone());
        cluster.run(apply(replicas(1)));
        // A rollback applies the confirmed document again.
        cluster.run(apply(replicas(count)));
        assert_eq!(cluster.try_run(&confirmed), O::BadDesiredState);
    }
}

#[test]
fn document_is_applied_as_a_whole_and_only_once() {
    let mut cluster = Cluster::new();
    // The first setting alone would be invalid, because it is below the current default TTL.
    let ttls = settings(&[("max-ttl", "2h"), ("default-ttl", "1h")]);
    cluster.run(apply(DesiredState { replicas: Some(5), ..ttls.clone() }));
    let applied = cluster.topology().clone();
    assert_eq!(
        (applied.settings.replicas, applied.settings.current().default_ttl.as_secs()),
        (5, 3600)
    );
    cluster.run(apply(ttls));
    assert_eq!(*cluster.topology(), applied);
    assert_eq!(applied.wants_node(NodeId(1)), None);
}

#[test]
fn earlier_document_undoes_the_settings_that_a_later_one_added() {
    let mut cluster = Cluster::new();
    cluster.run(set("files", "off"));
    let earlier = settings(&[("sender-share", "30")]);
    cluster.run(apply(earlier.clone()));
    let before = cluster.topology().settings.clone();
    for size in ["32KiB", "64KiB"] {
        cluster.run(apply(settings(&[("files", "on"), ("message-size", size)])));
    }
    // A document without a list of settings changes none.
    cluster.run(apply(nodes(&[1, 2, 3])));
    assert!(cluster.topology().settings.current().files);
    cluster.run(apply(earlier));
    assert_eq!(cluster.topology().settings, before);
}

#[test]
fn deleting_a_setting_from_the_document_keeps_a_later_set_command() {
    let mut cluster = Cluster::new();
    cluster.run(apply(settings(&[("registration", "signed")])));
    cluster.run(set("registration", "closed"));
    let closed = cluster.topology().settings.clone();
    cluster.run(apply(settings(&[])));
    assert_eq!(cluster.topology().settings, closed);
}

#[test]
fn deleting_a_setting_from_the_document_does_not_restore_an_overwritten_set_command() {
    for (listed, manual) in [("signed", "open"), ("open", "signed")] {
        let mut cluster = Cluster::new();
        cluster.run(set("registration", "closed"));
        let closed = cluster.topology().settings.clone();
        let document = apply(settings(&[("registration", listed)]));
        cluster.run(document.clone());
        cluster.run(set("registration", manual));
        cluster.run(document);
        cluster.run(apply(settings(&[])));
        assert_eq!(cluster.topology().settings, closed, "{listed}");
    }
}

#[test]
fn names_and_ranges_of_a_later_release_are_stored_unchanged() {
    let mut cluster = Cluster::new();
    let stored =
        |cluster: &Cluster| SettingValues::from(cluster.topology().settings.stored.clone());
    let later = |color: &str| {
        let mut values = SettingValues::parse(&[("message-size", "2MiB")]).unwrap();
        values.0.insert("color".to_owned(), color.into());
        values
    };
    cluster.run(C::Set { settings: later("red") });
    cluster.run(apply(DesiredState { settings: Some(later("blue")), ..DesiredState::default() }));
    assert_eq!(stored(&cluster), later("blue"));
    cluster.run(apply(settings(&[])));
    assert_eq!(stored(&cluster), later("red"));
    assert_eq!(cluster.topology().settings.current().message_size, 2 << 20);
}

#[test]
fn late_decommissioning_commands_spare_node_that_is_wanted_again() {
    let mut cluster = Cluster::new();
    let start = C::StartLeaving { nodes: [3, 4, 5].map(NodeId).into() };
    cluster.run(apply(nodes(&[1, 2, 6])));
    cluster.run(start.clone());
    assert_eq!(cluster.state(4), Some(MemberState::Leaving));
    cluster.run(apply(nodes(&[1, 2, 4])));
    cluster.run(start);
    for node in [3, 4, 5] {
        cluster.run(C::FinishLeaving { node: NodeId(node) });
    }
    let states = [3, 4, 5].map(|node| cluster.state(node));
    // Node 3 still has replicas.
    assert_eq!(states, [Some(MemberState::Leaving), Some(MemberState::Active), None]);
    assert_eq!(cluster.wanted(), [1, 2, 4]);
}

#[test]
fn commands_for_single_nodes_update_the_node_list() {
    let mut cluster = Cluster::new();
    let set_state = |node, state| C::SetState { node: NodeId(node), state, down: vec![] };
    cluster.run(apply(nodes(&[1, 2, 3, 4, 5, 9])));
    cluster.run(set_state(2, MemberState::Leaving));
    cluster.run(set_state(4, MemberState::Leaving));
    cluster.run(C::Remove { node: NodeId(4) });
    assert_eq!(cluster.wanted(), [1, 3, 5, 9]);
    cluster.run(set_state(2, MemberState::Active));
    let (address, zone) = ("n6:1".to_owned(), String::new());
    cluster.run(C::Invite { node: NodeId(6), address, zone, token_hash: None });
    assert_eq!(cluster.wanted(), [1, 2, 3, 5, 6, 9]);
}

#[test]
fn node_lost_in_quorum_recovery_keeps_leaving_when_wanted_again() {
    let mut cluster = Cluster::new();
    cluster.run(apply(nodes(&[1, 2, 3, 4, 5])));
    cluster.run(C::Recover { removed: vec![NodeId(3), NodeId(5)], groups: Vec::new() });
    assert_eq!(cluster.wanted(), [1, 2, 4]);
    cluster.run(apply(nodes(&[1, 2, 3, 4, 5])));
    assert_eq!(cluster.state(3), Some(MemberState::Leaving));
}

#[test]
fn desired_zone_overrides_the_zone_of_a_joining_node() {
    let mut cluster = Cluster::new();
    cluster.run(apply(zones(&[(1, "a"), (6, "b")], nodes(&[1, 2, 3, 6]))));
    let (address, zone) = ("n6:1".to_owned(), "other".to_owned());
    cluster.run(C::Invite { node: NodeId(6), address, zone, token_hash: None });
    let zone = |node| cluster.topology().member(NodeId(node)).unwrap().zone.as_str();
    assert_eq!([1, 2, 6].map(zone), ["a", "", "b"]);
}

#[test]
fn convergence_compares_desired_with_actual() {
    let mut cluster = Cluster::new();
    assert_eq!(Convergence::of(cluster.topology()), None);
    let desired = DesiredState { replicas: Some(3), ..settings(&[("files", "off")]) };
    cluster.run(apply(desired));
    cluster.run(set("files", "on"));
    assert!(Convergence::of(cluster.topology()).unwrap().is_converged());
    let desired = DesiredState { replicas: Some(5), ..nodes(&[1, 2, 3, 4, 6]) };
    cluster.run(apply(zones(&[(1, "a"), (2, "a"), (3, "b"), (4, "c")], desired)));
    let convergence = Convergence::of(cluster.topology()).unwrap();
    assert_eq!((&convergence.joining[..], &convergence.leaving[..]), (&[6][..], &[5][..]));
    assert_eq!((convergence.resizing_groups, convergence.unspread_groups), (1, 2));
    let rows = convergence.comparisons.iter().map(|it| format!("{} / {}", it.desired, it.actual));
    assert_eq!(
        Vec::from_iter(rows),
        ["1-4, 6 / 1-5", "5 / 3", "2 of 2 groups spread / 0 of 2 groups spread", "off / on"]
    );
}

#[test]
fn leader_zones_are_reached_once_they_have_nodes_and_order_every_group() {
    let mut cluster = Cluster::new();
    let leader_zones = Some(vec!["d".to_owned(), "b".to_owned()]);
    cluster.run(apply(DesiredState { leader_zones, ..DesiredState::default() }));
    let progress = |cluster: &Cluster| {
        let convergence = Convergence::of(cluster.topology()).unwrap();
        (convergence.comparisons.last().unwrap().actual.clone(), convergence.is_converged())
    };
    assert_eq!(progress(&cluster), ("none".to_owned(), false));
    // A document without the key keeps the leader zones.
    cluster.run(apply(zones(&[(1, "a"), (2, "b"), (3, "c"), (4, "d")], DesiredState::default())));
    assert_eq!(progress(&cluster), (r#""d", "b" in 0 of 2 groups"#.to_owned(), false));
    let groups = Vec::from_iter(cluster.topology().placements().map(|(group, _)| group));
    for (version, target, is_reached) in [(1, [2, 4, 1], false), (2, [4, 2, 1], true)] {
        for &group in &groups {
            let target = target.map(NodeId).to_vec();
            cluster.run(C::SetTarget { group, target, expected_version: version - 1 });
            cluster.run(C::Settled { group, version });
        }
        assert_eq!(progress(&cluster).1, is_reached);
    }
    assert_eq!(progress(&cluster).0, r#""d", "b""#);
}
