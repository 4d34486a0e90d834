//! HTTP handlers that list the radios that web users can send to.

use std::sync::Arc;

use axum::{Extension, extract::State};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mesh_wire::{
    NodeNum,
    api::{AnnouncedRadioKey, Radio, RadioDetails, RadioList},
};
use heliograph_server::{Json, Problem, Query};
use serde::Deserialize;
use utoipa::IntoParams;

use super::{
    directory::{self, Directory},
    disclosure,
};
use crate::{
    auth::VerifiedToken,
    cluster::ClusterClient,
    codes,
    messages::accepted_keys,
    model::{
        account::{AccountRow, account_entity},
        audience::Audience,
        node::{GeoPosition, NodeRow, node_entity},
        node_set::parse_hex_number,
        radio_keys::{AcceptedKeysRow, RadioKeysRow},
    },
    radio_numbers::RadioNumbers,
    request::{NodePath, PageParams},
};

/// Converts a radio's stored data to its form in the API, as the web user with the node number
/// `viewer` may see it. Returns `None` for an unknown radio.
fn to_radio(
    number: u32,
    node: &NodeRow,
    keys: &RadioKeysRow,
    viewer: Option<u32>,
) -> Option<Radio> {
    let key = node.user.as_ref()?.key;
    let public = node.listing().cloned().unwrap_or_default();
    let last = public.sightings.first();
    let (long_name, short_name) =
        disclosure::names_for(node, viewer.map_or(Audience::Everyone, Audience::Node));
    let traits = viewer.map_or(keys.traits, |viewer| keys.traits_for(viewer));
    Some(Radio {
        node_id: NodeNum(number),
        long_name,
        short_name,
        public_key: key.map(|key| STANDARD.encode(key)),
        last_heard: last.map_or(0, |last| last.at_ms / 1000),
        hops: last.map_or(0, |last| last.rx.hops),
        gateways: public.sightings.len(),
        supports_text: disclosure::takes_plaintext(node, keys, viewer),
        is_unmessagable: traits.is_unmessagable,
        is_licensed: traits.is_licensed,
        position: public.position.map(GeoPosition::to_degrees),
    })
}

/// Reads the transaction's radio, if it is public.
pub(crate) fn read_public_radio(txn: &mut Transaction<'_>) -> Result<Option<Radio>, TxnError> {
    let number = parse_hex_number(txn.entity().key.as_str().as_bytes());
    let (node, keys) = (txn.get::<NodeRow>("")?.unwrap_or_default(), RadioKeysRow::load(txn)?);
    Ok(number.filter(|_| node.is_public()).and_then(|number| to_radio(number, &node, &keys, None)))
}

/// The query parameter that searches the list of radios.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct SearchParams {
    /// Lists only the radios whose `long_name` starts with this text, ignoring case.
    name: Option<String>,
}

/// Lists the radios that have broadcast their name on a public channel with "OK to MQTT".
///
/// While the response has the field `next`, repeat the request with that value as `cursor`.
#[utoipa::path(
    get, path = "/api/v1/mesh/nodes", tag = "Mesh", operation_id = "list_radios",
    params(SearchParams, PageParams),
    responses(
        (status = 200, description = "One page of radios", body = RadioList),
        codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn list_nodes(
    State(radios): State<Arc<Directory<Radio>>>,
    Extension(token): Extension<VerifiedToken>,
    Query(SearchParams { name }): Query<SearchParams>,
    Query(PageParams { cursor }): Query<PageParams>,
) -> Result<Json<RadioList>, Problem> {
    let by_name = name.as_deref().map(directory::name_prefix);
    let prefix = by_name.as_deref().unwrap_or(directory::BY_LAST_HEARD);
    let (mut nodes, next) = radios.page(prefix, &cursor).await?;
    let account = account_entity(&token.account);
    let accepted = radios.cluster.large().read(&account, AcceptedKeysRow::load).await?;
    for radio in &mut nodes {
        if let Some(key) = accepted.get(radio.node_id.0) {
            radio.public_key = Some(STANDARD.encode(key));
        }
    }
    Ok(Json(RadioList { nodes, next }))
}

/// Returns a radio with its announced keys.
///
/// The radio must be listed publicly, or must be a contact of the account. The response is based
/// on the radio's public broadcasts and on its packets for this account.
#[utoipa::path(
    get, path = "/api/v1/mesh/nodes/{node_id}", tag = "Mesh", operation_id = "get_radio",
    params(NodePath),
    responses(
        (status = 200, description = "The radio", body = RadioDetails),
        codes::NODE_UNKNOWN, codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn get_node(
    State(cluster): State<Arc<ClusterClient>>,
    Extension(token): Extension<VerifiedToken>,
    NodePath(number): NodePath,
) -> Result<Json<RadioDetails>, Problem> {
    Ok(Json(read_radio(&cluster, &token.account, number).await?))
}

/// Returns a radio as the account sees it.
pub(super) async fn read_radio(
    cluster: &ClusterClient,
    account: &str,
    number: u32,
) -> Result<RadioDetails, Problem> {
    let numbers = RadioNumbers::find(cluster, account, number).await?;
    let number = numbers.shown;
    let read = |txn: &mut Transaction<'_>| {
        Ok::<_, TxnError>((txn.get::<NodeRow>("")?.unwrap_or_default(), RadioKeysRow::load(txn)?))
    };
    let (node, keys) = cluster.read(&node_entity(number), read).await?;
    let is_public = node.is_public();
    let read = |txn: &mut Transaction<'_>| {
        let own_node = txn.get::<AccountRow>("")?.and_then(|account| account.node);
        let is_visible = is_public
            || accepted_keys::is_contact(txn, number)?
            || accepted_keys::is_contact(txn, numbers.previous)?;
        let reception = accepted_keys::last_reception(txn, number)?;
        Ok::<_, TxnError>((is_visible, own_node, reception, AcceptedKeysRow::load(txn)?))
    };
    let (true, own_node, reception, accepted) =
        cluster.read(&account_entity(account), read).await?
    else {
        return Err(codes::NODE_UNKNOWN.into());
    };
    let viewer = own_node.map(|own_node| own_node.number);
    let mut radio = to_radio(number, &node, &keys, viewer).ok_or(codes::NODE_UNKNOWN)?;
    if let Some((at_ms, rx)) = reception.filter(|(at_ms, _)| at_ms / 1000 >= radio.last_heard) {
        (radio.last_heard, radio.hops) = (at_ms / 1000, rx.hops);
        radio.gateways = radio.gateways.max(1);
    }
    let keys = disclosure::visible_keys(&node, &keys);
    let key = accepted.get(number).or(node.user.and_then(|user| user.key));
    let new_key =
        keys.newer_than(key).filter(|entry| entry.last_heard_ms > accepted.chosen_at_ms(number));
    Ok(RadioDetails {
        radio: Radio { public_key: key.map(|key| STANDARD.encode(key)), ..radio },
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
