//! A pause in the traffic, as reports tell it.

use std::{fmt, time::Duration};

use serde::Serialize;

use crate::history::{Fault, MailboxNumber};

/// The pauses after one fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Downtime {
    /// The fault.
    pub fault: Fault,
    /// When it was inflicted.
    pub at: Duration,
    /// The longest time without an accepted message anywhere.
    #[serde(rename = "anywhere")]
    pub cluster_wide: Duration,
    /// The longest time without an accepted message in one mailbox that was being written to.
    #[serde(rename = "in_a_mailbox")]
    pub worst_mailbox: Duration,
    /// In which.
    pub mailbox: MailboxNumber,
    /// Whether traffic had to go on, by the cluster's promise.
    #[serde(rename = "promised")]
    pub quorum_available: bool,
}

impl fmt::Display for Downtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "pause        after {} at {:.1} s: {} ms anywhere, {} ms in mailbox {}{}",
            self.fault,
            self.at.as_secs_f64(),
            self.cluster_wide.as_millis(),
            self.worst_mailbox.as_millis(),
            self.mailbox.0,
            if self.quorum_available { "" } else { " (no majority: nothing promised)" },
        )
    }
}
