//! Scopes, with which several documents share one desired state
//! (`docs/design/operations.md#scopes`).

use std::{
    collections::{BTreeMap, BTreeSet},
    str::FromStr,
};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::NodeNumber;
use crate::text::impl_text_conversions;

/// Maximum number of ranges, including the removed ones. Every node stores them, and a cluster
/// rarely has more than five regions.
pub const MAX_RANGES: usize = 100;
/// Maximum increase of the owner's generation in one takeover. Without a limit, a mistyped number
/// could leave no higher generation for the next takeover.
pub const MAX_GENERATION_STEP: u32 = 1000;
/// Maximum length of a scope's name. The Helm chart also uses the name for a zone.
const MAX_NAME_BYTES: usize = 64;

/// A range of node ids that includes both ends, written as `101-199`.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[serde(try_from = "String", into = "String")]
#[display("{first}-{last}")]
pub struct NodeRange {
    first: NodeNumber,
    last: NodeNumber,
}

impl NodeRange {
    /// Returns the lowest id.
    pub fn first(self) -> NodeNumber {
        self.first
    }

    /// Returns `true` if the range includes `node`.
    pub fn contains(self, node: NodeNumber) -> bool {
        (self.first..=self.last).contains(&node)
    }

    /// Returns `true` if the ranges have an id in common.
    pub fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }
}

impl FromStr for NodeRange {
    type Err = ScopeError;

    fn from_str(text: &str) -> Result<Self, ScopeError> {
        let ends = text.split_once('-');
        match ends.and_then(|(first, last)| first.parse().ok().zip(last.parse().ok())) {
            Some((first, last)) if 0 < first && first <= last => Ok(Self { first, last }),
            _ => Err(ScopeError::RangeSyntax),
        }
    }
}

impl_text_conversions!(NodeRange);

/// The part of the desired state that a document may change, usually the nodes of one region.
// The metadata group's log stores this type positionally, so append new fields at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Scope {
    /// The name of this scope in `ranges`. The document's nodes and zones replace only those in
    /// that range.
    #[schema(examples("east"))]
    pub name: String,
    /// The node ids of all scopes, by name. The cluster adds each range that is new, and lets the
    /// range's first node join. Only the owner can change a range, and its members must stay in it.
    #[schema(value_type = BTreeMap<String, String>, examples(json!({"east": "1-99"})))]
    pub ranges: BTreeMap<String, NodeRange>,
    /// Makes this scope the owner of the replica count, the settings and the leader zones. To take
    /// them from another scope, use a higher number than that scope did.
    #[serde(default)]
    pub owner_generation: Option<u32>,
    /// Ranges whose nodes the cluster removes permanently. Only the owner may list them.
    #[serde(default)]
    #[schema(value_type = Vec<String>, examples(json!(["201-299"])))]
    pub removed_ranges: BTreeSet<NodeRange>,
}

impl Scope {
    /// Returns the node ids of this scope.
    ///
    /// # Errors
    /// Returns [`ScopeError::UnlistedName`] if `ranges` has no entry for this scope.
    pub fn range(&self) -> Result<NodeRange, ScopeError> {
        self.ranges.get(&self.name).copied().ok_or(ScopeError::UnlistedName)
    }

    /// Returns `true` if a document with this scope decides whether the cluster has `node`.
    pub fn covers(&self, node: NodeNumber) -> bool {
        let mut ranges = self.ranges.get(&self.name).into_iter().chain(&self.removed_ranges);
        ranges.any(|range| range.contains(node))
    }

    /// Checks the rules that do not depend on the state of a cluster. `nodes` are the ids that the
    /// document mentions, and `owner_key` is any cluster-wide key that the document sets.
    pub(super) fn validate(
        &self,
        mut nodes: impl Iterator<Item = NodeNumber>,
        owner_key: Option<&'static str>,
    ) -> Result<(), ScopeError> {
        let is_name = |name: &String| {
            (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.chars().any(char::is_control)
        };
        if !self.ranges.keys().all(is_name) {
            return Err(ScopeError::Name);
        }
        let range = self.range()?;
        check_ranges(self.ranges.values().chain(&self.removed_ranges).copied())?;
        if let Some(node) = nodes.find(|node| !range.contains(*node)) {
            return Err(ScopeError::NodeOutsideRange { node, range });
        }
        let removes = (!self.removed_ranges.is_empty()).then_some("removed-ranges");
        match owner_key.or(removes) {
            Some(key) if self.owner_generation.is_none() => Err(ScopeError::NotOwner(key)),
            _ => Ok(()),
        }
    }
}

/// Checks that `ranges` can exist in one cluster.
///
/// # Errors
/// Returns a [`ScopeError`] if there are too many ranges, or if two of them overlap.
pub fn check_ranges(ranges: impl Iterator<Item = NodeRange>) -> Result<(), ScopeError> {
    let mut ranges = Vec::from_iter(ranges);
    if ranges.len() > MAX_RANGES {
        return Err(ScopeError::TooManyRanges);
    }
    ranges.sort_unstable();
    match ranges.windows(2).find(|pair| pair[0].overlaps(pair[1])) {
        Some(pair) => Err(ScopeError::Overlap(pair[0], pair[1])),
        None => Ok(()),
    }
}

/// The reason why a document may not make its changes to a shared desired state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ScopeError {
    /// The text is not a range of node ids.
    #[error("a range of node ids must have the form FIRST-LAST, with ids from 1 to 65535")]
    RangeSyntax,
    /// A scope's name is empty, is too long or contains control characters.
    #[error("the name of a scope must have 1 to {MAX_NAME_BYTES} bytes and no control characters")]
    Name,
    /// The document's own scope has no range.
    #[error("`scope.name` is not listed in `scope.ranges`: add the scope's range of node ids")]
    UnlistedName,
    /// The cluster would have more than [`MAX_RANGES`] ranges.
    #[error("a cluster can have at most {MAX_RANGES} ranges of node ids, including removed ones")]
    TooManyRanges,
    /// Two ranges have an id in common.
    #[error(
        "the ranges of node ids {0} and {1} overlap: give each region its own range, and do not \
         use the ids of a removed range again"
    )]
    Overlap(NodeRange, NodeRange),
    /// The document gives an existing scope another range, and may not do that.
    #[error(
        "the scope `{name}` has the node ids {range}: only the owner can change that range, and \
         the new range must include the scope's members"
    )]
    RangeChanged {
        /// The scope's name.
        name: String,
        /// The range that the cluster has stored.
        range: NodeRange,
    },
    /// The document lists a node of another scope.
    #[error("node {node} is outside this scope's range {range}: list the node in its own scope")]
    NodeOutsideRange {
        /// The node that the document lists.
        node: NodeNumber,
        /// The range of the document's scope.
        range: NodeRange,
    },
    /// A document that does not claim ownership sets this cluster-wide key.
    #[error("only the owner may set `{0}`: delete the key, or set `scope.owner-generation`")]
    NotOwner(&'static str),
    /// The document claims ownership with a generation that is too low.
    #[error(
        "`{owner}` owns the cluster-wide values with generation {generation}: update these values \
         to name that owner, or take ownership with a higher `scope.owner-generation` (Helm: \
         `multiRegion.ownerGeneration`)"
    )]
    StaleOwner {
        /// The name of the current owner.
        owner: String,
        /// The generation of the current owner.
        generation: u32,
    },
    /// The document raises the owner's generation by more than [`MAX_GENERATION_STEP`].
    #[error(
        "`scope.owner-generation` (Helm: `multiRegion.ownerGeneration`) can be at most {0}: add 1 \
         to the current generation"
    )]
    GenerationTooHigh(u32),
    /// The first document with a scope would remove this node, which may belong to another region.
    #[error(
        "the first document with a scope would remove node {0}: list the node, or choose ranges \
         that put it into its own region's scope"
    )]
    FirstScopeRemovesNode(NodeNumber),
    /// The document removes the range of a node that still serves clients.
    #[error(
        "node {0} is running, but its range would be removed permanently: check \
         `scope.removed-ranges` (Helm: `multiRegion.removedNodeIds`). To remove a working region, \
         first run `heliograph cluster drain {0} --until-undrain`, and drain its other nodes too"
    )]
    RemovesRunningNode(NodeNumber),
    /// The owner has removed the range of the document or of the node.
    #[error(
        "the node ids {0} were removed from the cluster permanently: to add the region again, \
         give it a new range and empty disks"
    )]
    Removed(NodeRange),
    /// A document without a scope was applied to a cluster that has scopes.
    #[error(
        "several scopes share this cluster, and a document without a scope would overwrite their \
         nodes and settings: add `[scope]` (Helm: `multiRegion`)"
    )]
    Unscoped,
}
