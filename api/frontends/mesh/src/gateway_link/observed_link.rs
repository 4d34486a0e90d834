//! Watches the traffic of a gateway's connection, so that the operator can get a diagnosis.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use heliograph_mesh_wire::Envelope;

use super::{connection::ConnectedGateway, reporter::ConnectionObserver};
use crate::{
    channel_catalog::ChannelCatalog,
    mqtt::{Downlink, GatewayLink, GatewayPublish, NotStored, TopicFilters},
};

/// A connected gateway whose subscriptions and packets are observed before they are handled.
pub(super) struct ObservedLink {
    pub(super) number: u32,
    pub(super) gateway: ConnectedGateway,
    pub(super) observer: ConnectionObserver,
    pub(super) channels: Arc<ChannelCatalog>,
}

impl ObservedLink {
    fn observe_envelope(&self, envelope: &Bytes) {
        let Ok(envelope) = Envelope::parse(envelope) else { return };
        let Some(packet) = envelope.packet.as_ref().filter(|it| !it.via_mqtt) else { return };
        let decrypted = self.channels.decrypt(&envelope.channel_id, packet);
        self.observer.observe(|observations| match decrypted {
            Some((served, _)) => {
                observations.on_decrypted(served.number, packet.from != self.number)
            }
            None => observations.on_unreadable(&envelope, &self.channels),
        });
    }
}

impl GatewayLink for ObservedLink {
    fn on_publish(&self, published: GatewayPublish) -> BoxFuture<'_, Result<(), NotStored>> {
        match &published {
            GatewayPublish::Envelope(envelope) => self.observe_envelope(envelope),
            GatewayPublish::FirmwareJson => self
                .observer
                .observe(|observations| !std::mem::replace(&mut observations.base.has_json, true)),
            _ => {}
        }
        self.gateway.on_publish(published)
    }

    fn on_filters_changed(&self, filters: TopicFilters) {
        self.observer.observe(|observations| {
            observations.filters = filters.clone();
            true
        });
        self.gateway.on_filters_changed(filters);
    }

    fn next_downlink(&self) -> BoxFuture<'_, Downlink> {
        self.gateway.next_downlink()
    }

    fn on_downlink_acked(&self, id: u64) -> BoxFuture<'_, ()> {
        self.gateway.on_downlink_acked(id)
    }
}
