//! HTTP handlers that list the radios that web users can send to.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::{Extension, extract::State, response::IntoResponse as _};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::{StreamExt as _, stream};
use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mesh_wire::{
    NodeNum,
    api::{AnnouncedRadioKey, Radio, RadioDetails, RadioList},
};
use heliograph_server::{HttpResponse, Json, Problem};
use tokio::{sync::Mutex, time::Instant};

use crate::{
    auth::VerifiedToken,
    cluster::ClusterClient,
    codes, gateways,
    messages::accepted_keys,
    model::{
        account::{AccountRow, account_entity},
        gateway::{gateway_entity, gateway_list_entity},
        node::{GeoPosition, NodeRow, NodeUser, node_entity},
        radio_keys::{AcceptedKeysRow, RadioKeysRow, RadioTraits},
    },
    request::NodePath,
};

/// Maximum number of gateway neighbor lists that are read concurrently.
const MAX_CONCURRENT_READS: usize = 8;
/// Cache lifetime of the list of radios.
const NODE_LIST_TTL: Duration = Duration::from_secs(2);

/// Information about a radio, combined from all gateways in its range.
struct RadioSummary {
    user: NodeUser,
    last_heard_ms: u64,
    hops: u8,
    gateway_count: usize,
    position: Option<GeoPosition>,
    supports_text: bool,
    traits: RadioTraits,
}

impl RadioSummary {
    fn into_radio(self, number: u32) -> Radio {
        let degrees = |number: i32| f64::from(number) / 1e7;
        Radio {
            node_id: NodeNum(number),
            long_name: self.user.long_name,
            short_name: self.user.short_name,
            public_key: self.user.key.map(|key| STANDARD.encode(key)),
            last_heard: self.last_heard_ms / 1000,
            hops: self.hops,
            gateways: self.gateway_count,
            supports_text: self.supports_text,
            is_unmessagable: self.traits.is_unmessagable,
            is_licensed: self.traits.is_licensed,
            position: self.position.map(|at| [at.latitude, at.longitude].map(degrees)),
        }
    }
}

/// Lists the public radios.
pub(crate) struct NodeService {
    cluster: Arc<ClusterClient>,
    /// The cached list of reachable radios and the time when it was built.
    node_list_cache: Mutex<Option<(Instant, Arc<RadioList>)>>,
}

impl NodeService {
    pub(crate) fn new(cluster: Arc<ClusterClient>) -> Self {
        Self { cluster, node_list_cache: Mutex::new(None) }
    }

    async fn collect_nodes(&self) -> Result<Vec<Radio>, Problem> {
        let deadline = self.cluster.deadline();
        let list = gateway_list_entity();
        let gateway_list = self
            .cluster
            .entities
            .read(&list, deadline, gateways::transactions::list_gateways)
            .await?;
        let read_neighbors = |(gateway, _)| async move {
            let entity = gateway_entity(gateway);
            self.cluster
                .entities
                .read(&entity, deadline, gateways::transactions::list_neighbors)
                .await
        };
        let mut reads =
            stream::iter(gateway_list).map(read_neighbors).buffer_unordered(MAX_CONCURRENT_READS);
        let mut nodes = BTreeMap::<u32, RadioSummary>::new();
        while let Some(neighbor) = reads.next().await {
            for (number, neighbor) in neighbor? {
                let (last_heard_ms, hops) = (neighbor.last_heard_ms, neighbor.hops);
                let (user, supports_text) = (neighbor.user, false);
                let summary = RadioSummary {
                    user: user.clone(),
                    traits: neighbor.traits,
                    last_heard_ms,
                    hops,
                    gateway_count: 0,
                    position: None,
                    supports_text,
                };
                let node = nodes.entry(number).or_insert(summary);
                // If several gateways know the radio's position, prefer the gateway that received a
                // packet from the radio most recently.
                if node.position.is_none() || last_heard_ms > node.last_heard_ms {
                    node.position = neighbor.position.or(node.position);
                }
                if last_heard_ms > node.last_heard_ms {
                    (node.user, node.traits) = (user, neighbor.traits);
                }
                node.last_heard_ms = node.last_heard_ms.max(last_heard_ms);
                node.hops = node.hops.min(hops);
                node.gateway_count += 1;
                node.supports_text |= neighbor.supports_text;
            }
        }
        let mut nodes: Vec<_> = nodes.into_iter().collect();
        nodes.sort_by_key(|(_, summary)| std::cmp::Reverse(summary.last_heard_ms));
        Ok(nodes.into_iter().map(|(number, summary)| summary.into_radio(number)).collect())
    }
}

/// Lists the radios that are in range of a gateway and have agreed to be listed publicly.
#[utoipa::path(
    get, path = "/api/v1/mesh/nodes", tag = "Mesh", operation_id = "list_radios",
    responses((status = 200, description = "The radios", body = RadioList)),
)]
pub(crate) async fn list_nodes(
    State(service): State<Arc<NodeService>>,
    Extension(token): Extension<VerifiedToken>,
) -> Result<HttpResponse, Problem> {
    // Hold the lock while rebuilding the cached list of radios, so that concurrent requests
    // wait for the result instead of each rebuilding the list.
    let mut cache = service.node_list_cache.lock().await;
    let nodes = match &*cache {
        Some((cached_at, nodes)) if cached_at.elapsed() < NODE_LIST_TTL => Arc::clone(nodes),
        _ => {
            let nodes = Arc::new(RadioList { nodes: service.collect_nodes().await? });
            *cache = Some((Instant::now(), Arc::clone(&nodes)));
            nodes
        }
    };
    drop(cache);
    let accepted =
        service.cluster.read(&account_entity(&token.account), AcceptedKeysRow::load).await?;
    let mut nodes = Arc::unwrap_or_clone(nodes);
    for radio in &mut nodes.nodes {
        if let Some(key) = accepted.get(radio.node_id.0) {
            radio.public_key = Some(STANDARD.encode(key));
        }
    }
    Ok(Json(nodes).into_response())
}

/// Returns a radio with its announced keys.
///
/// The radio must be listed publicly, or must have exchanged messages with the account.
#[utoipa::path(
    get, path = "/api/v1/mesh/nodes/{node_id}", tag = "Mesh", operation_id = "get_radio",
    params(NodePath),
    responses(
        (status = 200, description = "The radio", body = RadioDetails),
        codes::NODE_UNKNOWN, codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn get_node(
    State(service): State<Arc<NodeService>>,
    Extension(token): Extension<VerifiedToken>,
    NodePath(number): NodePath,
) -> Result<Json<RadioDetails>, Problem> {
    Ok(Json(read_radio(&service.cluster, &token.account, number).await?))
}

/// Returns a radio as the account sees it.
pub(super) async fn read_radio(
    cluster: &ClusterClient,
    account: &str,
    number: u32,
) -> Result<RadioDetails, Problem> {
    let read = |txn: &mut Transaction<'_>| {
        Ok::<_, TxnError>((txn.get::<NodeRow>("")?.unwrap_or_default(), RadioKeysRow::load(txn)?))
    };
    let (radio, keys) = cluster.read(&node_entity(number), read).await?;
    let (Some(user), Some(last)) = (radio.user, radio.heard_by.first()) else {
        return Err(codes::NODE_UNKNOWN.into());
    };
    let is_public = user.is_public();
    let read = |txn: &mut Transaction<'_>| {
        let own_node = txn.get::<AccountRow>("")?.and_then(|account| account.node);
        let is_visible = is_public || accepted_keys::is_contact(txn, number)?;
        Ok::<_, TxnError>((is_visible, own_node, AcceptedKeysRow::load(txn)?))
    };
    let (true, own_node, accepted) = cluster.read(&account_entity(account), read).await? else {
        return Err(codes::NODE_UNKNOWN.into());
    };
    let key = accepted.get(number).or(user.key);
    let new_key =
        keys.newer_than(key).filter(|entry| entry.last_heard_ms > accepted.chosen_at_ms(number));
    let radio = RadioSummary {
        user: NodeUser { key, ..user },
        last_heard_ms: last.at_ms,
        hops: last.rx.hops,
        gateway_count: radio.heard_by.len(),
        position: radio.position.filter(|_| is_public),
        supports_text: radio.heard_by.iter().any(|sighting| sighting.supports_text),
        traits: own_node.map_or(keys.traits, |node| keys.traits_for(node.number)),
    };
    Ok(RadioDetails {
        radio: radio.into_radio(number),
        new_public_key: new_key.map(|entry| STANDARD.encode(entry.key)),
        announced_keys: announced_keys(&keys),
    })
}

/// Converts a radio's announced keys to their form in the API.
pub(super) fn announced_keys(row: &RadioKeysRow) -> Vec<AnnouncedRadioKey> {
    let keys = row.keys.iter().map(|entry| AnnouncedRadioKey {
        public_key: STANDARD.encode(entry.key),
        first_heard: entry.first_heard_ms / 1000,
        last_heard: entry.last_heard_ms / 1000,
    });
    keys.collect()
}
