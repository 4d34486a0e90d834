//! Processes the packets that a gateway receives from radios, and updates the stored data of the
//! radios and accounts involved.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use heliograph_cache::Cache;
use heliograph_cluster_api::{
    Feature,
    entities::{Transaction, TxnError},
};
use heliograph_mesh_wire::{DEFAULT_HOPS, MAX_HOPS, plaintext, stream::KnownNode};
use metrics::counter;
use tokio::time::Instant;

use super::subscribers;
use crate::{
    accounts,
    cluster::{ClusterClient, ClusterError, is_temporary},
    gateways::transactions,
    messages::inbox::{self, InboundMessage, ReceiveOutcome},
    metrics::{UNSTORED_TEXTS, count_dropped_packet},
    model::{
        account::{DELETED_ACCOUNT, SERVICE_ACCOUNT, account_entity},
        audience::Audience,
        gateway::gateway_entity,
        message::{PacketContent, Reply, RxMetadata},
        node::{node_entity, read_owner},
        node_set::ALLOWED_NODES,
        suspension,
    },
    nodes::{
        self, disclosure, key_changes, links,
        radio_delivery::{PacketOrigin, on_duplicate_ack, on_routing_status},
        radio_keys::{self, KnownKeys},
        reply_target::{self, Addressing, Candidate},
        text_routing::{self, HeardText, Route, Sender},
    },
    packets::{Uplink, UplinkPayload},
    plans::shared_allowlist::linked_by_groups,
    posts::reception::store_post,
    radio_numbers::RadioNumbers,
    service_node::{Loss, ServiceNode},
    services::Services,
    weather,
};

/// Minimum time between two writes that record that this gateway received a packet from the same
/// radio. A packet is always recorded if it has the radio's name or position, or if a message waits
/// for the radio.
const RECENT_RADIO_TTL: Duration = Duration::from_secs(5 * 60);
/// Maximum size of a gateway's cache of recent radios. The cache lists the radios from which the
/// gateway recently received a packet.
const MAX_RECENT_RADIOS: usize = 512;

/// Cache of the mesh nodes from which the gateway recently received a packet. The cached value
/// is `false` if the node number belongs to an account instead of a radio.
///
/// The key also says whether the packet was for everyone. Otherwise a private packet would keep the
/// next public packet from being recorded, which accounts could notice.
struct RecentRadios(Cache<(u32, bool), (Instant, bool)>);

impl RecentRadios {
    fn new() -> Self {
        Self(Cache::with_capacity("mesh_recent_radios", MAX_RECENT_RADIOS))
    }

    fn get(&self, key: (u32, bool)) -> Option<bool> {
        let entry = self.0.get_if(&key, |(cached_at, _)| cached_at.elapsed() < RECENT_RADIO_TTL);
        entry.map(|(_, is_radio)| is_radio)
    }

    fn clear(&self) {
        self.0.clear();
    }

    fn insert(&self, key: (u32, bool), is_radio: bool) {
        self.0.insert(key, (Instant::now(), is_radio));
    }
}

/// Processes the packets and plaintext messages that one connected gateway receives.
pub(super) struct UplinkHandler {
    /// Mesh node number of the gateway whose packets this handler processes.
    pub(super) number: u32,
    pub(super) cluster: Arc<ClusterClient>,
    pub(super) services: Arc<Services>,
    pub(super) service_node: Arc<ServiceNode>,
    /// Whether the gateway can send web users' plaintext messages, with the gateway itself as the
    /// sender.
    supports_text: AtomicBool,
    /// Whether the gateway has sent a delivery report for any plaintext message on this connection.
    reports_status: AtomicBool,
    recent_radios: RecentRadios,
}

impl UplinkHandler {
    pub(super) fn new(
        number: u32,
        services: &Arc<Services>,
        service_node: &Arc<ServiceNode>,
    ) -> Self {
        Self {
            number,
            cluster: Arc::clone(&services.cluster),
            services: Arc::clone(services),
            service_node: Arc::clone(service_node),
            supports_text: AtomicBool::new(false),
            reports_status: AtomicBool::new(false),
            recent_radios: RecentRadios::new(),
        }
    }

    /// Records whether the gateway supports plaintext mode. In this mode, the gateway sends web
    /// users' unencrypted messages under its own identity.
    pub(super) fn set_supports_text(&self, supports_text: bool) {
        if self.supports_text.swap(supports_text, Ordering::Relaxed) != supports_text {
            // The cluster stores with each radio whether this gateway supports plaintext, and that
            // value has just changed. Clear the cache of recent radios, so that the next packet
            // from each radio updates the stored value.
            self.recent_radios.clear();
        }
    }

    /// Returns `true` if the gateway can send plaintext to `radio`. It cannot send to itself.
    fn can_send_text_to(&self, radio: u32) -> bool {
        radio != self.number && self.supports_text.load(Ordering::Relaxed)
    }

    /// Processes a packet that the gateway received from a radio. If the packet should be
    /// acknowledged, returns the packet id to use for the acknowledgment.
    pub(super) async fn on_uplink(&self, uplink: Uplink) -> Result<Option<u32>, ClusterError> {
        let Uplink { from, to, wants_ack, response_hops, rx, channel, .. } = uplink;
        let (payload, cache_key) = (&uplink.payload, (from, uplink.audience == Audience::Everyone));
        let is_node_info = matches!(payload, UplinkPayload::NodeInfo(_));
        if is_node_info && !self.has_room_for(from).await? {
            count_dropped_packet("too-many-radios");
            return Ok(None);
        }
        let is_node_update =
            matches!(payload, UplinkPayload::NodeInfo(_) | UplinkPayload::Position(_));
        let is_radio = match self.recent_radios.get(cache_key) {
            Some(is_radio) if !is_node_update && !self.is_awaited(from).await? => is_radio,
            _ => {
                let is_radio = self.record_packet(&uplink).await?;
                self.recent_radios.insert(cache_key, is_radio);
                is_radio
            }
        };
        if !is_radio {
            count_dropped_packet("not-from-sender");
            return Ok(None);
        }
        let (cluster, sender) = (&self.cluster, node_entity(from));
        match uplink.payload {
            UplinkPayload::NodeInfo(_) => {
                let record =
                    |txn: &mut Transaction<'_>| transactions::record_neighbor(txn, from, channel);
                cluster.transact(&gateway_entity(self.number), record).await?;
            }
            UplinkPayload::Weather(row) => {
                cluster.transact(&sender, |txn| weather::record(txn, row)).await?
            }
            UplinkPayload::RoutingStatus(id, error) => {
                let origin = PacketOrigin::WebUser { number: to, via_gateway: self.number };
                cluster.transact(&sender, |txn| on_routing_status(txn, origin, id, error)).await?;
                // The radio may want an acknowledgment of its own acknowledgment or error.
                if let Some(owner) = self.node_owner(to).await?.filter(|_| wants_ack) {
                    return self.allocate_ack_id(&owner).await;
                }
            }
            UplinkPayload::DuplicateAck(id) => {
                cluster
                    .transact(&sender, |txn| on_duplicate_ack(txn, (to, id), self.number))
                    .await?
            }
            UplinkPayload::Post(post) => store_post(cluster, &post).await?,
            UplinkPayload::Encrypted(content) => {
                let ack_id =
                    self.on_encrypted_message((from, to), content, rx, response_hops).await?;
                return Ok(ack_id.filter(|_| wants_ack));
            }
            UplinkPayload::Position(_) | UplinkPayload::Other => {}
        }
        Ok(None)
    }

    /// Stores what a packet reveals about its sender. Returns `false` if the sender's number
    /// belongs to an account.
    async fn record_packet(&self, uplink: &Uplink) -> Result<bool, ClusterError> {
        let Uplink { from, audience, ref payload, .. } = *uplink;
        let supports_text = self.can_send_text_to(from);
        let mut private_name = uplink.private_name.as_ref();
        if let (Some(_), Audience::Node(to)) = (private_name, audience)
            && self.node_owner(to).await?.is_none()
        {
            // No account may see a name that was meant for another radio.
            private_name = None;
        }
        let record = |txn: &mut Transaction<'_>| {
            let is_radio = key_changes::record_uplink(txn, uplink, supports_text)?;
            if let (Some(name), UplinkPayload::NodeInfo(user)) = (private_name, payload) {
                disclosure::record_private_name(txn, user.key, name)?;
            }
            Ok::<_, TxnError>(is_radio)
        };
        self.cluster.transact(&node_entity(from), record).await
    }

    /// Returns `true` if a message waits for a gateway to hear `radio`.
    async fn is_awaited(&self, radio: u32) -> Result<bool, ClusterError> {
        self.cluster.read(&node_entity(radio), nodes::held_messages::is_radio_awaited).await
    }

    /// Allocates a packet id for an announcement of the web user `number`. Returns `None` if the
    /// account was deleted.
    pub(super) async fn allocate_announcement_id(
        &self,
        number: u32,
    ) -> Result<Option<u32>, ClusterError> {
        match self.node_owner(number).await?.filter(|owner| owner != DELETED_ACCOUNT) {
            Some(owner) => self.allocate_ack_id(&owner).await,
            None => Ok(None),
        }
    }

    /// Returns `false` for an unknown radio if the gateway's list of nearby radios is full. This
    /// limits how many fake radios an attacker can create. A known or linked radio can always
    /// announce a key.
    async fn has_room_for(&self, radio: u32) -> Result<bool, ClusterError> {
        let can_list = |txn: &mut Transaction<'_>| transactions::can_list_neighbor(txn, radio);
        let is_known = |txn: &mut Transaction<'_>| {
            Ok::<_, TxnError>(radio_keys::load_node(txn)?.is_some() || links::has_links(txn)?)
        };
        Ok(self.cluster.read(&gateway_entity(self.number), can_list).await?
            || self.cluster.read(&node_entity(radio), is_known).await?)
    }

    /// Allocates a packet id from the account `owner`. The id is used for the packet that
    /// acknowledges a radio's packet on behalf of that account. A suspended account gets no id.
    async fn allocate_ack_id(&self, owner: &str) -> Result<Option<u32>, ClusterError> {
        let allocate = |txn: &mut Transaction<'_>| match suspension::is_suspended(txn)? {
            true => Ok(Vec::new()),
            false => accounts::lifecycle::allocate_packet_ids(txn, 1),
        };
        Ok(self.cluster.transact(&account_entity(owner), allocate).await?.first().copied())
    }

    /// Handles an end-to-end encrypted message from a radio. The recipient is a web user, or the
    /// relay's own mesh node that receives STOP and START commands.
    async fn on_encrypted_message(
        &self,
        (from, to): (u32, u32),
        content: PacketContent,
        rx: RxMetadata,
        response_hops: u8,
    ) -> Result<Option<u32>, ClusterError> {
        let Some(owner) = self.node_owner(to).await? else {
            count_dropped_packet("unknown-recipient");
            return Ok(None);
        };
        // Do not use the cache of recent radios, because another gateway may have heard a new key.
        let read = |txn: &mut Transaction<'_>| {
            Ok::<_, TxnError>((radio_keys::known_keys(txn)?, Sender::load(txn)?))
        };
        let (keys, sender) = self.cluster.read(&node_entity(from), read).await?;
        if owner == SERVICE_ACCOUNT {
            let ack_id = self
                .service_node
                .on_encrypted_command(from, &keys, &content, response_hops)
                .await?;
            if ack_id.is_none() {
                count_dropped_packet("unknown-key");
            }
            return Ok(ack_id);
        }
        let KnownKeys { pinned: key, others: other_keys } = keys;
        let inbound = InboundMessage { from, key, other_keys, content, rx, reply: None };
        self.deliver_to_account(owner, to, &sender, &inbound).await
    }

    async fn deliver_to_account(
        &self,
        owner: String,
        to: u32,
        sender: &Sender,
        inbound: &InboundMessage,
    ) -> Result<Option<u32>, ClusterError> {
        let radio =
            RadioNumbers::from_rows(&self.cluster, &owner, inbound.from, &sender.numbers).await?;
        let shared = linked_by_groups(&self.cluster, &self.services.plans, &owner).await?;
        let has_format_3 = self.cluster.has_feature(Feature::Format3);
        let store = |txn: &mut Transaction<'_>| {
            if radio.is_blocked(txn)? {
                return Ok(ReceiveOutcome::default());
            }
            let is_linked = radio.is_among(&shared) || radio.is_in(txn, &ALLOWED_NODES)?;
            if has_format_3 {
                inbox::hold_retry(txn, inbound)?;
            }
            inbox::receive(txn, &self.services.plans, (to, is_linked), inbound)
        };
        let received = self.cluster.transact(&account_entity(&owner), store).await?;
        if received.should_push {
            self.services.push.spawn_notification(owner);
        }
        if received.ack_id.is_none() {
            counter!(UNSTORED_TEXTS, "reason" => "refused").increment(1);
        } else if !sender.has_written_to(to) {
            let supports_text = self.can_send_text_to(inbound.from);
            let record = |txn: &mut Transaction<'_>| {
                key_changes::record_correspondent(txn, to, (inbound.rx, supports_text))
            };
            self.cluster.transact(&node_entity(inbound.from), record).await?;
        }
        Ok(received.ack_id)
    }

    /// Handles a plaintext message that a radio sent to the gateway. The message is a command, a
    /// reply to a web user, or a message to the accounts that have linked the radio.
    pub(super) async fn on_text(&self, text: plaintext::InboundText) -> Result<(), ClusterError> {
        let from = text.source_node_id.0;
        let rx = RxMetadata {
            gateway: self.number,
            hops: text.hop_count.and_then(|hops| u8::try_from(hops).ok()).unwrap_or_default(),
            rssi: text.rssi.unwrap_or_default(),
            snr: text.snr.unwrap_or_default(),
        };
        let mut content = PacketContent::plaintext(&text.message_id, text.text);
        content.packet_id = text.packet_id.filter(|id| *id != 0).unwrap_or(content.packet_id);
        let reply = Reply::new(text.reply_to, text.is_reaction);
        let cache_key = (from, false);
        let heard = HeardText {
            rx,
            quoted: reply.map(|reply| reply.to),
            supports_text: self.can_send_text_to(from),
            reports_status: self.reports_status.load(Ordering::Relaxed),
            is_recorded: self.recent_radios.get(cache_key).is_some(),
        };
        let route = |txn: &mut Transaction<'_>| text_routing::route(txn, &heard);
        let route = self.cluster.transact_and_read(&node_entity(from), route).await?;
        let is_radio = match route.sender.is_registered {
            true => route.is_radio,
            false => self.register_text_sender(from, &heard).await?,
        };
        if let Some(is_radio) = is_radio {
            self.recent_radios.insert(cache_key, is_radio);
        }
        if is_radio == Some(false) {
            count_dropped_packet("not-from-sender");
        }
        // A bridge reports only the number of hops that the text used.
        let response_hops =
            u8::try_from(u32::from(rx.hops).clamp(DEFAULT_HOPS, MAX_HOPS)).unwrap_or_default();
        let inbound =
            InboundMessage { from, key: None, other_keys: Vec::new(), content, rx, reply };
        self.dispatch_text(&route, &inbound, response_hops).await
    }

    /// Registers an unknown radio without a name, so that web users who know its id can send to it.
    /// Some bridges report only text messages, and never a radio's name.
    ///
    /// Returns `None` if there is no room, and `false` if the number belongs to an account.
    async fn register_text_sender(
        &self,
        from: u32,
        text: &HeardText,
    ) -> Result<Option<bool>, ClusterError> {
        if !self.has_room_for(from).await? {
            count_dropped_packet("too-many-radios");
            return Ok(None);
        }
        let register = |txn: &mut Transaction<'_>| {
            key_changes::register_text_sender(txn, (text.rx, text.supports_text))
        };
        let is_radio = self.cluster.transact(&node_entity(from), register).await?;
        if is_radio {
            let record = |txn: &mut Transaction<'_>| transactions::record_neighbor(txn, from, None);
            self.cluster.transact(&gateway_entity(self.number), record).await?;
        }
        Ok(Some(is_radio))
    }

    /// Executes a plaintext message as a command, or delivers it to its web users. The radio gets a
    /// notice if the message reaches no web user, or misses one that it may be meant for.
    async fn dispatch_text(
        &self,
        route: &Route,
        inbound: &InboundMessage,
        hops: u8,
    ) -> Result<(), ClusterError> {
        let InboundMessage { from, content, reply, .. } = inbound;
        let has_contact = route.contacts.has_any(self.number);
        // If the radio has no contact with web users, STOP and START may be meant for the gateway's
        // owner.
        let is_for_relay = has_contact || ServiceNode::is_link_command(content);
        let (service_node, plans) = (&self.service_node, &self.services.plans);
        if is_for_relay && service_node.on_plaintext_command(plans, *from, content, hops).await? {
            return Ok(());
        }
        // Try every recipient, so that one unavailable account cannot delay the others.
        let (mut linked, mut errors, mut refused) = (Vec::new(), Vec::new(), Vec::new());
        let resolve = |link| subscribers::resolve(&self.services, *from, route, link);
        for result in join_all(route.contacts.open_links.iter().map(resolve)).await {
            match result {
                Ok(subscriber) => linked.extend(subscriber),
                Err(error) => errors.push(error),
            }
        }
        let text = Addressing {
            gateway: self.number,
            named: content.as_text().and_then(reply_target::named_recipient),
            quoted: reply.map(|reply| reply.to),
            links: linked,
            has_unknown_link: !errors.is_empty(),
        };
        let (chosen, withheld) = route.contacts.choose_recipients(&text);
        for user in &chosen {
            let result = self.deliver_text(user, &route.sender, inbound, hops).await;
            if !matches!(result, Ok(true)) {
                refused.push(user.number);
            }
            errors.extend(result.err());
        }
        // After a temporary error, the gateway sends the text again.
        if let Some(index) = errors.iter().position(is_temporary) {
            return Err(errors.swap_remove(index));
        }
        let is_total = refused.len() == chosen.len();
        if is_total {
            counter!(UNSTORED_TEXTS, "reason" => "no-recipient").increment(1);
        }
        if is_total || !withheld.is_empty() || !refused.is_empty() {
            let loss = Loss { has_contact, is_total, withheld, refused };
            service_node.send_loss_notice((*from, hops), content, &loss).await?;
        }
        errors.pop().map_or(Ok(()), Err)
    }

    /// Delivers a plaintext message to `user`. Returns `false` if the message is not stored.
    async fn deliver_text(
        &self,
        user: &Candidate,
        sender: &Sender,
        inbound: &InboundMessage,
        hops: u8,
    ) -> Result<bool, ClusterError> {
        let ack_id =
            self.deliver_to_account(user.account.clone(), user.number, sender, inbound).await?;
        if ack_id.is_some() && user.needs_notice {
            self.service_node.send_link_notice(inbound.from, user, hops).await?;
        }
        Ok(ack_id.is_some())
    }

    /// Handles the gateway's report on whether a plaintext message reached the target radio.
    pub(super) async fn on_text_status(
        &self,
        status: &plaintext::TextStatus,
    ) -> Result<(), ClusterError> {
        self.reports_status.store(true, Ordering::Relaxed);
        let error = u32::try_from(status.error).unwrap_or(u32::MAX);
        let origin = PacketOrigin::Gateway(self.number);
        let report =
            |txn: &mut Transaction<'_>| on_routing_status(txn, origin, status.packet_id, error);
        self.cluster.transact(&node_entity(status.target_node_id.0), report).await
    }

    /// Handles an entry from the node database of the gateway. `is_public` is `false` if the
    /// gateway's own channel is private.
    pub(super) async fn on_known_node(
        &self,
        entry: &KnownNode,
        is_public: bool,
    ) -> Result<(), ClusterError> {
        let gateway = (self.number, self.supports_text.load(Ordering::Relaxed));
        super::known_nodes::import(&self.cluster, gateway, entry, is_public).await
    }

    /// Returns the account that owns the virtual node `number`.
    async fn node_owner(&self, number: u32) -> Result<Option<String>, ClusterError> {
        self.cluster.read(&node_entity(number), read_owner).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn full_cache_of_recent_radios_admits_new_radios_until_they_expire() {
        let (radios, last) = (RecentRadios::new(), 4 * MAX_RECENT_RADIOS as u32);
        (0..=last).for_each(|number| radios.insert((number, true), false));
        assert_eq!((radios.0.len(), radios.get((last, true))), (MAX_RECENT_RADIOS, Some(false)));
        tokio::time::advance(RECENT_RADIO_TTL).await;
        assert_eq!(radios.get((last, true)), None);
    }
}
