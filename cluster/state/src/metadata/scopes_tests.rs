//! Tests for the documents of three regions that share one desired state.

use heliograph_cluster_api::admin::{DesiredState, DesiredStateError, ScopeError, format_nodes};
use heliograph_storage::MemoryRows;
use heliograph_transport::NodeId;
use serde_json::{Value, json};

use super::{
    MetadataCommand, MetadataOutcome, MetadataStateMachine, desired,
    features::SUPPORTED_FEATURES,
    group_placement::Placement,
    member::{ClusterMember, MemberState},
    settings::ClusterSettings,
    topology::Topology,
};

struct Cluster(MetadataStateMachine, MemoryRows);

impl Cluster {
    /// Returns a cluster with three replicas to which no document was applied.
    fn of(nodes: [u16; 3]) -> Self {
        let nodes = nodes.map(NodeId);
        let member = |id: NodeId| ClusterMember {
            admitted: true,
            ..ClusterMember::initial(id, format!("n{}:1", id.0), String::new())
        };
        let topology = Topology {
            version: 1,
            members: nodes.map(member).into(),
            metadata: Placement::initial(&nodes),
            shards: vec![Placement::initial(&nodes)],
            settings: ClusterSettings { replicas: 3, ..ClusterSettings::default() },
            features: SUPPORTED_FEATURES,
            extensions: Default::default(),
        };
        let mut cluster = Self(MetadataStateMachine::default(), MemoryRows::default());
        cluster.run(&MetadataCommand::Bootstrap(Box::new(topology)));
        cluster
    }

    /// Returns a cluster to which all regions have applied their documents. East is the owner.
    fn in_three_regions() -> Self {
        let mut cluster = Self::of([1, 101, 201]);
        for document in documents() {
            cluster.apply(&document);
        }
        cluster
    }

    fn run(&mut self, command: &MetadataCommand) -> MetadataOutcome {
        let outcome =
            self.0.apply(&mut self.1, MetadataCommand::decode(&command.encode()).unwrap());
        assert_eq!(MetadataStateMachine::load(&self.1).unwrap().topology(), self.0.topology());
        outcome
    }

    fn apply(&mut self, document: &Value) {
        let command = MetadataCommand::Apply(Box::new(parse(document)));
        assert_eq!(self.run(&command), MetadataOutcome::Done, "{document}");
        let applied = self.topology().clone();
        self.run(&command);
        assert_eq!(*self.topology(), applied, "a repeated document must change nothing");
    }

    /// Checks that the state machine rejects `document` without a change, and returns the reason.
    fn reject(&mut self, document: &Value) -> DesiredStateError {
        let (before, document) = (self.topology().clone(), parse(document));
        let error = desired::apply(&mut before.clone(), &document).unwrap_err();
        let outcome = self.run(&MetadataCommand::Apply(Box::new(document)));
        assert_eq!((outcome, self.topology()), (MetadataOutcome::BadDesiredState, &before));
        error
    }

    fn topology(&self) -> &Topology {
        self.0.topology().unwrap()
    }

    fn wanted(&self) -> String {
        format_nodes(self.topology().extensions.desired.nodes.iter().flatten())
    }
}

fn parse(document: &Value) -> DesiredState {
    serde_json::from_value(document.clone()).unwrap()
}

fn region(name: &str, nodes: &[u16]) -> Value {
    let ranges = json!({ "east": "1-99", "west": "101-199", "north": "201-299" });
    let zones = Value::from_iter(nodes.iter().map(|node| (node.to_string(), name)));
    json!({ "nodes": nodes, "zones": zones, "scope": { "name": name, "ranges": ranges } })
}

fn owner(name: &str, nodes: &[u16], generation: u32) -> Value {
    let mut document = region(name, nodes);
    document["scope"]["owner_generation"] = json!(generation);
    document["settings"] = json!({ "sender-share": 30 + generation });
    document
}

/// Returns the document with which west takes ownership and removes east.
fn removal_of_east(nodes: &[u16]) -> Value {
    let mut document = owner("west", nodes, 2);
    document["scope"]["ranges"] = json!({ "west": "101-199", "north": "201-299" });
    document["scope"]["removed_ranges"] = json!(["1-99"]);
    document
}

fn documents() -> [Value; 3] {
    [owner("east", &[1, 2], 1), region("west", &[101, 102]), region("north", &[201])]
}

#[test]
fn documents_give_the_same_state_in_any_order() {
    let mut states = Vec::new();
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let (mut cluster, mut documents) = (Cluster::of([1, 101, 201]), documents());
        // The first documents together have fewer nodes than this.
        documents[0]["replicas"] = json!(5);
        for index in order {
            cluster.apply(&documents[index]);
        }
        assert_eq!(cluster.wanted(), "1-2, 101-102, 201");
        let zones = cluster.topology().extensions.desired.zones.as_ref().unwrap();
        assert_eq!([2, 102, 201].map(|node| &zones[&node]), ["east", "west", "north"]);
        states.push(cluster.topology().extensions.clone());
    }
    assert!(states.iter().all(|state| *state == states[0]));
}

#[test]
fn document_replaces_only_the_nodes_in_its_range() {
    let mut cluster = Cluster::in_three_regions();
    let settings = cluster.topology().settings.clone();
    cluster.apply(&region("west", &[102, 103]));
    assert_eq!(cluster.wanted(), "1-2, 102-103, 201");
    assert_eq!(desired::nodes_to_evacuate(cluster.topology()), [NodeId(101)]);
    // Another region's document does not bring the first node of west back.
    cluster.apply(&region("north", &[201]));
    assert_eq!(cluster.wanted(), "1-2, 102-103, 201");
    assert_eq!(cluster.topology().settings, settings);
}

#[test]
fn cluster_in_one_region_grows_by_the_first_node_of_each_new_range() {
    let mut cluster = Cluster::of([1, 2, 3]);
    cluster.apply(&json!({ "nodes": [1, 2, 3] }));
    cluster.apply(&owner("east", &[1, 2, 3], 1));
    assert_eq!(cluster.wanted(), "1-3, 101, 201");
    assert!(cluster.topology().may_enroll(NodeId(101)));
}

#[test]
fn conflicting_documents_are_rejected() {
    let mut cluster = Cluster::in_three_regions();
    let with_ranges = |name, ranges| json!({ "scope": { "name": name, "ranges": ranges } });
    let with = |key: &str, value| {
        let mut document = region("west", &[101]);
        document[key] = value;
        document
    };
    let mut partial_removal = removal_of_east(&[101, 102]);
    partial_removal["scope"]["removed_ranges"] = json!(["1-50"]);
    let mut foreign_removal = removal_of_east(&[101, 102]);
    foreign_removal["scope"]["owner_generation"] = Value::Null;
    foreign_removal["settings"] = Value::Null;
    for (document, expected) in [
        (json!({ "nodes": [1, 2, 3] }), "without a scope"),
        (json!({ "settings": {} }), "without a scope"),
        (with_ranges("south", json!({ "south": "1-99" })), "1-99 and 1-99 overlap"),
        (with_ranges("south", json!({ "south": "299-399" })), "201-299 and 299-399 overlap"),
        (with_ranges("west", json!({ "west": "301-399" })), "only the owner can change"),
        (owner("west", &[101], 1002), "can be at most 1001"),
        (with("zones", json!({ "101": "west " })), "no spaces"),
        (with_ranges("south", json!({ "west": "101-199" })), "not listed"),
        (with_ranges("", json!({ "": "301-399" })), "1 to 64 bytes"),
        (region("west", &[1, 101]), "node 1 is outside"),
        (with("zones", json!({ "1": "west" })), "node 1 is outside"),
        (with("replicas", json!(3)), "only the owner may set `replicas`"),
        (with("settings", json!({})), "only the owner may set `settings`"),
        (with("leader_zones", json!([])), "only the owner may set `leader-zones`"),
        (foreign_removal, "only the owner may set `removed-ranges`"),
        (partial_removal, "1-50 and 1-99 overlap"),
        (owner("west", &[101], 1), "`east` owns the cluster-wide values with generation 1"),
        (removal_of_east(&[101]), "3 replicas need at least 3 nodes"),
    ] {
        let error = cluster.reject(&document).to_string();
        assert!(error.contains(expected), "{document}: {error}");
    }
}

#[test]
fn earlier_owner_cannot_undo_a_takeover() {
    let mut cluster = Cluster::in_three_regions();
    cluster.apply(&owner("west", &[101, 102], 2));
    let settings = cluster.topology().settings.clone();
    assert_ne!(settings, Cluster::in_three_regions().topology().settings);
    let stale =
        DesiredStateError::from(ScopeError::StaleOwner { owner: "west".into(), generation: 2 });
    assert_eq!(cluster.reject(&owner("east", &[1, 2], 1)), stale);
    // A rollback of the new owner to its earlier values does not end its ownership.
    cluster.apply(&region("west", &[101, 102]));
    assert_eq!(cluster.reject(&owner("east", &[1, 2], 1)), stale);
    cluster.apply(&region("east", &[1]));
    assert_eq!(cluster.topology().settings, settings);
}

#[test]
fn removed_range_stays_removed() {
    let mut cluster = Cluster::in_three_regions();
    cluster.apply(&removal_of_east(&[101, 102]));
    cluster.run(&MetadataCommand::StartLeaving { nodes: vec![NodeId(1)] });
    // These documents still list the range of east, and do not list it as removed.
    cluster.apply(&region("north", &[201]));
    cluster.apply(&owner("west", &[101, 102], 2));
    for document in [region("east", &[1]), owner("east", &[1], 3)] {
        let removed = ScopeError::Removed("1-99".parse().unwrap());
        assert_eq!(cluster.reject(&document), removed.into());
    }
    let undrain =
        MetadataCommand::SetState { node: NodeId(1), state: MemberState::Active, down: vec![] };
    let (node, address, zone) = (NodeId(3), "n3:1".to_owned(), String::new());
    for command in [undrain, MetadataCommand::Invite { node, address, zone, token_hash: None }] {
        assert_eq!(cluster.run(&command), MetadataOutcome::RangeRemoved("1-99".parse().unwrap()));
    }
    assert_eq!(cluster.wanted(), "101-102, 201");
    assert_eq!(cluster.topology().member(NodeId(1)).unwrap().state, MemberState::Leaving);

    let mut rebuilt = region("north", &[201]);
    rebuilt["scope"]["ranges"]["east"] = json!("301-399");
    cluster.apply(&rebuilt);
    assert_eq!(cluster.wanted(), "101-102, 201, 301");
}

#[test]
fn first_scope_cannot_remove_the_nodes_of_other_regions() {
    let mut cluster = Cluster::of([1, 2, 3]);
    let mut document = owner("east", &[1], 1);
    assert_eq!(cluster.reject(&document), ScopeError::FirstScopeRemovesNode(2).into());
    document["scope"]["ranges"] = json!({ "east": "1-1", "west": "2-2", "north": "3-3" });
    cluster.apply(&document);
    assert_eq!(cluster.wanted(), "1-3");
}

#[test]
fn owner_can_correct_a_range_if_its_members_stay_in_it() {
    let with_range = |mut document: Value, name: &str, range: &str| {
        document["scope"]["ranges"][name] = json!(range);
        document
    };
    let (mut cluster, east) = (Cluster::in_three_regions(), || owner("east", &[1, 2], 1));
    cluster.apply(&with_range(region("north", &[201]), "south", "300-65535"));
    cluster.apply(&with_range(east(), "south", "301-399"));
    assert_eq!(cluster.wanted(), "1-2, 101-102, 201, 301");
    let error = cluster.reject(&with_range(east(), "north", "202-299"));
    assert!(error.to_string().contains("must include the scope's members"), "{error}");
}

#[test]
fn malformed_ranges_are_rejected() {
    for range in ["", "5", "0-9", "9-1", "1-65536", "a-b"] {
        let scope = json!({ "scope": { "name": "a", "ranges": { "a": range } } });
        assert!(serde_json::from_value::<DesiredState>(scope).is_err(), "{range}");
    }
}
