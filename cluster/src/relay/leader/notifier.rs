//! Sends notices from a shard's leader to the nodes that hold client connections.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, Weak},
};

use bytes::Bytes;
use heliograph_transport::NodeId;

use super::granted_leases::LeasedSubscription;
use crate::{
    model::{MailboxKey, ShardId},
    relay::wire::{self, RelayNotice},
    rpc::peer_client::PeerClient,
};

/// Maximum number of subscriptions in one `Unsubscribed` notice (64 KiB).
const MAX_SUBSCRIPTIONS_PER_NOTICE: usize = 4096;

/// Receives the notices and key events that are addressed to this node's sessions.
pub(crate) trait NoticeSink: Send + Sync + 'static {
    /// Handles a notice from node `from`.
    fn on_notice(&self, from: NodeId, notice: RelayNotice);
    /// Stops accepting revoked API keys. See `RelayRequest::DropKeys`.
    fn on_keys_revoked(&self, mailbox: &MailboxKey, key_id: Option<u64>);
    /// Discards a device's cached API keys so that they are fetched again. See
    /// `RelayRequest::RefreshKeys`.
    fn on_keys_changed(&self, mailbox: &MailboxKey);
}

/// Sends notices over the network, or by a direct call if the receiver is this node.
pub(crate) struct Notifier {
    pub(super) local: NodeId,
    pub(super) peers: PeerClient,
    local_sink: OnceLock<Weak<dyn NoticeSink>>,
}

impl Notifier {
    pub(crate) fn new(local: NodeId, peers: PeerClient) -> Self {
        Self { local, peers, local_sink: OnceLock::new() }
    }

    /// Sets the receiver of notices for this node. Must be called once, before any request is
    /// served.
    pub(crate) fn set_local_sink(&self, sink: Weak<dyn NoticeSink>) {
        let _ = self.local_sink.set(sink);
    }

    pub(super) fn local_sink(&self) -> Option<Arc<dyn NoticeSink>> {
        self.local_sink.get().and_then(Weak::upgrade)
    }

    pub(super) fn notify_unsubscribed(&self, leased: Vec<LeasedSubscription>) {
        let mut nodes: BTreeMap<(u16, ShardId), Vec<(u64, u32)>> = BTreeMap::new();
        for leased in leased {
            let subscriptions = nodes.entry((leased.id.node, leased.shard)).or_default();
            subscriptions.push((leased.id.number, leased.generation));
        }
        for ((node, shard), subscriptions) in nodes {
            for subscriptions in subscriptions.chunks(MAX_SUBSCRIPTIONS_PER_NOTICE) {
                let notice = RelayNotice::Unsubscribed { subscriptions: subscriptions.to_vec() };
                self.notify(NodeId(node), shard, notice, 0);
            }
        }
    }

    /// Sends a one-way notice to a node, without retries. If the notice is lost, the receiver finds
    /// out from a gap in the delivery numbers, or when it next renews its lease.
    pub(super) fn notify(
        &self,
        to: NodeId,
        shard: ShardId,
        notice: RelayNotice,
        content_bytes: usize,
    ) {
        if to == self.local {
            if let Some(sink) = self.local_sink() {
                sink.on_notice(to, notice);
            }
            return;
        }
        let payload: Bytes = wire::encode_outgoing(&notice, content_bytes);
        if let Err(error) = self.peers.notify(to, shard, payload) {
            tracing::debug!(peer = %to, %error, "failed to send relay notice");
        }
    }
}
