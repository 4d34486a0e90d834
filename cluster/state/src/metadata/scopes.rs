//! Merges the documents of several scopes into one desired state
//! (`docs/design/operations.md#scopes`).
//!
//! **Invariants:** no two ranges overlap, a member stays in its range, a removed range stays removed,
//! and the owner's generation never decreases. An outdated document therefore cannot undo a takeover
//! or a removal.

use std::collections::{BTreeMap, BTreeSet};

use heliograph_cluster_api::admin::{
    Comparison, DesiredState, MAX_GENERATION_STEP, NodeNumber, NodeRange, Scope, ScopeError,
    check_ranges,
};
use serde::{Deserialize, Serialize};

use super::member::ClusterMember;

/// The record of which scope may change which part of the desired state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scopes {
    /// The node ids of each scope, by name.
    ranges: BTreeMap<String, NodeRange>,
    /// The node ids that no scope may use again.
    removed: BTreeSet<NodeRange>,
    /// The name and the generation of the scope that owns the cluster-wide values.
    owner: Option<(String, u32)>,
}

impl Scopes {
    /// Records the scope of `document`, and returns a document for the whole cluster that has the
    /// same effect. The cluster now has the desired state `stored`, the nodes `wanted` and `members`.
    ///
    /// After an error, the caller must discard `self`, which may be partly changed.
    pub(super) fn merge(
        &mut self,
        document: &DesiredState,
        stored: &DesiredState,
        wanted: &BTreeSet<NodeNumber>,
        members: &[ClusterMember],
    ) -> Result<DesiredState, ScopeError> {
        let Some(scope) = &document.scope else {
            return self.ranges.is_empty().then(|| document.clone()).ok_or(ScopeError::Unscoped);
        };
        let own = scope.range()?;
        if self.removed.contains(&own) {
            return Err(ScopeError::Removed(own));
        }
        self.claim_ownership(scope)?;
        let (is_first, mut nodes) = (self.ranges.is_empty(), wanted.clone());
        self.update_ranges(scope, members, &mut nodes)?;
        nodes.retain(|node| self.removed_range(*node).is_none());
        if let Some(listed) = &document.nodes {
            nodes.retain(|node| !own.contains(*node));
            nodes.extend(listed);
        }
        // Until now, nothing has assigned the cluster's nodes to regions.
        if let Some(node) = wanted.difference(&nodes).next().filter(|_| is_first) {
            return Err(ScopeError::FirstScopeRemovesNode(*node));
        }
        let zones = document.zones.clone().map(|mut zones| {
            let others = stored.zones.clone().into_iter().flatten();
            zones.extend(others.filter(|(node, _)| !own.contains(*node) && nodes.contains(node)));
            zones
        });
        Ok(DesiredState { nodes: Some(nodes), zones, ..document.clone() })
    }

    /// Returns the removed range that contains `node`, if there is one.
    pub fn removed_range(&self, node: NodeNumber) -> Option<NodeRange> {
        self.removed.iter().copied().find(|range| range.contains(node))
    }

    fn claim_ownership(&mut self, scope: &Scope) -> Result<(), ScopeError> {
        let Some(claimed) = scope.owner_generation else { return Ok(()) };
        let current = self.owner.as_ref().map_or(0, |(_, generation)| *generation);
        let highest = current.saturating_add(MAX_GENERATION_STEP);
        if claimed > highest {
            return Err(ScopeError::GenerationTooHigh(highest));
        }
        match self.owner.replace((scope.name.clone(), claimed)) {
            Some((owner, generation))
                if claimed < generation || (claimed == generation && owner != scope.name) =>
            {
                Err(ScopeError::StaleOwner { owner, generation })
            }
            _ => Ok(()),
        }
    }

    /// Removes, adds and changes the ranges that `scope` lists, and updates the wanted `nodes`.
    fn update_ranges(
        &mut self,
        scope: &Scope,
        members: &[ClusterMember],
        nodes: &mut BTreeSet<NodeNumber>,
    ) -> Result<(), ScopeError> {
        self.removed.extend(&scope.removed_ranges);
        self.ranges.retain(|_, range| !self.removed.contains(range));
        let mut added = Vec::new();
        // The document of another region may still list a removed range.
        for (name, range) in scope.ranges.iter().filter(|(_, it)| !self.removed.contains(it)) {
            match self.ranges.insert(name.clone(), *range) {
                Some(stored) if stored == *range => continue,
                Some(stored) => {
                    let is_cut_off = |node| stored.contains(node) && !range.contains(node);
                    let loses_member = members.iter().any(|member| is_cut_off(member.id.0));
                    if loses_member || scope.owner_generation.is_none() {
                        return Err(ScopeError::RangeChanged { name: name.clone(), range: stored });
                    }
                    nodes.retain(|node| !is_cut_off(*node));
                }
                None => {}
            }
            added.push(*range);
        }
        // A scope applies its document through its own nodes, so its first node must be able to
        // join before that.
        for range in added {
            if !nodes.iter().any(|node| range.contains(*node)) {
                nodes.insert(range.first());
            }
        }
        check_ranges(self.ranges.values().chain(&self.removed).copied())
    }

    /// Returns the name of the scope that owns the cluster-wide values.
    pub fn owner(&self) -> Option<&str> {
        self.owner.as_ref().map(|(name, _)| name.as_str())
    }

    /// Compares each value of this record with its value in `actual`.
    pub fn compare(&self, actual: &Self) -> Vec<Comparison> {
        let (desired, actual) = (self.texts(), actual.texts());
        let keys = BTreeSet::from_iter(desired.keys().chain(actual.keys()));
        let compare = |key: &String| {
            let [desired, actual] = [&desired, &actual]
                .map(|texts| texts.get(key).map_or("none", String::as_str).to_owned());
            Comparison::new(key, desired, actual)
        };
        keys.into_iter().map(compare).collect()
    }

    fn texts(&self) -> BTreeMap<String, String> {
        let ranges =
            self.ranges.iter().map(|(name, it)| (format!("ranges.{name}"), it.to_string()));
        let mut texts = BTreeMap::from_iter(ranges);
        if let Some((name, generation)) = &self.owner {
            texts.insert("owner".to_owned(), format!("{name} (generation {generation})"));
        }
        if !self.removed.is_empty() {
            let removed = Vec::from_iter(self.removed.iter().map(NodeRange::to_string));
            texts.insert("removed-ranges".to_owned(), removed.join(", "));
        }
        texts
    }
}
