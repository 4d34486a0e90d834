//! The service node's part in [links](crate::nodes::links): the LINK command and the notice.

use heliograph_cluster_api::entities::Transaction;
use heliograph_mesh_wire::NodeNum;

use super::{ServiceNode, command::RadioCommand};
use crate::{
    cluster::ClusterError,
    model::{
        account::SERVICE_ACCOUNT,
        message::PacketContent,
        node::{node_entity, read_user},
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
        let Some(account) = self.cluster.read(&node_entity(user.0), read_user).await? else {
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
        let contents = vec![PacketContent::plaintext(&name, text)];
        self.send(self.cluster.entities.new_idempotency_key(), (radio, hops), sender, contents)
            .await?;
        let record = |txn: &mut Transaction<'_>| links::record_notice(txn, account, number);
        self.cluster.transact(&node_entity(radio), record).await
    }
}
