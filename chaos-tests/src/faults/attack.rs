//! The attacks that a hostile client can run.

use std::fmt;

use serde::{Deserialize, Serialize};

/// An attack from one IP address, by a client that has only the credentials that anyone can get.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Attack {
    /// Pipelines requests for QR codes, which are cheap to send and expensive to render.
    Pages,
    /// Floods each operation of the node's OpenAPI document in turn, with the ids of the
    /// attacker's own devices, user, group and file.
    Operations,
    /// Floods WebSockets with every type of MOSA frame, and with Mosaic queries.
    Frames,
    /// Connects, signs in and disconnects as fast as possible.
    Logins,
    /// Sends large messages to a few unregistered ids, whose mailboxes are full almost at once.
    RejectedMessages,
    /// Sends one-byte messages, each to another invented id.
    TinyMessages,
    /// Sends large messages that their recipients never acknowledge.
    LargeMessages,
    /// Uploads one-byte file chunks, to use up the inodes.
    TinyChunks,
    /// Uploads large file chunks, to use up the disk space.
    LargeChunks,
    /// Creates MOSA devices, Meshtastic accounts and Mosaic authors.
    Identities,
    /// Requests large responses and deliveries, and never reads them.
    SlowReaders,
    /// Writes and reads the largest batches and commits in a full group, and invites its own
    /// devices to new groups and removes them again.
    Groups,
    /// Sends the largest claims and lookups, and large requests that fail at the last check. Closes
    /// many connections before the response.
    LateFailures,
}

impl fmt::Display for Attack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
