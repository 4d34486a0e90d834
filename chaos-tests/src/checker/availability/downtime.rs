//! The downtime after a fault, as shown in reports.

use std::{fmt, time::Duration};

use serde::Serialize;

use crate::history::{Fault, MailboxNumber};

/// The downtime measured after one fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Downtime {
    /// The fault that preceded the downtime.
    pub fault: Fault,
    /// The time at which the fault was injected, from the start of the run.
    pub at: Duration,
    /// The longest interval in which the whole cluster accepted no message.
    #[serde(rename = "anywhere")]
    pub cluster_wide: Duration,
    /// The longest interval in which a single mailbox with active senders accepted no message.
    #[serde(rename = "in_a_mailbox")]
    pub worst_mailbox: Duration,
    /// The mailbox with the longest downtime.
    pub mailbox: MailboxNumber,
    /// Whether a quorum was available, so that the downtime limit applied.
    #[serde(rename = "promised")]
    pub quorum_available: bool,
}

impl fmt::Display for Downtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "downtime     after {} at {:.1} s: {} ms cluster-wide, {} ms in mailbox {}{}",
            self.fault,
            self.at.as_secs_f64(),
            self.cluster_wide.as_millis(),
            self.worst_mailbox.as_millis(),
            self.mailbox.0,
            if self.quorum_available { "" } else { " (no quorum, so the limit does not apply)" },
        )
    }
}
