//! Balances preferred leaders across nodes by reordering placement targets. No replica moves.

use super::{
    planner_state::{GroupIndex, NodeIndex, PlannerState},
    view::MoveReason,
};

impl PlannerState<'_> {
    /// Plans steps that balance the preferred leaders, using shortest augmenting paths.
    pub(super) fn balance_leaders(&mut self) {
        let mut led = vec![Vec::new(); self.nodes.len()];
        for (index, group) in self.groups.iter().enumerate() {
            if group.weight > 0
                && group.is_settled
                && !group.is_changed
                && self.is_safe(group, &group.target)
                && let Some(&first) = group.target.first()
            {
                led[first].push(index);
            }
        }
        let mut is_exhausted = vec![false; self.nodes.len()];
        let mut planned = 0;
        while planned < self.limits.max_leader_changes {
            let candidates = (0..self.nodes.len())
                .filter(|node| self.nodes[*node].is_ready() && !is_exhausted[*node]);
            let Some(source) = candidates.max_by_key(|node| self.nodes[*node].leader_count) else {
                return;
            };
            for (group, transferee) in self.find_transfer_path(source, &led, &mut is_exhausted) {
                let mut target = self.groups[group].target.clone();
                if let Some(position) = target.iter().position(|node| *node == transferee) {
                    target.swap(0, position);
                    self.set_target(group, target, MoveReason::BalanceLeaders);
                    planned += 1;
                }
            }
        }
    }

    /// Finds a chain of transfers that moves one leadership from `source` to a node with at least
    /// two fewer. If there is none, marks all visited nodes as exhausted.
    fn find_transfer_path(
        &self,
        source: NodeIndex,
        led: &[Vec<GroupIndex>],
        is_exhausted: &mut [bool],
    ) -> Vec<(GroupIndex, NodeIndex)> {
        let leader_count = self.nodes[source].leader_count;
        let mut reached_by: Vec<Option<(NodeIndex, GroupIndex)>> = vec![None; self.nodes.len()];
        let mut queue = vec![source];
        let mut next = 0;
        while let Some(&from) = queue.get(next) {
            next += 1;
            for &index in &led[from] {
                let group = &self.groups[index];
                if group.is_changed {
                    continue;
                }
                for &transferee in &group.target[1..] {
                    let is_new = transferee != source
                        && reached_by[transferee].is_none()
                        && !is_exhausted[transferee];
                    if !is_new || !self.nodes[transferee].is_ready() {
                        continue;
                    }
                    reached_by[transferee] = Some((from, index));
                    queue.push(transferee);
                    if self.nodes[transferee].leader_count + 2 <= leader_count {
                        return reconstruct_path(transferee, &reached_by);
                    }
                }
            }
        }
        for node in queue {
            is_exhausted[node] = true;
        }
        Vec::new()
    }
}

fn reconstruct_path(
    end: NodeIndex,
    reached_by: &[Option<(NodeIndex, GroupIndex)>],
) -> Vec<(GroupIndex, NodeIndex)> {
    let mut path = Vec::new();
    let mut current = end;
    while let Some((from, group)) = reached_by[current] {
        path.push((group, current));
        current = from;
    }
    path
}
