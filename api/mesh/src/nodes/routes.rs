//! HTTP handlers that list the radios that web users can send to.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::{extract::State, response::IntoResponse as _};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::{StreamExt as _, stream};
use heliograph_cluster_api::entities::Transaction;
use heliograph_mesh_wire::{
    NodeNum,
    api::{Radio, RadioList},
};
use heliograph_server::{HttpResponse, Json, Problem};
use tokio::{sync::Mutex, time::Instant};

use crate::{
    cluster::ClusterClient,
    codes, gateways,
    model::{
        gateway::{gateway_entity, gateway_list_entity},
        node::{GeoPosition, NodeRow, NodeUser, node_entity},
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
            .read(&list, deadline, gateways::jobs_and_neighbors::list_gateways)
            .await?;
        let read_neighbors = |(gateway, _)| async move {
            let entity = gateway_entity(gateway);
            self.cluster
                .entities
                .read(&entity, deadline, gateways::jobs_and_neighbors::list_neighbors)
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
                    user,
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
    Ok(Json(&*nodes).into_response())
}

/// Returns a publicly listed radio.
#[utoipa::path(
    get, path = "/api/v1/mesh/nodes/{node_id}", tag = "Mesh", operation_id = "get_radio",
    params(NodePath),
    responses(
        (status = 200, description = "The radio", body = Radio),
        codes::NODE_UNKNOWN, codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn get_node(
    State(service): State<Arc<NodeService>>,
    NodePath(number): NodePath,
) -> Result<Json<Radio>, Problem> {
    let read = |txn: &mut Transaction<'_>| txn.get::<NodeRow>("");
    let radio = service.cluster.read(&node_entity(number), read).await?;
    let radio = radio.unwrap_or_default();
    let user = radio.user.filter(NodeUser::is_public);
    let (Some(user), Some(last)) = (user, radio.heard_by.first()) else {
        return Err(codes::NODE_UNKNOWN.into());
    };
    let radio = RadioSummary {
        user,
        last_heard_ms: last.at_ms,
        hops: last.rx.hops,
        gateway_count: radio.heard_by.len(),
        position: radio.position,
        supports_text: radio.heard_by.iter().any(|sighting| sighting.supports_text),
    };
    Ok(Json(radio.into_radio(number)))
}
