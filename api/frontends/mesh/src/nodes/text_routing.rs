//! The one transaction of a radio that handles the radio's plaintext text.
//!
//! The transaction applies what the text proves, and returns everything that the radio's entity
//! knows about the text's recipients. The remaining work belongs to the entities of the accounts:
//! each linked account confirms its link, and each recipient stores the text.

use heliograph_cluster_api::entities::{Transaction, TxnError};

use super::{
    held_messages::is_radio_awaited,
    radio_delivery::{PacketOrigin, apply_implicit_ack, on_routing_status, record_heard},
    reply_target::Contacts,
};
use crate::{
    model::{audience::Audience, message::RxMetadata, node::NodeRow, radio_keys::RadioKeysRow},
    packets::UplinkPayload,
    radio_numbers::NumberRows,
};

/// The reception of a text by a gateway.
pub(crate) struct HeardText {
    pub(crate) rx: RxMetadata,
    /// The packet id that the text quotes.
    pub(crate) quoted: Option<u32>,
    /// Whether the gateway can send plaintext to the radio.
    pub(crate) supports_text: bool,
    /// Whether the gateway sends delivery reports. Without them, a text is also an acknowledgment.
    pub(crate) reports_status: bool,
    /// Whether the gateway has recently recorded a packet of the radio.
    pub(crate) is_recorded: bool,
}

/// The result of [`route`].
pub(crate) struct Route {
    pub(crate) sender: Sender,
    /// The accounts that the text may be meant for.
    pub(crate) contacts: Contacts,
    /// The result of [`record_heard`], if the transaction has recorded the reception.
    pub(crate) is_radio: Option<bool>,
}

/// The facts about a radio that the delivery of its message to an account needs.
pub(crate) struct Sender {
    pub(crate) numbers: NumberRows,
    /// Whether the relay has stored the radio, with or without a name.
    pub(crate) is_registered: bool,
    correspondents: Vec<u32>,
}

impl Sender {
    pub(crate) fn load(txn: &mut Transaction<'_>) -> Result<Self, TxnError> {
        Ok(Self {
            numbers: NumberRows::load(txn)?,
            is_registered: is_registered(txn)?,
            correspondents: RadioKeysRow::load(txn)?.correspondents,
        })
    }

    /// Returns `true` if the web user with this node number may already reply to the radio.
    pub(crate) fn has_written_to(&self, user: u32) -> bool {
        self.is_registered && self.correspondents.contains(&user)
    }
}

/// Records a text, and returns its possible recipients. Does not register an unknown radio, because
/// only the gateway's entity knows whether there is room for it.
pub(crate) fn route(txn: &mut Transaction<'_>, text: &HeardText) -> Result<Route, TxnError> {
    let gateway = text.rx.gateway;
    if let Some(packet_id) = text.quoted {
        // A reply that names a message proves that the message has arrived.
        on_routing_status(txn, PacketOrigin::Gateway(gateway), packet_id, 0)?;
    }
    if !text.reports_status {
        apply_implicit_ack(txn, gateway)?;
    }
    let mut is_radio = None;
    if is_registered(txn)? && (!text.is_recorded || is_radio_awaited(txn)?) {
        let (audience, sighting) = (Audience::PlaintextGateway, (text.rx, text.supports_text));
        is_radio = Some(record_heard(txn, &UplinkPayload::Other, audience, sighting)?);
    }
    Ok(Route { sender: Sender::load(txn)?, contacts: Contacts::load(txn)?, is_radio })
}

fn is_registered(txn: &mut Transaction<'_>) -> Result<bool, TxnError> {
    Ok(txn.get::<NodeRow>("")?.is_some_and(|node| node.user.is_some()))
}
