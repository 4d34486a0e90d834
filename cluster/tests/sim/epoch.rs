//! Tests that sequence numbers do not repeat after a quorum recovery.

use crate::{for_each_seed, seeds::seeds_or, simulate, world::World};

#[test]
fn sim_quorum_recovery_skips_sequence_numbers_of_lost_messages() {
    for_each_seed(seeds_or(0..2), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.send_all(0, 0..3).await;
            world.stop(2).await;
            world.send_all(0, 3..30).await;
            let seen = world.pending_seqs(0).await.into_values().max().unwrap();
            (0..2).for_each(|index| world.crash(index));
            world.recover_from(2).await;
            world.start_node(2).await;
            world.send_all(2, 30..42).await;
            let seqs = world.pending_seqs(2).await;
            assert!((30..42).all(|number| seqs[&number] > seen), "seed {seed}: {seqs:?}");
        });
    });
}
