//! What is done to a cluster: the one list of faults, as histories have it.

use std::{collections::BTreeSet, fmt};

use serde::{Deserialize, Serialize};

use super::UnsyncedWrites;

/// What is done to a cluster. Some last until their remedy, which is a fault of this list, too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "fault", rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Fault {
    /// `kill -9` of these nodes at once.
    Kill {
        /// Their ids.
        nodes: Vec<u16>,
    },
    /// SIGTERM to this node, until its process has ended; it must end with 0.
    Stop {
        /// Its id.
        node: u16,
    },
    /// Start of these nodes on their directories, until they are ready.
    Restart {
        /// Their ids.
        nodes: Vec<u16>,
    },
    /// SIGSTOP to these nodes.
    Pause {
        /// Their ids.
        nodes: Vec<u16>,
    },
    /// These nodes are stopped for a part of each tenth of a second.
    Slow {
        /// Their ids.
        nodes: Vec<u16>,
        /// For how much of it they stand still.
        stopped_percent: u8,
    },
    /// SIGCONT to these nodes, and no slowness any more.
    Resume {
        /// Their ids.
        nodes: Vec<u16>,
    },
    /// Packets between nodes are dropped where they come in.
    Partition {
        /// A word for the shape.
        shape: String,
        /// From the first to the second of each pair nothing comes through.
        cuts: Vec<(u16, u16)>,
        /// To these nodes no client's packet comes through.
        clients: Vec<u16>,
    },
    /// All packets come through again.
    Heal,
    /// What the links between nodes do to datagrams, and to the bytes of tripwires.
    Links {
        /// What.
        links: super::Impairment,
    },
    /// The links are well again.
    #[serde(rename = "calm")]
    ResetLinks,
    /// The wall clock of these nodes is off by so much.
    Clock {
        /// Their ids.
        nodes: Vec<u16>,
        /// By how much, negative for the past.
        seconds: i64,
    },
    /// The wall clock of these nodes jumps there and back, twice a second.
    Strobe {
        /// Their ids.
        nodes: Vec<u16>,
        /// How far.
        seconds: i64,
    },
    /// The wall clocks are right again.
    #[serde(rename = "clocks-right")]
    ResetClocks {
        /// Whose.
        nodes: Vec<u16>,
    },
    /// Loss of power of these nodes at once.
    PowerCut {
        /// Their ids.
        nodes: Vec<u16>,
        /// What it leaves of what was not synced.
        unsynced: UnsyncedWrites,
        /// Decides the rest.
        seed: u64,
    },
    /// The disks of these nodes fail from now on.
    Disk {
        /// Their ids.
        nodes: Vec<u16>,
        /// How, as `preload/powercut.c` tells.
        rules: String,
    },
    /// The disks of these nodes are well again; complete when the nodes are ready.
    #[serde(rename = "repair")]
    RepairDisk {
        /// Their ids.
        nodes: Vec<u16>,
    },
    /// A file of a killed node is changed behind its back.
    Damage {
        /// The node.
        node: u16,
        /// How.
        how: super::CorruptionKind,
        /// Decides which file, and where in it.
        seed: u64,
    },
    /// Deletes the blob files of a running node. Complete when the node has repaired them.
    LoseBlobs {
        /// The node.
        node: u16,
    },
    /// A killed node's disk is gone, and everything on it.
    LoseDisk {
        /// The node.
        node: u16,
    },
    /// The registry is told that a node has lost its disk, and the node comes with an empty one.
    Replace {
        /// The node.
        node: u16,
    },
    /// A node that is no member joins, with an empty disk; complete when it holds a replica.
    Join {
        /// The node.
        node: u16,
    },
    /// A member leaves for good: its replicas move away, it is forgotten and stopped.
    Leave {
        /// The node.
        node: u16,
    },
    /// A node is stopped cleanly and started with the other build.
    Upgrade {
        /// The node.
        node: u16,
        /// Which of the two builds.
        build: Build,
    },
    /// A node is drained by its operator and restarted; complete when the cluster is whole.
    Drain {
        /// The node.
        node: u16,
    },
    /// A node restarts from an older copy of its data directory. The fault is complete when the
    /// node has noticed the rollback and is re-seeded.
    Rollback {
        /// The node.
        node: u16,
    },
    /// The certificates of all nodes become due; complete when each has renewed its own.
    Renew,
    /// The running cluster is backed up.
    Backup,
    /// All nodes are killed, and their disks are made of the last backup, for a new cluster.
    Restore {
        /// Their ids.
        nodes: Vec<u16>,
    },
    /// So many senders more, without a pause between messages.
    Overload {
        /// How many.
        senders: u32,
    },
    /// The additional senders stop.
    #[serde(rename = "load-ends")]
    StopLoad,
    /// Everything that still goes on is ended; complete when the cluster is whole.
    #[serde(rename = "settle")]
    HealAll,
    /// So many clients connect at once; each connects anew when its node closes on it.
    Storm {
        /// How many.
        clients: u32,
    },
}

/// One of the two builds of an upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Build {
    /// The one the cluster was started with.
    First,
    /// The other one.
    Second,
}

/// What a fault means for who can be counted on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuorumEffect {
    /// These nodes are of no use to a majority.
    Down(Vec<u16>),
    /// These are again.
    Up(Vec<u16>),
    /// Everybody who is there can be reached again.
    Reconnected,
    /// Everybody stays.
    Unchanged,
}

impl Fault {
    /// Its word, as histories and profiles have it.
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
            Self::Links { .. } => "links",
            Self::ResetLinks => "calm",
            Self::Clock { .. } => "clock",
            Self::Strobe { .. } => "strobe",
            Self::ResetClocks { .. } => "clocks-right",
            Self::PowerCut { .. } => "power-cut",
            Self::Disk { .. } => "disk",
            Self::RepairDisk { .. } => "repair",
            Self::Damage { .. } => "damage",
            Self::LoseBlobs { .. } => "lose-blobs",
            Self::LoseDisk { .. } => "lose-disk",
            Self::Replace { .. } => "replace",
            Self::Join { .. } => "join",
            Self::Leave { .. } => "leave",
            Self::Upgrade { .. } => "upgrade",
            Self::Drain { .. } => "drain",
            Self::Rollback { .. } => "rollback",
            Self::Renew => "renew",
            Self::Backup => "backup",
            Self::Restore { .. } => "restore",
            Self::Overload { .. } => "overload",
            Self::StopLoad => "load-ends",
            Self::Storm { .. } => "storm",
            Self::HealAll => "settle",
        }
    }

    /// Whether it ends another fault and is none by itself.
    pub fn is_recovery(&self) -> bool {
        matches!(
            self,
            Self::Restart { .. }
                | Self::Resume { .. }
                | Self::Heal
                | Self::ResetLinks
                | Self::ResetClocks { .. }
                | Self::RepairDisk { .. }
                | Self::Replace { .. }
                | Self::StopLoad
                | Self::HealAll
        )
    }

    /// Whether a cluster must bring it to its end: what is indeterminate then is a broken promise.
    pub fn must_succeed(&self) -> bool {
        let is_operation = matches!(
            self,
            Self::Stop { .. }
                | Self::Upgrade { .. }
                | Self::Drain { .. }
                | Self::Rollback { .. }
                | Self::Renew
                | Self::Join { .. }
                | Self::LoseBlobs { .. }
                | Self::Leave { .. }
                | Self::Backup
                | Self::Restore { .. }
        );
        is_operation || self.is_recovery()
    }

    /// The nodes it is done to.
    pub fn nodes(&self) -> Vec<u16> {
        match self {
            Self::Kill { nodes }
            | Self::Restart { nodes }
            | Self::Pause { nodes }
            | Self::Slow { nodes, .. }
            | Self::Resume { nodes }
            | Self::Clock { nodes, .. }
            | Self::Strobe { nodes, .. }
            | Self::ResetClocks { nodes }
            | Self::PowerCut { nodes, .. }
            | Self::Disk { nodes, .. }
            | Self::RepairDisk { nodes }
            | Self::Restore { nodes } => nodes.clone(),
            Self::Stop { node }
            | Self::Damage { node, .. }
            | Self::LoseBlobs { node }
            | Self::LoseDisk { node }
            | Self::Replace { node }
            | Self::Join { node }
            | Self::Leave { node }
            | Self::Drain { node }
            | Self::Rollback { node }
            | Self::Upgrade { node, .. } => vec![*node],
            Self::Partition { cuts, clients, .. } => {
                let linked_nodes = cuts.iter().flat_map(|(from, to)| [*from, *to]);
                let all: BTreeSet<u16> = linked_nodes.chain(clients.iter().copied()).collect();
                all.into_iter().collect()
            }
            Self::Heal
            | Self::Links { .. }
            | Self::ResetLinks
            | Self::Renew
            | Self::Backup
            | Self::Overload { .. }
            | Self::StopLoad
            | Self::HealAll
            | Self::Storm { .. } => Vec::new(),
        }
    }

    /// What it means for a cluster of nodes 1 to `nodes`.
    pub fn quorum_effect(&self, nodes: usize) -> QuorumEffect {
        match self {
            Self::Kill { nodes }
            | Self::PowerCut { nodes, .. }
            | Self::Pause { nodes }
            // A node whose disk fails is of no use to a majority.
            | Self::Disk { nodes, .. }
            | Self::Restore { nodes } => QuorumEffect::Down(nodes.clone()),
            Self::Stop { node } | Self::LoseDisk { node } | Self::Damage { node, .. } => {
                QuorumEffect::Down(vec![*node])
            }
            Self::Restart { nodes } | Self::RepairDisk { nodes } | Self::Resume { nodes } => {
                QuorumEffect::Up(nodes.clone())
            }
            Self::Replace { node } => QuorumEffect::Up(vec![*node]),
            Self::Partition { cuts, .. } => QuorumEffect::Down(isolated_nodes(nodes, cuts)),
            Self::Heal | Self::HealAll => QuorumEffect::Reconnected,
            // One node is away at a time, and comes back before the fault is complete.
            Self::Upgrade { .. }
            | Self::Drain { .. }
            | Self::Rollback { .. }
            // Who comes or goes is none of those that a majority needs at that moment.
            | Self::Join { .. }
            | Self::Leave { .. }
            | Self::Slow { .. }
            | Self::LoseBlobs { .. }
            | Self::Links { .. }
            | Self::ResetLinks
            | Self::Renew
            | Self::Backup
            | Self::Clock { .. }
            | Self::Strobe { .. }
            | Self::ResetClocks { .. }
            | Self::Overload { .. }
            | Self::StopLoad
            | Self::Storm { .. } => QuorumEffect::Unchanged,
        }
    }
}

/// Whom `cuts` leave outside of the largest set of nodes that all reach each other both ways; the
/// lowest ids win where several are as large. Clusters are small: all sets are tried.
fn isolated_nodes(node_count: usize, cuts: &[(u16, u16)]) -> Vec<u16> {
    let count = u16::try_from(node_count.min(16)).expect("sixteen at most");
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
        write!(f, "{}", self.kind())?;
        let nodes = self.nodes();
        if !nodes.is_empty() {
            write!(f, " of {nodes:?}")?;
        }
        match self {
            Self::Partition { shape, .. } => write!(f, " ({shape})"),
            Self::Slow { stopped_percent, .. } => write!(f, " ({stopped_percent} % stopped)"),
            Self::Clock { seconds, .. } | Self::Strobe { seconds, .. } => {
                write!(f, " ({seconds:+} s)")
            }
            Self::PowerCut { unsynced, .. } => write!(f, " ({unsynced:?})"),
            Self::Disk { rules, .. } => write!(f, " ({})", rules.replace('\n', "; ")),
            Self::Damage { how, .. } => write!(f, " ({how:?})"),
            Self::Links { links } => write!(f, " ({links})"),
            Self::Upgrade { build, .. } => write!(f, " (to the {build:?} build)"),
            Self::Overload { senders } => write!(f, " ({senders} senders)"),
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
        // A bridge: 3 hears both, they do not hear each other; one way is enough.
        assert_eq!(isolated_nodes(3, &[(1, 2)]), [2]);
        let halves: Vec<_> =
            [1, 2].iter().flat_map(|a| [3, 4, 5].map(|b| bidirectional(*a, b)).concat()).collect();
        assert_eq!(isolated_nodes(5, &halves), [1, 2]);
        // Everybody alone: no majority.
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
        assert_eq!(fault.to_string(), "partition of [1, 2] (one-way)");
    }
}
