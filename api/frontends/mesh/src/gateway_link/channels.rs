//! Chooses the channel on which a gateway transmits announcements and acknowledgments.
//!
//! A radio ignores packets on channels that it does not have. The relay therefore uses the channel
//! on which the gateway received the radio's own announcement.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use heliograph_cache::Cache;
use parking_lot::Mutex;

use crate::{
    channel_catalog::{ChannelCatalog, ChannelNumber, ServedChannel},
    model::gateway::TransmitJob,
    mqtt::TopicFilters,
    packets::{Uplink, UplinkPayload},
};

/// Maximum number of radios whose channel one connection remembers. It is twice the number of
/// radios that a gateway can list, so only forged packets reach it.
const MAX_RADIOS: usize = 1_000;

/// The channels that one connected gateway and the radios in its range use.
pub(super) struct GatewayChannels {
    gateway: u32,
    catalog: Arc<ChannelCatalog>,
    /// The channel of each radio. Not updated if the cluster serves only one channel.
    radios: Cache<u32, ChannelNumber>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    filters: TopicFilters,
    /// The channels that radios in range have used as their primary channel, each listed once.
    primary_channels: Vec<ChannelNumber>,
    /// The channel of the first packet of any kind.
    first_guess: Option<ChannelNumber>,
    /// The senders that were announced through this connection, with the channel.
    announced: BTreeSet<(u32, ChannelNumber)>,
}

impl GatewayChannels {
    /// Creates the state for a new connection. `radios` holds the stored channel of each radio.
    pub(super) fn new(
        gateway: u32,
        catalog: Arc<ChannelCatalog>,
        radios: BTreeMap<u32, ChannelNumber>,
    ) -> Self {
        let cache = Cache::with_capacity("mesh_radio_channels", MAX_RADIOS);
        let channels = Self { gateway, catalog, radios: cache, state: Mutex::default() };
        radios.into_iter().for_each(|(radio, number)| channels.set_primary(radio, number));
        channels
    }

    fn set_primary(&self, radio: u32, number: ChannelNumber) {
        self.radios.insert(radio, number);
        let channels = &mut self.state.lock().primary_channels;
        if !channels.contains(&number) {
            channels.push(number);
        }
    }

    pub(super) fn catalog(&self) -> &ChannelCatalog {
        &self.catalog
    }

    pub(super) fn set_filters(&self, filters: TopicFilters) {
        self.state.lock().filters = filters;
    }

    /// Remembers the channel of the radio that sent `uplink`. Radios send their announcements and
    /// acknowledgments on their primary channel, so only those packets count. Any other packet
    /// is used only as a first guess, because a bridge's subscription names no channel.
    pub(super) fn learn(&self, uplink: &Uplink) {
        let is_primary =
            matches!(uplink.payload, UplinkPayload::NodeInfo(_) | UplinkPayload::RoutingStatus(..));
        let Some(number) = uplink.channel.filter(|_| self.catalog.0.len() > 1) else { return };
        self.state.lock().first_guess.get_or_insert(number);
        if is_primary {
            self.set_primary(uplink.from, number);
        }
    }

    /// Returns the channel for packets to `radio`. If the radio's channel is unknown, or the
    /// gateway does not subscribe to it, returns the gateway's own channel.
    pub(super) fn for_radio(&self, radio: u32) -> &ServedChannel {
        let state = self.state.lock();
        let known = [radio, self.gateway].into_iter().filter_map(|node| self.radios.get(&node));
        let known = known.chain(state.primary_channels.iter().copied()).chain(state.first_guess);
        let mut candidates =
            known.filter_map(|number| self.catalog.get(number)).chain(&self.catalog.0);
        let subscribed =
            candidates.find(|served| state.filters.accepts_encrypted(served.channel.name()));
        subscribed.unwrap_or(&self.catalog.0[0])
    }

    /// Returns the channel for a queued message or post, and for the announcement of its sender.
    pub(super) fn for_job(&self, job: &TransmitJob) -> &ServedChannel {
        let posted_to = job.post_channel().and_then(|number| self.catalog.get(number));
        posted_to.unwrap_or_else(|| self.for_radio(job.to))
    }

    /// Returns `false` if `job` is a post to a channel on which the gateway cannot transmit.
    pub(super) fn can_carry(&self, job: &TransmitJob) -> bool {
        job.post_channel().is_none_or(|number| {
            let filters = &self.state.lock().filters;
            self.catalog.get(number).is_some_and(|it| filters.accepts_encrypted(it.channel.name()))
        })
    }

    /// Returns the gateway's own channel, whose modem preset applies to all of its packets.
    pub(super) fn primary(&self) -> &ServedChannel {
        self.for_radio(self.gateway)
    }

    /// Returns `true` if the current announcement of `sender` is missing on `channel`. The stored
    /// record of an announcement does not name a channel, so it is enough only in a cluster with
    /// one channel.
    pub(super) fn lacks_announcement(&self, sender: u32, channel: &ServedChannel) -> bool {
        self.catalog.0.len() > 1 && !self.state.lock().announced.contains(&(sender, channel.number))
    }

    /// Records that `sender` is being announced on `channel`. Forgets the announcements of all
    /// senders that are not in `current`.
    pub(super) fn record_announcement(
        &self,
        sender: u32,
        channel: &ServedChannel,
        current: &[u32],
    ) {
        let announced = &mut self.state.lock().announced;
        announced.retain(|(sender, _)| current.contains(sender));
        announced.insert((sender, channel.number));
    }
}

#[cfg(test)]
impl GatewayChannels {
    /// Returns the state of gateway 9 in a cluster that serves only the default channel.
    pub(super) fn factory_default() -> Self {
        Self::new(9, Arc::new(ChannelCatalog::factory_default()), BTreeMap::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forged_radios_do_not_displace_channel_that_is_in_use() {
        let (channels, last) = (GatewayChannels::factory_default(), 4 * MAX_RADIOS as u32);
        channels.set_primary(1, ChannelNumber(5));
        for radio in 2..=last {
            channels.set_primary(radio, ChannelNumber(6));
            assert_eq!(channels.radios.get(&1), Some(ChannelNumber(5)));
        }
        assert_eq!(channels.radios.get(&last), Some(ChannelNumber(6)));
        assert_eq!(channels.radios.len(), MAX_RADIOS);
        assert_eq!(channels.state.lock().primary_channels.len(), 2);
    }
}
