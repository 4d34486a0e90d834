//! Merges the documents of several scopes into one desired state (ADR 41).
//!
//! **Invariants:** no two ranges overlap, a range never changes, a removed range stays removed, and
//! the owner's generation never decreases. An outdated document therefore cannot undo a takeover or
//! a removal.

use std::collections::{BTreeMap, BTreeSet};

use heliograph_cluster_api::admin::{
    Comparison, DesiredState, NodeNumber, NodeRange, Scope, ScopeError, check_ranges,
};
use serde::{Deserialize, Serialize};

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
    /// same effect. The cluster now wants `nodes`, and has the desired state `stored`.
    ///
    /// After an error, the caller must discard `self`, which may be partly changed.
    pub(super) fn merge(
        &mut self,
        document: &DesiredState,
        stored: &DesiredState,
        mut nodes: BTreeSet<NodeNumber>,
    ) -> Result<DesiredState, ScopeError> {
        let Some(scope) = &document.scope else {
            return self.ranges.is_empty().then(|| document.clone()).ok_or(ScopeError::Unscoped);
        };
        let own = scope.range()?;
        if self.removed.contains(&own) {
            return Err(ScopeError::Removed(own));
        }
        self.claim_ownership(scope)?;
        // A scope applies its document through its own nodes, so its first node must be able to
        // join before that.
        for range in self.update_ranges(scope)? {
            if !nodes.iter().any(|node| range.contains(*node)) {
                nodes.insert(range.first());
            }
        }
        nodes.retain(|node| !self.removed.iter().any(|range| range.contains(*node)));
        if let Some(listed) = &document.nodes {
            nodes.retain(|node| !own.contains(*node));
            nodes.extend(listed);
        }
        let zones = document.zones.clone().map(|mut zones| {
            let others = stored.zones.clone().into_iter().flatten();
            zones.extend(others.filter(|(node, _)| !own.contains(*node) && nodes.contains(node)));
            zones
        });
        Ok(DesiredState { nodes: Some(nodes), zones, ..document.clone() })
    }

    fn claim_ownership(&mut self, scope: &Scope) -> Result<(), ScopeError> {
        let Some(claimed) = scope.owner_generation else { return Ok(()) };
        match self.owner.replace((scope.name.clone(), claimed)) {
            Some((owner, generation))
                if claimed < generation || (claimed == generation && owner != scope.name) =>
            {
                Err(ScopeError::StaleOwner { owner, generation })
            }
            _ => Ok(()),
        }
    }

    /// Removes and adds the ranges that `scope` lists. Returns the ranges that are new.
    fn update_ranges(&mut self, scope: &Scope) -> Result<Vec<NodeRange>, ScopeError> {
        self.removed.extend(&scope.removed_ranges);
        self.ranges.retain(|_, range| !self.removed.contains(range));
        let mut added = Vec::new();
        // The document of another region may still list a removed range.
        for (name, range) in scope.ranges.iter().filter(|(_, it)| !self.removed.contains(it)) {
            match self.ranges.insert(name.clone(), *range) {
                None => added.push(*range),
                Some(stored) if stored == *range => {}
                Some(range) => return Err(ScopeError::RangeChanged { name: name.clone(), range }),
            }
        }
        check_ranges(self.ranges.values().chain(&self.removed).copied())?;
        Ok(added)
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
