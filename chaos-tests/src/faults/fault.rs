//! The faults that a test can inject, and the recovery actions that end them. Both are recorded in
//! the history of a test run.

use std::{collections::BTreeSet, fmt};

use serde::{Deserialize, Serialize};

use super::{Action, GUIDE_NODES, Guide, UnsyncedWrites};
use crate::text;

/// A fault that a test can inject, or a recovery action that ends a fault. For example, `Pause`
/// lasts until `Resume`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "fault", rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Fault {
    /// Kills nodes simultaneously with SIGKILL.
    Kill {
        /// The ids of the target nodes.
        nodes: Vec<u16>,
    },
    /// Sends SIGTERM to a node and waits for it to exit with status 0.
    Stop {
        /// The id of the target node.
        node: u16,
    },
    /// Starts nodes on their existing data directories and waits until they are ready.
    Restart {
        /// The ids of the target nodes.
        nodes: Vec<u16>,
    },
    /// Pauses nodes with SIGSTOP.
    Pause {
        /// The ids of the target nodes.
        nodes: Vec<u16>,
    },
    /// Slows nodes down by pausing them for part of every 100 ms.
    Slow {
        /// The ids of the target nodes.
        nodes: Vec<u16>,
        /// The percentage of time for which the nodes are paused.
        stopped_percent: u8,
    },
    /// Sends SIGCONT to paused or slowed nodes, so that they run normally again.
    Resume {
        /// The ids of the target nodes.
        nodes: Vec<u16>,
    },
    /// Partitions the network by dropping incoming packets.
    Partition {
        /// The name of the partition's shape, such as `bridge`.
        shape: String,
        /// The cut links, as `(from, to)` node ids. Each pair blocks one direction.
        cuts: Vec<(u16, u16)>,
        /// The nodes that clients cannot reach.
        clients: Vec<u16>,
    },
    /// Heals the network partition.
    Heal,
    /// Cuts a region off from the other nodes and kills its nodes. The other nodes see no closed
    /// connection, so they must detect the loss by missing heartbeats.
    LoseRegion {
        /// The name of the region's zone.
        zone: String,
        /// The ids of the region's nodes.
        nodes: Vec<u16>,
    },
    /// Reconnects and restarts the nodes of a lost region, and waits until they are ready.
    ReturnRegion {
        /// The name of the region's zone.
        zone: String,
        /// The ids of the region's nodes.
        nodes: Vec<u16>,
    },
    /// Impairs the links between nodes, for example with packet loss or delay.
    Links {
        /// The impairment to apply to every link.
        links: super::Impairment,
    },
    /// Ends the proxy that carries a node's peer traffic, which closes the node's TCP connections
    /// and drops its datagrams. The node keeps running.
    ExitProxy {
        /// The id of the target node.
        node: u16,
    },
    /// Limits the bandwidth of a node's links, and waits for the node to fall behind.
    SlowLink {
        /// The id of the target node.
        node: u16,
        /// The bandwidth in each direction.
        bytes_per_second: u64,
    },
    /// Removes the impairment from all links, and restarts the proxies that have exited. The
    /// distances between zones remain.
    ResetLinks,
    /// Stops a node if the cluster is healthy, or if a drain reports that the stop is safe.
    StopIfSafe {
        /// The id of the target node.
        node: u16,
    },
    /// Kills nodes, and gives them new values of `node.address` and `cluster.seeds`.
    NewAddresses {
        /// The ids of the target nodes.
        nodes: Vec<u16>,
    },
    /// Offsets the wall clocks of nodes.
    Clock {
        /// The ids of the target nodes.
        nodes: Vec<u16>,
        /// The offset in seconds. A negative value moves the clock back.
        seconds: i64,
    },
    /// Makes the wall clocks of nodes alternate every second between the correct time and an
    /// offset.
    Strobe {
        /// The ids of the target nodes.
        nodes: Vec<u16>,
        /// The offset in seconds.
        seconds: i64,
    },
    /// Resets the wall clocks of nodes to the correct time.
    ResetClocks {
        /// The ids of the target nodes.
        nodes: Vec<u16>,
    },
    /// Cuts the power of nodes simultaneously.
    PowerCut {
        /// The ids of the target nodes.
        nodes: Vec<u16>,
        /// Selects which writes survive a power cut, among those that were not yet synced to disk.
        unsynced: UnsyncedWrites,
        /// The seed for choosing which unsynced writes survive.
        seed: u64,
    },
    /// Makes the disks of nodes fail until they are repaired.
    Disk {
        /// The ids of the target nodes.
        nodes: Vec<u16>,
        /// The fault rules, in the syntax documented in `preload/powercut.c`.
        rules: String,
    },
    /// Removes all disk faults from nodes and waits until the nodes are ready.
    RepairDisk {
        /// The ids of the target nodes.
        nodes: Vec<u16>,
    },
    /// Corrupts one file in the data directory of a node that has been killed.
    Corrupt {
        /// The id of the target node.
        node: u16,
        /// The way in which the node's file is corrupted.
        corruption: super::CorruptionKind,
        /// The seed for choosing the file and the offset.
        seed: u64,
    },
    /// Deletes a running node's blob files (large data stored outside the Raft log), and waits
    /// until the node has restored them.
    LoseBlobs {
        /// The id of the target node.
        node: u16,
    },
    /// Kills a node and deletes its data directory, to simulate the loss of its disk.
    LoseDisk {
        /// The id of the target node.
        node: u16,
    },
    /// Reports to the cluster that a node has lost its disk, and restarts the node with an empty
    /// disk.
    Replace {
        /// The id of the target node.
        node: u16,
    },
    /// Adds a new node with an empty disk to the cluster, and waits until the node hosts its first
    /// Raft replica.
    Join {
        /// The id of the target node.
        node: u16,
    },
    /// Permanently removes a node: moves its replicas away, removes it from the membership and
    /// stops it.
    Leave {
        /// The id of the target node.
        node: u16,
    },
    /// Gracefully stops a node and restarts it with the given build.
    Upgrade {
        /// The id of the target node.
        node: u16,
        /// The build to run after the restart.
        build: Build,
    },
    /// Enables the features of the new build, after which the old build cannot run.
    FinishUpgrade,
    /// Drains and restarts a node, then waits until the cluster is healthy.
    Drain {
        /// The id of the target node.
        node: u16,
    },
    /// Restarts a node from an older copy of its data directory. Then waits until the node has
    /// detected the rollback and has copied its data again from the other nodes.
    Rollback {
        /// The id of the target node.
        node: u16,
    },
    /// Makes the certificates of all nodes due for renewal and waits until each node has renewed
    /// its own.
    Renew,
    /// Splits a shard, and waits until the split reaches a given phase.
    Split {
        /// The phase in which the next fault is injected.
        until: SplitPhase,
        /// The seed for choosing the shard.
        seed: u64,
    },
    /// Backs up the running cluster.
    Backup,
    /// Kills all nodes and restores their disks from the last backup, as a new cluster.
    Restore {
        /// The ids of the target nodes.
        nodes: Vec<u16>,
    },
    /// Causes the incident that a recovery guide is for.
    Incident {
        /// The guide that the operator needs afterward.
        guide: Guide,
        /// The ids of all nodes. The order determines each node's part in the incident.
        nodes: [u16; 3],
    },
    /// Performs one step of a recovery guide, possibly at the wrong time.
    GuideStep {
        /// The operator's action.
        action: Action,
    },
    /// Completes the recovery guide correctly, and waits until the cluster is healthy.
    FollowGuide,
    /// Adds senders that send as fast as they can.
    Overload {
        /// The number of sending clients to add to the normal workload.
        senders: u32,
    },
    /// Starts a hostile client.
    Attack {
        /// The behavior of the hostile client.
        attack: super::Attack,
        /// The ids of the nodes that the hostile client connects to.
        nodes: Vec<u16>,
    },
    /// Stops the extra clients that an `Overload`, `Storm` or `Attack` fault started.
    StopLoad,
    /// Ends all remaining faults and waits until the cluster is healthy.
    HealAll,
    /// Starts a connection storm: many clients connect simultaneously and reconnect whenever they
    /// are disconnected.
    Storm {
        /// The number of clients.
        clients: u32,
    },
}

/// A phase of a shard split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SplitPhase {
    /// The replicas are copying the shard.
    Preparing,
    /// The new shard is taking over its half.
    Switching,
    /// The split has finished, and both shards delete the other half.
    Finished,
}

/// Selects one of the two builds in an upgrade test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Build {
    /// The build that the cluster was started with.
    Old,
    /// The build given with `--upgrade-to`.
    New,
}

/// The way in which a fault changes the set of nodes that can take part in a Raft quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuorumEffect {
    /// The fault makes the given nodes unavailable for a Raft quorum.
    Down(Vec<u16>),
    /// The recovery action makes the given nodes available for a Raft quorum again.
    Up(Vec<u16>),
    /// The network partition has ended, and all running nodes can reach each other again.
    Reconnected,
    /// The fault does not change which nodes are available for a Raft quorum.
    Unchanged,
}

impl Fault {
    /// Returns the name of this kind of fault, as used in histories and profiles.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Kill { .. } => "kill",
            Self::Stop { .. } => "stop",
            Self::Restart { .. } => "restart",
            Self::Pause { .. } => "pause",
            Self::Slow { .. } => "slow",
            Self::Resume { .. } => "resume",
            Self::Partition { .. } => "partition",
            Self::Heal => "heal",
            Self::LoseRegion { .. } => "lose-region",
            Self::ReturnRegion { .. } => "return-region",
            Self::Links { .. } => "links",
            Self::ExitProxy { .. } => "exit-proxy",
            Self::SlowLink { .. } => "slow-link",
            Self::StopIfSafe { .. } => "stop-if-safe",
            Self::NewAddresses { .. } => "new-addresses",
            Self::ResetLinks => "reset-links",
            Self::Clock { .. } => "clock",
            Self::Strobe { .. } => "strobe",
            Self::ResetClocks { .. } => "reset-clocks",
            Self::PowerCut { .. } => "power-cut",
            Self::Disk { .. } => "disk",
            Self::RepairDisk { .. } => "repair-disk",
            Self::Corrupt { .. } => "corrupt",
            Self::LoseBlobs { .. } => "lose-blobs",
            Self::LoseDisk { .. } => "lose-disk",
            Self::Replace { .. } => "replace",
            Self::Join { .. } => "join",
            Self::Leave { .. } => "leave",
            Self::Upgrade { .. } => "upgrade",
            Self::FinishUpgrade => "finish-upgrade",
            Self::Drain { .. } => "drain",
            Self::Rollback { .. } => "rollback",
            Self::Renew => "renew",
            Self::Split { .. } => "split",
            Self::Backup => "backup",
            Self::Restore { .. } => "restore",
            Self::Incident { guide, .. } => guide.name(),
            Self::GuideStep { .. } => "guide-step",
            Self::FollowGuide => "follow-guide",
            Self::Overload { .. } => "overload",
            Self::Attack { .. } => "attack",
            Self::StopLoad => "stop-load",
            Self::Storm { .. } => "storm",
            Self::HealAll => "heal-all",
        }
    }

    /// Returns the name of this kind of fault in reports, as a noun.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Slow { .. } => "slowdown",
            Self::Resume { .. } => "resumption",
            Self::Heal => "end of the partition",
            Self::LoseRegion { .. } => "regional outage",
            Self::ReturnRegion { .. } => "return",
            Self::Links { .. } => "network impairment",
            Self::ExitProxy { .. } => "proxy exit",
            Self::SlowLink { .. } => "slow link",
            Self::StopIfSafe { .. } => "safe stop",
            Self::NewAddresses { .. } => "address change",
            Self::ResetLinks => "end of the network impairment",
            Self::Clock { .. } => "clock jump",
            Self::Strobe { .. } => "repeated clock jump",
            Self::ResetClocks { .. } => "clock reset",
            Self::PowerCut { .. } => "power cut",
            Self::Disk { .. } => "disk fault",
            Self::RepairDisk { .. } => "disk repair",
            Self::Corrupt { .. } => "file corruption",
            Self::LoseBlobs { .. } => "blob loss",
            Self::LoseDisk { .. } => "disk loss",
            Self::Replace { .. } => "replacement",
            Self::Join { .. } => "addition",
            Self::Leave { .. } => "removal",
            Self::FinishUpgrade => "completion of the upgrade",
            Self::Renew => "certificate renewal",
            Self::Split { .. } => "shard split",
            Self::Incident { .. } => "incident",
            Self::GuideStep { .. } => "operator action",
            Self::FollowGuide => "completion of the recovery guide",
            Self::StopLoad => "end of the extra load",
            Self::Storm { .. } => "connection storm",
            Self::HealAll => "end of all faults",
            _ => self.kind(),
        }
    }

    /// Returns `true` if this is a recovery action that ends an earlier fault.
    pub fn is_recovery(&self) -> bool {
        matches!(
            self,
            Self::Restart { .. }
                | Self::Resume { .. }
                | Self::Heal
                | Self::ReturnRegion { .. }
                | Self::ResetLinks
                | Self::ResetClocks { .. }
                | Self::RepairDisk { .. }
                | Self::Replace { .. }
                | Self::FollowGuide
                | Self::StopLoad
                | Self::HealAll
        )
    }

    /// Returns `true` if this is a recovery action or an operator action, such as an upgrade. The
    /// cluster must be able to complete such actions, so the test run fails if the outcome is
    /// unknown.
    pub fn must_succeed(&self) -> bool {
        let is_operation = matches!(
            self,
            Self::Stop { .. }
                | Self::StopIfSafe { .. }
                | Self::Upgrade { .. }
                | Self::Drain { .. }
                | Self::Rollback { .. }
                | Self::FinishUpgrade
                | Self::Renew
                | Self::Split { .. }
                | Self::Join { .. }
                | Self::LoseBlobs { .. }
                | Self::Leave { .. }
                | Self::Backup
                | Self::Restore { .. }
                | Self::Incident { .. }
                | Self::GuideStep { .. }
        );
        is_operation || self.is_recovery()
    }

    /// Returns the ids of the nodes that the fault targets.
    pub fn nodes(&self) -> Vec<u16> {
        match self {
            Self::Kill { nodes }
            | Self::Restart { nodes }
            | Self::Pause { nodes }
            | Self::Slow { nodes, .. }
            | Self::Resume { nodes }
            | Self::LoseRegion { nodes, .. }
            | Self::ReturnRegion { nodes, .. }
            | Self::Clock { nodes, .. }
            | Self::Strobe { nodes, .. }
            | Self::ResetClocks { nodes }
            | Self::PowerCut { nodes, .. }
            | Self::Disk { nodes, .. }
            | Self::RepairDisk { nodes }
            | Self::Attack { nodes, .. }
            | Self::NewAddresses { nodes }
            | Self::Restore { nodes } => nodes.clone(),
            Self::Incident { nodes, .. } => nodes.to_vec(),
            Self::Stop { node }
            | Self::Corrupt { node, .. }
            | Self::LoseBlobs { node }
            | Self::LoseDisk { node }
            | Self::Replace { node }
            | Self::Join { node }
            | Self::Leave { node }
            | Self::Drain { node }
            | Self::Rollback { node }
            | Self::ExitProxy { node }
            | Self::SlowLink { node, .. }
            | Self::StopIfSafe { node }
            | Self::Upgrade { node, .. } => vec![*node],
            Self::Partition { cuts, clients, .. } => {
                let linked_nodes = cuts.iter().flat_map(|(from, to)| [*from, *to]);
                let all: BTreeSet<u16> = linked_nodes.chain(clients.iter().copied()).collect();
                all.into_iter().collect()
            }
            Self::Heal
            | Self::Links { .. }
            | Self::ResetLinks
            | Self::FinishUpgrade
            | Self::Renew
            | Self::Split { .. }
            | Self::Backup
            | Self::GuideStep { .. }
            | Self::FollowGuide
            | Self::Overload { .. }
            | Self::StopLoad
            | Self::HealAll
            | Self::Storm { .. } => Vec::new(),
        }
    }

    /// Returns the fault's effect on the quorum of a cluster with node ids 1 to `nodes`.
    pub fn quorum_effect(&self, nodes: usize) -> QuorumEffect {
        match self {
            Self::Kill { nodes }
            | Self::PowerCut { nodes, .. }
            | Self::Pause { nodes }
            | Self::LoseRegion { nodes, .. }
            // Count a node with an injected disk fault as down, because it cannot take part in a
            // quorum.
            | Self::Disk { nodes, .. }
            | Self::NewAddresses { nodes }
            | Self::Restore { nodes } => QuorumEffect::Down(nodes.clone()),
            Self::Stop { node }
            | Self::StopIfSafe { node }
            | Self::LoseDisk { node }
            | Self::Corrupt { node, .. } => QuorumEffect::Down(vec![*node]),
            Self::Restart { nodes }
            | Self::RepairDisk { nodes }
            | Self::Resume { nodes }
            | Self::ReturnRegion { nodes, .. } => QuorumEffect::Up(nodes.clone()),
            // An operator who makes mistakes may stop any node.
            Self::Incident { .. } | Self::GuideStep { .. } => {
                QuorumEffect::Down(GUIDE_NODES.to_vec())
            }
            Self::FollowGuide => QuorumEffect::Up(GUIDE_NODES.to_vec()),
            Self::Replace { node } => QuorumEffect::Up(vec![*node]),
            Self::Partition { cuts, .. } => QuorumEffect::Down(isolated_nodes(nodes, cuts)),
            Self::Heal | Self::HealAll => QuorumEffect::Reconnected,
            // An upgrade, drain or rollback does not change the quorum. Each stops only one node,
            // and that node is running again when the action completes.
            Self::Upgrade { .. }
            | Self::Drain { .. }
            | Self::Rollback { .. }
            // A join or a leave does not change the quorum, because the cluster does not depend on
            // a node that is joining or leaving.
            | Self::Join { .. }
            | Self::Leave { .. }
            | Self::Slow { .. }
            | Self::LoseBlobs { .. }
            | Self::Links { .. }
            | Self::ExitProxy { .. }
            | Self::SlowLink { .. }
            | Self::ResetLinks
            | Self::FinishUpgrade
            | Self::Renew
            | Self::Split { .. }
            | Self::Backup
            | Self::Clock { .. }
            | Self::Strobe { .. }
            | Self::ResetClocks { .. }
            | Self::Overload { .. }
            | Self::StopLoad
            | Self::Attack { .. }
            | Self::Storm { .. } => QuorumEffect::Unchanged,
        }
    }
}

/// Returns the nodes that are isolated when the network links in `cuts` are blocked.
///
/// These are the nodes outside the largest set whose members can all reach each other. Among sets
/// of equal size, the one with the lowest ids is used. Clusters are small, so every possible set is
/// tried.
fn isolated_nodes(node_count: usize, cuts: &[(u16, u16)]) -> Vec<u16> {
    let count = u16::try_from(node_count.min(16)).expect("the count is capped at 16");
    let is_fully_connected = |set: u32| {
        !cuts.iter().any(|(from, to)| {
            let contains = |node: u16| (1..=count).contains(&node) && set & (1 << (node - 1)) != 0;
            contains(*from) && contains(*to)
        })
    };
    let cliques = (0..1u32 << count).filter(|set| is_fully_connected(*set));
    let largest =
        cliques.max_by_key(|set| (set.count_ones(), std::cmp::Reverse(*set))).unwrap_or(0);
    (1..=count).filter(|node| largest & (1 << (node - 1)) == 0).collect()
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.name())?;
        let nodes = self.nodes();
        if !nodes.is_empty() {
            let preposition = match self {
                Self::Clock { .. }
                | Self::Strobe { .. }
                | Self::ResetClocks { .. }
                | Self::Disk { .. }
                | Self::RepairDisk { .. }
                | Self::Corrupt { .. }
                | Self::LoseBlobs { .. }
                | Self::LoseDisk { .. }
                | Self::Incident { .. }
                | Self::Attack { .. } => "on",
                _ => "of",
            };
            write!(f, " {preposition} {}", text::nodes(&nodes))?;
        }
        match self {
            Self::Partition { shape, .. } => write!(f, " ({shape})"),
            Self::LoseRegion { zone, .. } | Self::ReturnRegion { zone, .. } => {
                write!(f, " (zone {zone})")
            }
            Self::Slow { stopped_percent, .. } => write!(f, " ({stopped_percent} % stopped)"),
            Self::Clock { seconds, .. } | Self::Strobe { seconds, .. } => {
                write!(f, " ({seconds:+} s)")
            }
            Self::PowerCut { unsynced, .. } => write!(f, " ({unsynced})"),
            Self::Disk { rules, .. } => write!(f, " ({})", rules.replace('\n', "; ")),
            Self::Corrupt { corruption, .. } => write!(f, " ({corruption})"),
            Self::Links { links } => write!(f, " ({links})"),
            Self::Upgrade { build: Build::Old, .. } => write!(f, " (to the old build)"),
            Self::Upgrade { build: Build::New, .. } => write!(f, " (to the new build)"),
            Self::Incident { guide, .. } => write!(f, " (guide {})", guide.name()),
            Self::Overload { senders } => write!(f, " ({senders} senders)"),
            Self::Attack { attack, .. } => write!(f, " ({attack})"),
            Self::GuideStep { action } => write!(f, " ({action})"),
            Self::Storm { clients } => write!(f, " ({clients} clients)"),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_outside_largest_clique_are_isolated() {
        let bidirectional = |a, b| [(a, b), (b, a)];
        assert_eq!(isolated_nodes(3, &[]), Vec::<u16>::new());
        assert_eq!(isolated_nodes(3, &[bidirectional(1, 2), bidirectional(1, 3)].concat()), [1]);
        // Only the direction from node 1 to node 2 is blocked. That is enough to separate the two
        // nodes, so node 2 must count as isolated, although it can still reach node 3.
        assert_eq!(isolated_nodes(3, &[(1, 2)]), [2]);
        let halves: Vec<_> =
            [1, 2].iter().flat_map(|a| [3, 4, 5].map(|b| bidirectional(*a, b)).concat()).collect();
        assert_eq!(isolated_nodes(5, &halves), [1, 2]);
        // No node can reach any other, so the largest connected set has one node and there is no
        // majority.
        let all_isolated = [bidirectional(1, 2), bidirectional(1, 3), bidirectional(2, 3)].concat();
        assert_eq!(isolated_nodes(3, &all_isolated).len(), 2);
    }

    #[test]
    fn fault_serializes_as_flat_json_object() {
        let fault = Fault::Partition {
            shape: "one-way".to_owned(),
            cuts: vec![(1, 2)],
            clients: Vec::new(),
        };
        let text = serde_json::to_string(&fault).unwrap();
        assert!(text.starts_with(r#"{"fault":"partition","shape":"one-way""#), "{text}");
        assert_eq!(serde_json::from_str::<Fault>(&text).unwrap(), fault);
        assert_eq!(fault.to_string(), "partition of nodes 1 and 2 (one-way)");
    }

    #[test]
    fn fault_is_described_in_words() {
        let unsynced = UnsyncedWrites::SomePages;
        assert_eq!(
            Fault::PowerCut { nodes: vec![1, 2, 3], unsynced, seed: 0 }.to_string(),
            "power cut of nodes 1, 2 and 3 (some unsynced writes lost)"
        );
        let step = Fault::GuideStep { action: Action::EmptyDisk(2) };
        assert_eq!(step.to_string(), "operator action (empty the disk of node 2)");
    }
}
