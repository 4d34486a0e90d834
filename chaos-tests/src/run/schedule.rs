//! Chooses the order in which the steps of a fault profile run, and the nodes that each fault
//! targets. The choices depend only on the random seed and on the current leader of the metadata
//! group.

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::SliceRandom as _};

use super::profile::{FaultSpec, NodeSelector, PartitionShape, Step};
use crate::{
    address::zone_of,
    faults::{Fault, UnsyncedWrites, netfilter::links_between},
};

/// The order in which the steps of a fault profile run. Each round runs all steps once, in shuffled
/// order.
#[derive(Clone, Debug)]
pub(super) struct Schedule {
    steps: usize,
    rng: SmallRng,
    /// The indexes of the fault profile's steps that are still waiting to run. Steps are taken from
    /// the end. When the list is empty, it is refilled with all steps in random order.
    remaining: Vec<usize>,
    started: usize,
}

impl Schedule {
    /// Creates a schedule for `steps` steps.
    pub(super) fn new(steps: usize, seed: u64) -> Self {
        Self { steps, rng: SmallRng::seed_from_u64(seed), remaining: Vec::new(), started: 0 }
    }

    /// Creates a schedule whose first round runs the steps in the listed order.
    pub(super) fn in_order(steps: usize, seed: u64) -> Self {
        Self { remaining: (0..steps).rev().collect(), ..Self::new(steps, seed) }
    }

    /// Returns the index of the next profile step to run, and a random number generator for
    /// choosing that step's targets.
    pub(super) fn next_step(&mut self) -> (usize, SmallRng) {
        if self.remaining.is_empty() {
            self.remaining = (0..self.steps).collect();
            self.remaining.shuffle(&mut self.rng);
        }
        self.started += 1;
        let step = self.remaining.pop().expect("the list was just refilled");
        (step, SmallRng::seed_from_u64(self.rng.random()))
    }

    /// Returns `true` if every step of the fault profile has been started at least once.
    pub(super) fn has_run_all_steps(&self) -> bool {
        self.started >= self.steps
    }
}

/// Chooses the target nodes for the faults of one step.
#[derive(Clone, Debug)]
pub(super) struct NodePicker {
    /// The number of nodes, whose ids start at 1.
    pub(super) nodes: u16,
    /// The number of zones, to which the nodes are assigned round-robin.
    pub(super) zones: u16,
    /// The leader of the metadata group, if known.
    pub(super) leader: Option<u16>,
    /// The nodes that earlier faults in the current step of the profile have already targeted.
    pub(super) targeted: Vec<u16>,
    /// The node that joined in this step, if any.
    pub(super) joined: Option<u16>,
}

impl NodePicker {
    /// Chooses nodes that this step has not targeted yet. Returns fewer, or none, if too few
    /// remain.
    pub(super) fn choose(&mut self, target: NodeSelector, rng: &mut SmallRng) -> Vec<u16> {
        let mut candidates: Vec<u16> =
            (1..=self.nodes).filter(|node| !self.targeted.contains(node)).collect();
        candidates.shuffle(rng);
        let count = match target {
            NodeSelector::One => 1,
            NodeSelector::Minority => usize::from((self.nodes - 1) / 2),
            NodeSelector::All => candidates.len(),
            NodeSelector::NewNode => {
                candidates = self.joined.into_iter().collect();
                1
            }
            NodeSelector::Leader => {
                // Choose a random node instead if the leader is unknown, or if an earlier fault in
                // this step already targets it.
                let leader = self.leader.filter(|leader| candidates.contains(leader));
                candidates = leader.or(candidates.first().copied()).into_iter().collect();
                1
            }
            NodeSelector::Follower => {
                candidates.retain(|node| Some(*node) != self.leader);
                1
            }
        };
        candidates.truncate(count);
        candidates.sort_unstable();
        self.targeted.extend(&candidates);
        candidates
    }

    /// Returns all nodes of `zone`.
    fn nodes_in(&self, zone: &str) -> Vec<u16> {
        (1..=self.nodes).filter(|node| zone_of(*node, self.zones) == zone).collect()
    }

    /// Chooses all nodes of `zone`, so that later faults of this step target other nodes.
    fn choose_zone(&mut self, zone: &str) -> Vec<u16> {
        let nodes = self.nodes_in(zone);
        self.targeted.extend(&nodes);
        nodes
    }
}

/// Returns one fault for each node.
fn each(nodes: Vec<u16>, fault: impl Fn(u16) -> Fault) -> Vec<Fault> {
    nodes.into_iter().map(fault).collect()
}

/// Turns one fault entry of a profile into the concrete faults to inject, in order. Most entries
/// produce one fault. An entry produces none if no node is left to target.
#[expect(clippy::too_many_lines, reason = "one match arm for each kind of fault")]
pub(super) fn resolve_faults(
    spec: &FaultSpec,
    picker: &mut NodePicker,
    rng: &mut SmallRng,
) -> Vec<Fault> {
    let mut choose = |target, rng: &mut SmallRng| picker.choose(target, rng);
    let fault = match spec {
        FaultSpec::Kill { target } => Fault::Kill { nodes: choose(*target, rng) },
        FaultSpec::Pause { target } => Fault::Pause { nodes: choose(*target, rng) },
        FaultSpec::Slow { target, stopped_percent } => {
            Fault::Slow { nodes: choose(*target, rng), stopped_percent: *stopped_percent }
        }
        // A clock fault on all nodes simulates a time server with the wrong time. Do not mark the
        // nodes as targeted by this fault, because no node would be left for the other faults in
        // the same step.
        FaultSpec::Clock { target: NodeSelector::All, seconds } => {
            Fault::Clock { nodes: (1..=picker.nodes).collect(), seconds: *seconds }
        }
        FaultSpec::Clock { target, seconds } => {
            Fault::Clock { nodes: choose(*target, rng), seconds: *seconds }
        }
        FaultSpec::Strobe { target, seconds } => {
            Fault::Strobe { nodes: choose(*target, rng), seconds: *seconds }
        }
        FaultSpec::Attack { attack, target } => {
            Fault::Attack { attack: *attack, nodes: choose(*target, rng) }
        }
        FaultSpec::Disk { target, rules } => {
            Fault::Disk { nodes: choose(*target, rng), rules: rules.clone() }
        }
        FaultSpec::PowerCut { target, unsynced } => power_cut(choose(*target, rng), *unsynced, rng),
        FaultSpec::Stop { target } => {
            return each(choose(*target, rng), |node| Fault::Stop { node });
        }
        FaultSpec::Drain { target } => {
            return each(choose(*target, rng), |node| Fault::Drain { node });
        }
        FaultSpec::Rollback { target } => {
            return each(choose(*target, rng), |node| Fault::Rollback { node });
        }
        FaultSpec::Split { until } => {
            return vec![Fault::Split { until: *until, seed: rng.random() }];
        }
        FaultSpec::NewAddresses { target } => Fault::NewAddresses { nodes: choose(*target, rng) },
        FaultSpec::StopIfSafe { target } => {
            return each(choose(*target, rng), |node| Fault::StopIfSafe { node });
        }
        FaultSpec::ExitProxy { target } => {
            return each(choose(*target, rng), |node| Fault::ExitProxy { node });
        }
        &FaultSpec::SlowLink { target, bytes_per_second } => {
            return each(choose(target, rng), |node| Fault::SlowLink { node, bytes_per_second });
        }
        FaultSpec::Renew {} => return vec![Fault::Renew],
        FaultSpec::LoseBlobs { target } => {
            return each(choose(*target, rng), |node| Fault::LoseBlobs { node });
        }
        FaultSpec::LoseDisk { target } => {
            return each(choose(*target, rng), |node| Fault::LoseDisk { node });
        }
        FaultSpec::Join {} => {
            return vec![Fault::Join { node: *picker.joined.insert(picker.nodes + 1) }];
        }
        FaultSpec::Leave { target } => {
            return each(choose(*target, rng), |node| Fault::Leave { node });
        }
        FaultSpec::Corrupt { target, corruption } => {
            let (corruption, seed) = (*corruption, rng.random());
            return each(choose(*target, rng), |node| Fault::Corrupt { node, corruption, seed });
        }
        &FaultSpec::Upgrade { build, node } => {
            let nodes = node.map_or(1..=picker.nodes, |node| node..=node);
            return nodes.map(|node| Fault::Upgrade { node, build }).collect();
        }
        FaultSpec::FinishUpgrade {} => return vec![Fault::FinishUpgrade],
        FaultSpec::Restore {} => {
            return vec![Fault::Backup, Fault::Restore { nodes: (1..=picker.nodes).collect() }];
        }
        // The runner gets these faults from `Mistakes`, because they depend on earlier steps.
        FaultSpec::Mistakes { .. } => return Vec::new(),
        FaultSpec::Partition { shape } => return partition_faults(*shape, picker, rng),
        FaultSpec::LoseRegion { zone } => lose_region(zone, picker),
        FaultSpec::IsolateRegion { zone } => isolate_region(zone, picker),
        FaultSpec::CutRegions { between } => cut_regions(between, picker),
        FaultSpec::Links { links } => return vec![Fault::Links { links: *links }],
        FaultSpec::Overload { senders } => return vec![Fault::Overload { senders: *senders }],
        FaultSpec::Storm { clients } => return vec![Fault::Storm { clients: *clients }],
    };
    if fault.nodes().is_empty() { Vec::new() } else { vec![fault] }
}

/// Sorts recovery actions into the order in which they must run.
///
/// Restarts come first, because membership changes need all nodes to be running. Next, any node
/// that the test removed joins again. Only then does a node that the test added leave, so that the
/// cluster always has enough nodes.
pub(super) fn order_recoveries(mut recoveries: Vec<Fault>) -> Vec<Fault> {
    recoveries.sort_by_key(|recovery| match recovery {
        Fault::Join { .. } => 1,
        Fault::Leave { .. } => 2,
        // Reset the clocks last. Stopped nodes then restart while their clocks are still wrong, so
        // that case is tested too.
        Fault::ResetClocks { .. } => 3,
        _ => 0,
    });
    recoveries
}

/// Returns the recovery action that ends `fault`, such as a restart after a kill. Returns `None` if
/// the fault needs no recovery.
pub(super) fn recovery_for(fault: &Fault) -> Option<Fault> {
    match fault {
        Fault::Kill { nodes }
        | Fault::PowerCut { nodes, .. }
        | Fault::Restore { nodes }
        | Fault::NewAddresses { nodes } => Some(Fault::Restart { nodes: nodes.clone() }),
        Fault::Stop { node } | Fault::StopIfSafe { node } | Fault::Corrupt { node, .. } => {
            Some(Fault::Restart { nodes: vec![*node] })
        }
        Fault::LoseDisk { node } => Some(Fault::Replace { node: *node }),
        Fault::Join { node } => Some(Fault::Leave { node: *node }),
        Fault::Leave { node } => Some(Fault::Join { node: *node }),
        Fault::Pause { nodes } | Fault::Slow { nodes, .. } => {
            Some(Fault::Resume { nodes: nodes.clone() })
        }
        Fault::Partition { .. } => Some(Fault::Heal),
        Fault::LoseRegion { zone, nodes } => {
            Some(Fault::ReturnRegion { zone: zone.clone(), nodes: nodes.clone() })
        }
        Fault::Links { .. } | Fault::ExitProxy { .. } | Fault::SlowLink { .. } => {
            Some(Fault::ResetLinks)
        }
        Fault::Clock { nodes, .. } | Fault::Strobe { nodes, .. } => {
            Some(Fault::ResetClocks { nodes: nodes.clone() })
        }
        Fault::Disk { nodes, .. } => Some(Fault::RepairDisk { nodes: nodes.clone() }),
        Fault::Overload { .. } | Fault::Attack { .. } | Fault::Storm { .. } => {
            Some(Fault::StopLoad)
        }
        _ => None,
    }
}

/// Returns `true` if a step of a fault profile contains only upgrades, drains and restores. After
/// other steps, the test keeps the faults active for a while. After these operations, it continues
/// immediately.
pub(super) fn is_rolling(step: &Step) -> bool {
    step.faults.iter().all(|spec| {
        matches!(spec, FaultSpec::Upgrade { .. } | FaultSpec::Drain { .. } | FaultSpec::Restore {})
    })
}

fn power_cut(nodes: Vec<u16>, unsynced: Option<UnsyncedWrites>, rng: &mut SmallRng) -> Fault {
    let random_mode = UnsyncedWrites::ALL[rng.random_range(0..UnsyncedWrites::ALL.len())];
    Fault::PowerCut { nodes, unsynced: unsynced.unwrap_or(random_mode), seed: rng.random() }
}

fn lose_region(zone: &str, picker: &mut NodePicker) -> Fault {
    Fault::LoseRegion { zone: zone.to_owned(), nodes: picker.choose_zone(zone) }
}

fn isolate_region(zone: &str, picker: &mut NodePicker) -> Fault {
    let inside = picker.choose_zone(zone);
    let outside: Vec<u16> = (1..=picker.nodes).filter(|node| !inside.contains(node)).collect();
    let cuts = links_between(&inside, &outside);
    Fault::Partition { shape: format!("zone {zone} isolated"), cuts, clients: Vec::new() }
}

fn cut_regions([a, b]: &[String; 2], picker: &NodePicker) -> Fault {
    let cuts = links_between(&picker.nodes_in(a), &picker.nodes_in(b));
    Fault::Partition { shape: format!("between zones {a} and {b}"), cuts, clients: Vec::new() }
}

fn partition_faults(
    shape: PartitionShape,
    picker: &mut NodePicker,
    rng: &mut SmallRng,
) -> Vec<Fault> {
    let nodes: Vec<u16> = (1..=picker.nodes).collect();
    let partition = |cuts: Vec<(u16, u16)>, clients: Vec<u16>| Fault::Partition {
        shape: shape.name().to_owned(),
        cuts,
        clients,
    };
    let split_off = |isolated: &[u16]| {
        let others = nodes.iter().filter(|node| !isolated.contains(node));
        others
            .flat_map(|other| isolated.iter().flat_map(|node| both_directions(*node, *other)))
            .collect()
    };
    let mut choose = |target, rng: &mut SmallRng| picker.choose(target, rng);
    match shape {
        PartitionShape::Single => {
            vec![partition(split_off(&choose(NodeSelector::One, rng)), Vec::new())]
        }
        PartitionShape::Leader => {
            vec![partition(split_off(&choose(NodeSelector::Leader, rng)), Vec::new())]
        }
        PartitionShape::Halves => {
            vec![partition(split_off(&choose(NodeSelector::Minority, rng)), Vec::new())]
        }
        PartitionShape::OneWay => {
            let mut cuts: Vec<(u16, u16)> = split_off(&choose(NodeSelector::One, rng));
            let muted = picker.targeted.last().copied().unwrap_or(1);
            cuts.retain(|(from, _)| *from == muted);
            vec![partition(cuts, Vec::new())]
        }
        PartitionShape::Clients => {
            vec![partition(Vec::new(), choose(NodeSelector::One, rng))]
        }
        PartitionShape::Bridge => {
            let mut order = nodes.clone();
            order.shuffle(rng);
            let (bridge, rest) = order.split_first().expect("the cluster has at least one node");
            let (left, right) = rest.split_at(rest.len() / 2);
            debug_assert!(!left.contains(bridge));
            let pairs =
                left.iter().flat_map(|a| right.iter().flat_map(|b| both_directions(*a, *b)));
            vec![partition(pairs.collect(), Vec::new())]
        }
        PartitionShape::Ring => {
            let mut order = nodes.clone();
            order.shuffle(rng);
            vec![partition(ring_cuts(&order), Vec::new())]
        }
        PartitionShape::Swizzle => {
            let mut order = choose(NodeSelector::Minority, rng);
            if order.len() == 1 {
                order.extend(choose(NodeSelector::One, rng));
            }
            let mut steps: Vec<Fault> = (1..=order.len())
                .map(|count| partition(isolate_each(&nodes, &order[..count]), Vec::new()))
                .collect();
            order.shuffle(rng);
            steps.extend(
                (1..order.len())
                    .map(|healed| partition(isolate_each(&nodes, &order[healed..]), Vec::new())),
            );
            steps
        }
    }
}

/// Returns the network links to block so that each node in `isolated` cannot reach any other node.
/// The isolated nodes cannot reach each other either.
fn isolate_each(nodes: &[u16], isolated: &[u16]) -> Vec<(u16, u16)> {
    let is_cut = |a: &u16, b: &u16| a != b && (isolated.contains(a) || isolated.contains(b));
    let pairs = nodes.iter().flat_map(|a| nodes.iter().map(move |b| (*a, *b)));
    pairs.filter(|(a, b)| is_cut(a, b)).collect()
}

/// Returns the network links to block so that each node can reach only its neighbors in `order`. In
/// a ring of 3 nodes all are neighbors, so 3 nodes form a chain instead.
fn ring_cuts(order: &[u16]) -> Vec<(u16, u16)> {
    let count = order.len();
    let is_adjacent = |i: usize, j: usize| {
        let distance = i.abs_diff(j);
        distance == 1 || count > 3 && distance == count - 1
    };
    let pairs = (0..count).flat_map(|i| (0..count).map(move |j| (i, j)));
    let non_adjacent = pairs.filter(|(i, j)| i != j && !is_adjacent(*i, *j));
    non_adjacent.map(|(i, j)| (order[i], order[j])).collect()
}

fn both_directions(a: u16, b: u16) -> [(u16, u16); 2] {
    [(a, b), (b, a)]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::faults::QuorumEffect;

    fn picker(nodes: u16) -> NodePicker {
        NodePicker { nodes, zones: 3, leader: Some(2), targeted: Vec::new(), joined: None }
    }

    fn rng(seed: u64) -> SmallRng {
        SmallRng::seed_from_u64(seed)
    }

    fn isolated_count(fault: &Fault, nodes: u16) -> usize {
        let QuorumEffect::Down(isolated) = fault.quorum_effect(usize::from(nodes)) else {
            panic!("{fault}")
        };
        isolated.len()
    }

    #[test]
    fn each_round_runs_every_step_once_in_seeded_order() {
        let order = |seed| {
            let mut schedule = Schedule::new(5, seed);
            let steps: Vec<usize> = (0..15).map(|_| schedule.next_step().0).collect();
            assert!(schedule.has_run_all_steps());
            steps
        };
        for round in order(7).chunks(5) {
            assert_eq!(round.iter().collect::<BTreeSet<_>>().len(), 5);
        }
        assert_eq!(order(7), order(7));
        assert!((0..20).any(|seed| order(seed) != order(7)));
        let mut schedule = Schedule::new(5, 1);
        schedule.next_step();
        assert!(!schedule.has_run_all_steps());
    }

    #[test]
    fn selectors_pick_matching_nodes_without_repeats() {
        for seed in 0..50 {
            let mut rng = rng(seed);
            let mut picker = picker(5);
            assert_eq!(picker.choose(NodeSelector::Leader, &mut rng), [2]);
            let follower = picker.choose(NodeSelector::Follower, &mut rng);
            assert!(follower.len() == 1 && follower != [2]);
            let minority = picker.choose(NodeSelector::Minority, &mut rng);
            assert_eq!(minority.len(), 2);
            assert!(!minority.contains(&2) && !minority.contains(&follower[0]));
            assert_eq!(picker.choose(NodeSelector::All, &mut rng).len(), 1);
            assert!(picker.choose(NodeSelector::One, &mut rng).is_empty());
            let none = resolve_faults(
                &FaultSpec::Kill { target: NodeSelector::One },
                &mut picker,
                &mut rng,
            );
            assert_eq!(none, []);
        }
    }

    #[test]
    fn each_partition_shape_cuts_expected_links() {
        for seed in 0..20 {
            for nodes in [3, 5] {
                let shape = |shape| {
                    let faults = partition_faults(shape, &mut picker(nodes), &mut rng(seed));
                    for fault in &faults {
                        assert_eq!(recovery_for(fault), Some(Fault::Heal));
                    }
                    faults
                };
                let single = shape(PartitionShape::Single);
                assert_eq!((single.len(), isolated_count(&single[0], nodes)), (1, 1));
                let Fault::Partition { cuts, .. } = &shape(PartitionShape::Leader)[0] else {
                    panic!()
                };
                assert_eq!(cuts.len(), 2 * usize::from(nodes - 1));
                assert!(cuts.iter().all(|(a, b)| *a == 2 || *b == 2));
                let halves = shape(PartitionShape::Halves);
                assert_eq!(isolated_count(&halves[0], nodes), usize::from((nodes - 1) / 2));
                let Fault::Partition { cuts, .. } = &shape(PartitionShape::OneWay)[0] else {
                    panic!()
                };
                assert_eq!(cuts.len(), usize::from(nodes - 1));
                assert!(cuts.iter().all(|(from, _)| *from == cuts[0].0), "{cuts:?}");
                let Fault::Partition { cuts, clients, .. } = &shape(PartitionShape::Clients)[0]
                else {
                    panic!();
                };
                assert_eq!((cuts.len(), clients.len()), (0, 1));
                let Fault::Partition { cuts, .. } = &shape(PartitionShape::Ring)[0] else {
                    panic!()
                };
                // Check the number of blocked links, counting each direction separately. With 5
                // nodes in a ring, each node cannot reach 2 others, which gives 10. With 3 nodes in
                // a chain, only the two ends cannot reach each other, which gives 2.
                assert_eq!(cuts.len(), if nodes == 5 { 10 } else { 2 });
                let Fault::Partition { cuts, .. } = &shape(PartitionShape::Bridge)[0] else {
                    panic!()
                };
                assert_eq!(cuts.len(), if nodes == 5 { 8 } else { 2 });
                let swizzle = shape(PartitionShape::Swizzle);
                assert_eq!(swizzle.len(), 3);
                let sizes: Vec<usize> =
                    swizzle.iter().map(|fault| isolated_count(fault, nodes)).collect();
                assert!(sizes[0] == 1 && sizes[1] == 2 && sizes[2] == 1, "{sizes:?}");
            }
        }
    }

    #[test]
    fn faults_of_regions_affect_whole_zones_and_spare_other_links() {
        let resolve = |spec| resolve_faults(&spec, &mut picker(5), &mut rng(1)).remove(0);
        let (zone, nodes) = ("a".to_owned(), vec![1, 4]);
        let lost = resolve(FaultSpec::LoseRegion { zone: zone.clone() });
        assert_eq!(lost.quorum_effect(5), QuorumEffect::Down(nodes.clone()));
        assert_eq!(recovery_for(&lost), Some(Fault::ReturnRegion { zone: zone.clone(), nodes }));
        let between = ["b", "c"].map(str::to_owned);
        for (spec, pairs) in [
            (
                FaultSpec::IsolateRegion { zone },
                &[(1, 2), (1, 3), (1, 5), (4, 2), (4, 3), (4, 5)][..],
            ),
            (FaultSpec::CutRegions { between }, &[(2, 3), (5, 3)]),
        ] {
            let Fault::Partition { cuts, .. } = resolve(spec) else { panic!() };
            let expected: Vec<_> =
                pairs.iter().flat_map(|(a, b)| both_directions(*a, *b)).collect();
            assert_eq!(cuts, expected);
        }
    }

    #[test]
    fn schedule_in_order_runs_steps_as_listed() {
        let mut schedule = Schedule::in_order(4, 1);
        assert_eq!([(); 4].map(|()| schedule.next_step().0), [0, 1, 2, 3]);
        assert!(schedule.has_run_all_steps());
    }

    #[test]
    fn kill_all_is_simultaneous_and_upgrade_is_rolling() {
        let all = resolve_faults(
            &FaultSpec::Kill { target: NodeSelector::All },
            &mut picker(3),
            &mut rng(1),
        );
        assert_eq!(all, [Fault::Kill { nodes: vec![1, 2, 3] }]);
        let build = crate::faults::Build::New;
        let upgrade =
            |node| resolve_faults(&FaultSpec::Upgrade { build, node }, &mut picker(3), &mut rng(1));
        assert_eq!(upgrade(Some(2)), [Fault::Upgrade { node: 2, build }]);
        let upgrades = upgrade(None);
        assert_eq!(upgrades.len(), 3);
        assert!(upgrades.iter().all(|upgrade| recovery_for(upgrade).is_none()));
    }

    #[test]
    fn restore_follows_backup_and_recovers_by_restart() {
        let injected = resolve_faults(&FaultSpec::Restore {}, &mut picker(3), &mut rng(1));
        let nodes = vec![1, 2, 3];
        assert_eq!(injected, [Fault::Backup, Fault::Restore { nodes: nodes.clone() }]);
        let recoveries: Vec<_> = injected.iter().filter_map(recovery_for).collect();
        assert_eq!(recoveries, [Fault::Restart { nodes }]);
    }

    #[test]
    fn joined_node_leaves_after_removed_node_rejoins() {
        let (mut rng, mut picker) = (rng(1), picker(3));
        let leave = FaultSpec::Leave { target: NodeSelector::Leader };
        let kill = FaultSpec::Kill { target: NodeSelector::NewNode };
        let specs = [FaultSpec::Join {}, leave, kill];
        let injected: Vec<Fault> =
            specs.iter().flat_map(|spec| resolve_faults(spec, &mut picker, &mut rng)).collect();
        let (join, leave) = (|node| Fault::Join { node }, |node| Fault::Leave { node });
        assert_eq!(injected, [join(4), leave(2), Fault::Kill { nodes: vec![4] }]);
        let recoveries = order_recoveries(injected.iter().filter_map(recovery_for).collect());
        assert_eq!(recoveries, [Fault::Restart { nodes: vec![4] }, join(2), leave(4)]);
        assert!(picker.choose(NodeSelector::NewNode, &mut rng).contains(&4));
    }
}
