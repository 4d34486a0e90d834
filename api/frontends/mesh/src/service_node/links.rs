//! The service node's part in [links](crate::nodes::links): the LINK command and the notice.

use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mesh_wire::NodeNum;

use super::{ServiceNode, command::RadioCommand};
use crate::{
    cluster::ClusterError,
    model::{
        account::{DELETED_ACCOUNT, SERVICE_ACCOUNT, account_entity},
        message::PacketContent,
        node::{DeliveryRequest, NodeMessage, NodeRow, node_entity},
        send_options::SendOptions,
    },
    nodes::links,
};

impl ServiceNode {
    /// Returns `true` if `content` is the plaintext command LINK.
    pub(crate) fn is_link_command(content: &PacketContent) -> bool {
        matches!(content.as_text().map(RadioCommand::parse_strict), Some(RadioCommand::Link(_)))
    }

    /// Confirms the link between `radio` and the account that owns the virtual node `user`.
    pub(super) async fn confirm_link(&self, radio: u32, user: NodeNum) -> Result<(), ClusterError> {
        let read = |txn: &mut Transaction<'_>| txn.get::<NodeRow>("");
        let node = self.cluster.read(&node_entity(user.0), read).await?;
        let is_user = |name: &String| ![SERVICE_ACCOUNT, DELETED_ACCOUNT].contains(&name.as_str());
        let Some(account) = node.and_then(|node| node.account).filter(is_user) else {
            return Ok(());
        };
        let confirm = |txn: &mut Transaction<'_>| links::confirm(txn, &account, user.0);
        self.cluster.transact(&node_entity(radio), confirm).await
    }

    /// Tells `radio` that `account`, whose node number is `number`, has received its message.
    pub(crate) async fn send_link_notice(
        &self,
        radio: u32,
        (account, number): (&str, u32),
        hops: u8,
    ) -> Result<(), ClusterError> {
        let (user, sender) = (NodeNum(number), self.announcement().await?);
        let text = format!(
            "Your text went to web user {user}, who has linked this radio. Send LINK {user} to \
             confirm the link, or STOP {user} to end it."
        );
        let name = format!("{SERVICE_ACCOUNT} notice {}", sender.announcement_id);
        let notice = DeliveryRequest {
            to: radio,
            account: SERVICE_ACCOUNT.to_owned(),
            message_id: String::new(),
            sender,
            contents: vec![PacketContent::plaintext(&name, text)],
            hops,
        };
        let message = NodeMessage::Deliver(notice, SendOptions::default());
        let send = |txn: &mut Transaction<'_>| {
            txn.send_to_entity(&node_entity(radio), &message);
            Ok::<_, TxnError>(())
        };
        self.cluster.transact(&account_entity(SERVICE_ACCOUNT), send).await?;
        let record = |txn: &mut Transaction<'_>| links::record_notice(txn, account, number);
        self.cluster.transact(&node_entity(radio), record).await
    }
}
