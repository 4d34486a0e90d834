//! The service node's part in [links](crate::nodes::links): the LINK command and the notices.

use heliograph_cluster_api::entities::{IdempotencyKey, Transaction};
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

/// A radio is told once per period that its texts reach no web user. The limit keeps a radio that
/// responds to every text from starting an endless exchange.
const LOSS_NOTICE_PERIOD_MS: u64 = 60 * 60 * 1000;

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
        let user = NodeNum(number);
        let text = format!(
            "Your text went to web user {user}, who has linked this radio. Send LINK {user} to \
             confirm the link, or STOP {user} to end it."
        );
        self.send_notice(self.cluster.entities.new_idempotency_key(), (radio, hops), text).await?;
        let record = |txn: &mut Transaction<'_>| links::record_notice(txn, account, number);
        self.cluster.transact(&node_entity(radio), record).await
    }

    /// Tells `radio` that the first of `users` has received its message as a reply, instead of the
    /// second user's unconfirmed link. The idempotency key suppresses a repetition for a day.
    pub(crate) async fn send_bypass_notice(
        &self,
        radio: u32,
        users: [u32; 2],
        hops: u8,
    ) -> Result<(), ClusterError> {
        let [partner, user] = users.map(NodeNum);
        let text = format!(
            "Your text went to web user {partner}, who wrote last, but not to {user}, who has \
             linked this radio. Send LINK {user} or STOP {partner}, then send it again."
        );
        let name = format!("bypass {radio:08x} {partner} {user}");
        let key = self.cluster.entities.derive_idempotency_key(SERVICE_ACCOUNT, &name)?;
        self.send_notice(key, (radio, hops), text).await
    }

    /// Tells `radio` that no account has stored its message.
    pub(crate) async fn send_loss_notice(&self, radio: u32, hops: u8) -> Result<(), ClusterError> {
        let name = format!("loss {radio:08x} {}", self.cluster.now_ms() / LOSS_NOTICE_PERIOD_MS);
        let key = self.cluster.entities.derive_idempotency_key(SERVICE_ACCOUNT, &name)?;
        self.send_notice(key, (radio, hops), "Your text reached no web user.".to_owned()).await
    }

    async fn send_notice(
        &self,
        key: IdempotencyKey,
        (radio, hops): (u32, u8),
        text: String,
    ) -> Result<(), ClusterError> {
        let sender = self.announcement().await?;
        let name = format!("{SERVICE_ACCOUNT} notice {}", sender.announcement_id);
        self.send(key, (radio, hops), sender, vec![PacketContent::plaintext(&name, text)]).await
    }
}
