//! Things that can happen to a simulated radio: its user's commands, and faults.

use heliograph_mesh_wire::{Data, NodeNum};

use crate::node::SimNode;

/// A command or a fault for one simulated radio.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum RadioAction {
    /// Turns the radio off and on again. The radio then broadcasts its node info.
    ///
    /// The radio loses its packet history, its transmit queue and its unacknowledged packets. A
    /// gateway also loses its connection and the packets that it buffered.
    ///
    /// The firmware saves its node database at most once a minute, and only when an entry changes,
    /// so a restart can lose any node. The simulator always loses the nodes that it learned over
    /// MQTT. It keeps imported contacts and the radios that it heard over the air.
    Restart,
    /// Removes one node from the node database, as the firmware does when the database is full.
    ForgetNode(NodeNum),
    /// Empties the node database.
    ForgetAllNodes,
    /// Resets the radio, which generates a new key, forgets all nodes and restarts. As in firmware
    /// 2.7, the node number stays the same. Other radios keep the old key.
    ChangeKey,
    /// Moves the radio out of range of all other radios.
    LeaveCoverage,
    /// Moves the radio back in range. A radio does not notice this, so the mesh hears it only when
    /// it next transmits. Follow with [`RadioAction::Announce`] to be heard immediately.
    EnterCoverage,
    /// Broadcasts the radio's node info now. A radio also does this every 3 hours.
    Announce,
    /// Sends the radio's node info to a node, and asks for that node's info in response.
    RequestNodeInfo(NodeNum),
    /// Stores a contact, as the app does with a contact link. Replaces a different key.
    ImportContact {
        /// Node number of the contact.
        number: NodeNum,
        /// Name of the contact.
        name: String,
        /// X25519 public key of the contact.
        public_key: [u8; 32],
    },
    /// Changes the radio's "OK to MQTT" setting, which is initially on. See
    /// [`RadioSimConfig::is_server_private`](crate::RadioSimConfig::is_server_private).
    SetOkToMqtt(bool),
    /// Broadcasts a text, a position or any other payload on the channel.
    Broadcast(Data),
}

/// A radio on its way from one mesh to another, with its key, node database and packet history.
pub struct RoamingRadio(pub(crate) SimNode);
