//! What the person at a radio wants of the relay: to hear of nobody, or of somebody again.

use heliograph_cluster_api::entities::{Transaction, TxnError};

use super::{
    rows::{DeliveryPhase, NodeRow},
    rules::{abandon_delivery, is_sender_blocked, list_deliveries},
};
use crate::{
    blocks::{ALL_WEB_USERS, AUTHENTICATED_BLOCKS, BLOCKED_NODES, BlockChange, MAX_BLOCKED_NODES},
    messages::rows::FailureReason,
};

/// What the owner of a radio said last to the relay, as far as it is remembered.
const MAX_REMEMBERED_COMMANDS: usize = 32;

/// Does what the person at the radio wants, by a packet of this id, once; `is_sure` if it was sealed, and no gateway can
/// have made it up. Answers whether a web user can write there whom they want to hear of: everybody may be blocked as well.
pub(crate) fn apply_command(
    txn: &mut Transaction<'_>,
    packet_id: u32,
    change: Option<BlockChange>,
    is_authenticated: bool,
) -> Result<bool, TxnError> {
    let mut node: NodeRow = txn.get("")?.unwrap_or_default();
    if !node.command_packet_ids.contains(&packet_id) {
        if node.command_packet_ids.len() == MAX_REMEMBERED_COMMANDS {
            node.command_packet_ids.remove(0);
        }
        node.command_packet_ids.push(packet_id);
        txn.put("", &node);
        apply_block_change(txn, change, is_authenticated)?;
    }
    Ok(!BLOCKED_NODES.contains(txn, ALL_WEB_USERS)?)
}

fn apply_block_change(
    txn: &mut Transaction<'_>,
    change: Option<BlockChange>,
    is_authenticated: bool,
) -> Result<(), TxnError> {
    match change {
        None => {}
        Some(BlockChange::Unblock(unblocked)) => {
            for number in BLOCKED_NODES.list(txn)? {
                let is_target = unblocked == ALL_WEB_USERS || unblocked == number;
                if is_target && (is_authenticated || !AUTHENTICATED_BLOCKS.contains(txn, number)?) {
                    BLOCKED_NODES.remove(txn, number);
                    AUTHENTICATED_BLOCKS.remove(txn, number);
                }
            }
        }
        Some(BlockChange::Block(number)) => {
            // Who has had enough of so many means all.
            let number = if BLOCKED_NODES.insert(txn, number, MAX_BLOCKED_NODES - 1)? {
                number
            } else {
                BLOCKED_NODES.insert(txn, ALL_WEB_USERS, MAX_BLOCKED_NODES)?;
                ALL_WEB_USERS
            };
            if is_authenticated {
                AUTHENTICATED_BLOCKS.insert(txn, number, MAX_BLOCKED_NODES)?;
            }
            for (_, delivery) in list_deliveries(txn, "")? {
                if delivery.phase != DeliveryPhase::Abandoned
                    && is_sender_blocked(txn, &delivery.request)?
                {
                    abandon_delivery(txn, delivery, FailureReason::Blocked);
                }
            }
        }
    }
    Ok(())
}
