use std::collections::BTreeSet;

use super::*;
use crate::faults::QuorumEffect;

fn picker(nodes: u16) -> NodePicker {
    NodePicker { nodes, leader: Some(2), targeted: Vec::new(), joined: None }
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
        let none =
            resolve_faults(&FaultSpec::Kill { target: NodeSelector::One }, &mut picker, &mut rng);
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
            let Fault::Partition { cuts, .. } = &shape(PartitionShape::Leader)[0] else { panic!() };
            assert_eq!(cuts.len(), 2 * usize::from(nodes - 1));
            assert!(cuts.iter().all(|(a, b)| *a == 2 || *b == 2));
            let halves = shape(PartitionShape::Halves);
            assert_eq!(isolated_count(&halves[0], nodes), usize::from((nodes - 1) / 2));
            let Fault::Partition { cuts, .. } = &shape(PartitionShape::OneWay)[0] else { panic!() };
            assert_eq!(cuts.len(), usize::from(nodes - 1));
            assert!(cuts.iter().all(|(from, _)| *from == cuts[0].0), "{cuts:?}");
            let Fault::Partition { cuts, clients, .. } = &shape(PartitionShape::Clients)[0] else {
                panic!();
            };
            assert_eq!((cuts.len(), clients.len()), (0, 1));
            let Fault::Partition { cuts, .. } = &shape(PartitionShape::Ring)[0] else { panic!() };
            // Of five each reaches two others, of three the ends of the chain one.
            assert_eq!(cuts.len(), if nodes == 5 { 10 } else { 2 });
            let Fault::Partition { cuts, .. } = &shape(PartitionShape::Bridge)[0] else { panic!() };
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
fn kill_all_is_simultaneous_and_upgrade_is_rolling() {
    let all =
        resolve_faults(&FaultSpec::Kill { target: NodeSelector::All }, &mut picker(3), &mut rng(1));
    assert_eq!(all, [Fault::Kill { nodes: vec![1, 2, 3] }]);
    let build = crate::faults::Build::Second;
    let upgrades = resolve_faults(&FaultSpec::Upgrade { build }, &mut picker(3), &mut rng(1));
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
    let kill = FaultSpec::Kill { target: NodeSelector::Newcomer };
    let specs = [FaultSpec::Join {}, leave, kill];
    let injected: Vec<Fault> =
        specs.iter().flat_map(|spec| resolve_faults(spec, &mut picker, &mut rng)).collect();
    let (join, leave) = (|node| Fault::Join { node }, |node| Fault::Leave { node });
    assert_eq!(injected, [join(4), leave(2), Fault::Kill { nodes: vec![4] }]);
    let recoveries = order_recoveries(injected.iter().filter_map(recovery_for).collect());
    assert_eq!(recoveries, [Fault::Restart { nodes: vec![4] }, join(2), leave(4)]);
    assert!(picker.choose(NodeSelector::Newcomer, &mut rng).contains(&4));
}
