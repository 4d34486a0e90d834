//! Chooses the mistakes that an operator makes in a recovery guide. The choices depend only on the
//! random seed.

use rand::{
    RngExt as _,
    rngs::SmallRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};

use crate::faults::{Action, Fault, GUIDE_NODES, Guide};

/// The maximum number of steps that are skipped, repeated or moved in one attempt. With more, an
/// attempt would rarely get far enough to reach the dangerous steps.
const MAX_MISTAKES: usize = 3;

/// The source of an operator's mistakes during a run.
#[derive(Debug, Default)]
pub(super) struct Mistakes {
    /// The documented steps of each guide that the operator has used so far.
    used_guides: Vec<Vec<Action>>,
}

impl Mistakes {
    /// Returns the faults for one use of `guide`, in order.
    ///
    /// After the incident, the operator makes a faulty attempt, and then follows the guide
    /// correctly. On the recovered cluster, the operator then repeats all steps of this or an
    /// earlier guide, with the old confirmations.
    pub(super) fn next_round(&mut self, guide: Guide, rng: &mut SmallRng) -> Vec<Fault> {
        let mut nodes = GUIDE_NODES;
        nodes.shuffle(rng);
        let steps = guide.steps(nodes);
        let mut attempt = steps.clone();
        while attempt == steps {
            for _ in 0..rng.random_range(1..=MAX_MISTAKES) {
                make_mistake(&mut attempt, rng);
            }
        }
        let old_commands = self.used_guides.iter().flatten().filter(|action| action.is_command());
        if let Some(old) = old_commands.collect::<Vec<_>>().choose(rng) {
            attempt.insert(rng.random_range(0..=attempt.len()), (*old).clone());
        }
        self.used_guides.push(steps);
        let repeated = self.used_guides.choose(rng).expect("a guide was just added").clone();
        let mut faults = vec![Fault::Incident { guide, nodes }];
        for actions in [attempt, repeated] {
            faults.extend(actions.into_iter().map(|action| Fault::GuideStep { action }));
            faults.push(Fault::FollowGuide);
        }
        faults
    }
}

/// Skips, repeats or moves one step. At least one step remains.
fn make_mistake(steps: &mut Vec<Action>, rng: &mut SmallRng) {
    let index = rng.random_range(0..steps.len());
    match rng.random_range(0..3) {
        0 if steps.len() > 1 => drop(steps.remove(index)),
        1 => steps.insert(rng.random_range(index + 1..=steps.len()), steps[index].clone()),
        _ => {
            let moved = steps.remove(index);
            steps.insert(rng.random_range(0..=steps.len()), moved);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    /// Returns the documented steps, the faulty attempt and the repeated guide of a round.
    fn split(faults: &[Fault]) -> [Vec<Action>; 3] {
        let [Fault::Incident { guide, nodes }, rest @ .., Fault::FollowGuide] = faults else {
            panic!("{faults:?}")
        };
        let mut parts = rest.split(|fault| *fault == Fault::FollowGuide).map(|part| {
            let action = |fault: &Fault| match fault {
                Fault::GuideStep { action } => action.clone(),
                other => panic!("{other}"),
            };
            part.iter().map(action).collect()
        });
        [guide.steps(*nodes), parts.next().unwrap(), parts.next().unwrap()]
    }

    #[test]
    fn seeds_skip_repeat_and_reorder_steps() {
        let round = |seed| {
            Mistakes::default().next_round(Guide::LostQuorum, &mut SmallRng::seed_from_u64(seed))
        };
        let (mut skipped, mut repeated, mut reordered) = (0, 0, 0);
        for seed in 0..100 {
            assert_eq!(round(seed), round(seed));
            let [steps, attempt, again] = split(&round(seed));
            assert_ne!(attempt, steps);
            assert_eq!(again, steps);
            let count = |step| attempt.iter().filter(|action| *action == step).count();
            skipped += u32::from(steps.iter().any(|step| count(step) == 0));
            repeated += u32::from(steps.iter().any(|step| count(step) > 1));
            reordered += u32::from(steps.iter().all(|step| count(step) == 1));
        }
        assert!(skipped > 10 && repeated > 10 && reordered > 5, "{skipped} {repeated} {reordered}");
    }

    #[test]
    fn confirmation_of_earlier_guide_returns_during_and_after_later_guide() {
        let is_confirmation = |action: &Action| matches!(action, Action::ConfirmRecovery(_));
        let (mut during, mut after) = (false, false);
        for seed in 0..50 {
            let (mut mistakes, rng) = (Mistakes::default(), &mut SmallRng::seed_from_u64(seed));
            mistakes.next_round(Guide::LostQuorum, rng);
            let [_, attempt, again] = split(&mistakes.next_round(Guide::LostNode, rng));
            during |= attempt.iter().any(is_confirmation);
            after |= again.iter().any(is_confirmation);
        }
        assert!(during && after);
    }
}
