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
    nodes::{
        links,
        reply_target::{Candidate, Relation},
    },
};

/// A radio gets the same notice about lost texts once per period. The limit keeps a radio that
/// responds to every text from starting an endless exchange.
const LOSS_NOTICE_PERIOD_MS: u64 = 60 * 60 * 1000;
/// Number of web users that a notice can name within the 200 bytes of a text.
const MAX_NAMED_USERS: usize = 3;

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

    /// Tells `radio` that `subscriber` has received its message.
    pub(crate) async fn send_link_notice(
        &self,
        radio: u32,
        subscriber: &Candidate,
        hops: u8,
    ) -> Result<(), ClusterError> {
        let user = NodeNum(subscriber.number);
        let text = format!(
            "Your text went to web user {user}, who has linked this radio. Send LINK {user} to \
             confirm the link, or STOP {user} to end it."
        );
        self.send_notice(self.cluster.entities.new_idempotency_key(), (radio, hops), text).await?;
        self.record_notice(radio, subscriber).await
    }

    async fn record_notice(&self, radio: u32, user: &Candidate) -> Result<(), ClusterError> {
        let record =
            |txn: &mut Transaction<'_>| links::record_notice(txn, &user.account, user.number);
        self.cluster.transact(&node_entity(radio), record).await
    }

    /// Tells `radio` that no account has stored its message, if `is_lost`, and that the message was
    /// too ambiguous for the `withheld` accounts.
    pub(crate) async fn send_loss_notice(
        &self,
        (radio, hops): (u32, u8),
        is_lost: bool,
        withheld: &[Candidate],
    ) -> Result<(), ClusterError> {
        let (mut users, mut link_advice) = (Vec::new(), "");
        for user in withheld.iter().take(MAX_NAMED_USERS) {
            let relation = if user.relation == Relation::Author { "wrote" } else { "linked" };
            users.push(format!("{} ({relation})", NodeNum(user.number)));
            // LINK also works for an author, who may be a stranger.
            if user.relation == Relation::UnconfirmedLink {
                link_advice = " LINK a linked !id you know.";
            }
            if user.needs_notice {
                self.record_notice(radio, user).await?;
            }
        }
        let loss = if is_lost { "Your text reached no web user." } else { "" };
        let advice = format!(
            "{loss} Not sent to {}: maybe for another user. Quote or start with !id. \
             STOP !id blocks.{link_advice}",
            users.join(", ")
        );
        let text = if users.is_empty() { loss } else { advice.trim_start() };
        let name = format!("{radio:08x} {} {text}", self.cluster.now_ms() / LOSS_NOTICE_PERIOD_MS);
        let key = self.cluster.entities.derive_idempotency_key(SERVICE_ACCOUNT, &name)?;
        self.send_notice(key, (radio, hops), text.to_owned()).await
    }

    async fn send_notice(
        &self,
        key: IdempotencyKey,
        (radio, hops): (u32, u8),
        text: String,
    ) -> Result<(), ClusterError> {
        let sender = self.announcement().await?;
        let name = format!("{:?} notice {}", self.packet_id_salt()?, sender.announcement_id);
        self.send(key, (radio, hops), sender, vec![PacketContent::plaintext(&name, text)]).await
    }
}
