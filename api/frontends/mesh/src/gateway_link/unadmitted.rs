//! Chooses which gateways the diagnosis names, of those that publish on a login without being
//! admitted.
//!
//! A broker that also bridges a public server forwards thousands of gateways. The operator's own
//! gateway is probably in radio range of an admitted gateway, has a topic root of its own, or has
//! appeared recently.

use std::collections::BTreeSet;

use crate::model::link_report::LinkReport;

/// Number of gateways that are remembered as not new. A country's public root has fewer gateways.
const MAX_SEEN: usize = 4096;

/// A gateway that is not admitted.
pub(super) struct Candidate {
    pub(super) number: u32,
    pub(super) root: Option<Box<str>>,
    /// Whether a gateway of the login has heard this gateway's radio.
    pub(super) is_in_range: bool,
}

/// The gateways that have published on one connection without being admitted.
#[derive(Default)]
pub(super) struct Unadmitted {
    seen: BTreeSet<u32>,
    /// The gateways in range, followed by the others. Each part has the newest gateway first.
    listed: Vec<Candidate>,
}

impl Unadmitted {
    /// Records a packet of a gateway.
    pub(super) fn insert(&mut self, gateway: Candidate) {
        if self.seen.len() >= MAX_SEEN {
            self.seen.clear();
        }
        let is_listed = |it: &Candidate| it.number == gateway.number && it.is_in_range;
        let has_come_in_range = gateway.is_in_range && !self.listed.iter().any(is_listed);
        if !self.seen.insert(gateway.number) && !has_come_in_range {
            return;
        }
        self.remove(gateway.number);
        self.listed.insert(0, gateway);
        self.listed.sort_by_key(|it| !it.is_in_range);
        if self.listed.len() > LinkReport::MAX_UNADMITTED {
            // Drop the oldest gateway of the most frequent root.
            let same_root =
                |it: &Candidate| self.listed.iter().filter(|o| o.root == it.root).count();
            let ranks = self.listed.iter().map(|it| (!it.is_in_range, same_root(it))).zip(0..);
            let (_, index) = ranks.max().expect("the list is not empty");
            self.listed.remove(index);
        }
    }

    pub(super) fn remove(&mut self, number: u32) {
        self.listed.retain(|it| it.number != number);
    }

    /// Returns the gateways to name, the most likely first.
    pub(super) fn numbers(&self) -> Vec<u32> {
        self.listed.iter().map(|it| it.number).collect()
    }
}
