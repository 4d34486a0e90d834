//! Receives the internal messages that are sent to an account, and passes each to the module that
//! handles it.

use heliograph_cluster_api::entities::{EntityHandler, OnDeletion, Transaction, TxnError};

use crate::{
    messages::{
        deletion, inbox,
        transactions::{self, update_message},
    },
    model::{
        account::{ACCOUNT_KIND, AccountMessage, account_entity},
        suspension,
    },
    plans::{grants, members},
    posts, webhooks,
};

/// Handles messages sent to account entities.
pub(crate) const ACCOUNT_HANDLER: EntityHandler = EntityHandler {
    kind: ACCOUNT_KIND,
    name: "Meshtastic accounts and texts",
    is_large: false,
    on_deletion: OnDeletion::Run(super::prune::delete_rows),
    on_message: |txn, message| {
        Ok(handle_message(txn, message.from.key.as_str(), message.decode()?)?)
    },
};

fn handle_message(
    txn: &mut Transaction<'_>,
    source: &str,
    message: AccountMessage,
) -> Result<(), TxnError> {
    match message {
        AccountMessage::Queued(id, key) => transactions::on_queued(txn, &id, key),
        AccountMessage::StateChanged(id, state, reason, gateway) => {
            transactions::on_state_changed(txn, &id, state, reason, gateway)
        }
        AccountMessage::DelayChanged(id, is_delayed) => {
            update_message(txn, &id, |_, row, _| row.is_delayed = is_delayed)
        }
        AccountMessage::WaitingForRadio(id) => transactions::on_waiting_for_radio(txn, &id),
        AccountMessage::PacketIdAdded(id, packet_id) => {
            update_message(txn, &id, |_, row, _| row.spare_packet_ids.push(packet_id))
        }
        AccountMessage::ExpireMessage(id) => inbox::expire(txn, &id),
        AccountMessage::ExpireRow(key) => {
            txn.delete(key);
            Ok(())
        }
        // After a restore, an order can report the same payment again.
        AccountMessage::OrderPaid(..) if grants::has_payment(txn, source)? => Ok(()),
        AccountMessage::OrderPaid(plan, months) => {
            grants::apply_payment(txn, source, (&plan, months))
        }
        AccountMessage::OrderReversed => grants::reverse_payment(txn, source),
        AccountMessage::RefundPost(period_start_ms) => {
            posts::submission::refund(txn, period_start_ms)
        }
        AccountMessage::DisableWebhook(id) => webhooks::transactions::disable(txn, id),
        AccountMessage::WithdrawTraffic => {
            suspension::withdraw_traffic(txn, suspension::WITHDRAWAL_BATCH_SIZE)
        }
        AccountMessage::ResumePlan => grants::resume_if_expired(txn),
        AccountMessage::PlanShared(grant) if !members::is_owner(txn, source)? => {
            // The account left while the plan was on its way, so it has not notified the owner.
            if grant.is_some() {
                txn.send_to_entity(&account_entity(source), &AccountMessage::MemberLeft);
            }
            Ok(())
        }
        AccountMessage::UnlockTexts(..)
            if source != txn.entity().key.as_str() && !members::is_owner(txn, source)? =>
        {
            Ok(())
        }
        AccountMessage::UnlockTexts(radio, before_seq) => {
            inbox::unlock_conversation(txn, radio, before_seq)
        }
        AccountMessage::PlanShared(grant) => members::set_shared_grant(txn, grant),
        AccountMessage::MemberLeft => members::remove(txn, source),
        AccountMessage::SweepMessages => deletion::sweep_messages(txn),
        AccountMessage::DeleteConversation(node, before_seq) => {
            deletion::delete_conversation(txn, node, before_seq)
        }
    }
}
