//! Handlers for `/api/v1/devices/link`, which link the devices of one user.
//!
//! One device creates a link code and the other redeems it. After that, each device receives a copy
//! of every message sent to the other.

use std::{sync::Arc, time::Duration};

use axum::extract::State;
use bytes::Bytes;
use heliograph_cluster_api::{
    ClusterServices, Contacts, DeviceLink, Env, RelayError,
    entities::{
        Entities, EntityHandler, EntityId, EntityKind, EntityMessage, HandlerError, Row, RowPolicy,
        Transaction, TxnError,
    },
    model::DeviceId,
};
use heliograph_mosa_wire::devices::{
    DeviceChanged, LinkList, LinkRequest, LinkResponse, LinkedDevice,
};
use heliograph_server::{ClientContext, FieldError, Json, Problem};
use serde::{Deserialize, Serialize};

use crate::{
    auth::{
        code_attempts::CodeAttemptLimiter,
        key_proof::{KeyVerifier, parse_proof, public_key_text},
    },
    codes,
    config::MosaConfig,
    request_checks::{
        Authorized, AuthorizedBody, BodyProblems, HeaderProblems, KeyProblems, LastParam, Timestamp,
    },
    timeout::RequestTimeout,
    wire::{
        fields::{JsonObject, field_error, validated},
        metadata,
    },
};

/// Kind of the stored entities that each hold one device's offer to link with another device. The
/// entity key is the hash of the code that the other device must enter.
const LINK_OFFER_KIND: EntityKind = EntityKind(12);
/// Lifetime of a link code. It can be short because the user has both devices at hand.
const OFFER_TTL: Duration = Duration::from_secs(10 * 60);
/// Length, in bytes, of the code for linking two devices. The code is short enough to type, but too
/// long to guess during its lifetime of 10 minutes.
const CODE_BYTES: usize = 8;
/// Maximum length of the data that linked devices exchange, in characters. It fits a few encrypted
/// keys, and is kept small because it is stored in the device rows.
const MAX_PEER_DATA_CHARS: usize = 512;

/// Row that stores a device's offer to link with another device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LinkOffer {
    device: DeviceId,
    #[serde(with = "serde_bytes")]
    public_key: [u8; 32],
    /// Random id of the link between two devices. Both devices store the same id.
    link_id: u64,
    peer_data: String,
    /// The device that redeemed the code. Only that device may redeem it again.
    redeemed_by: Option<DeviceId>,
}
impl Row for LinkOffer {
    const POLICY: RowPolicy = RowPolicy::ClientWithTimer;
}

/// Timer message that fires when a link code expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct OfferExpired;
impl Row for OfferExpired {
    const POLICY: RowPolicy = RowPolicy::Message;
}

/// Timer handler that deletes a device's offer to link with another device when the offer expires.
pub(crate) struct LinkOfferHandler;

impl EntityHandler for LinkOfferHandler {
    fn kind(&self) -> EntityKind {
        LINK_OFFER_KIND
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        let OfferExpired = message.decode()?;
        txn.delete("");
        Ok(())
    }
}

/// Returns the entity for a link code, ignoring case, dashes and spaces in the code.
fn offer_entity(code: &str) -> EntityId {
    let digits: String = code.chars().filter(char::is_ascii_alphanumeric).collect();
    let digits = digits.to_ascii_lowercase();
    let hash = blake3::derive_key("heliograph 2026 link code v1", digits.as_bytes());
    EntityId::new(LINK_OFFER_KIND, &hex::encode(&hash[..16]))
        .expect("hex digits are a valid entity key")
}

/// Redeems a link code for `device`. The same device may redeem it again, so retries are safe.
fn redeem(txn: &mut Transaction<'_>, device: &DeviceId) -> Result<Option<LinkOffer>, TxnError> {
    let available = txn.get::<LinkOffer>("")?.filter(|offer| {
        offer.device != *device
            && offer.redeemed_by.as_ref().is_none_or(|redeemed_by| redeemed_by == device)
    });
    let Some(offer) = available else { return Ok(None) };
    if offer.redeemed_by.is_none() {
        txn.put("", &LinkOffer { redeemed_by: Some(device.clone()), ..offer.clone() });
    }
    Ok(Some(offer))
}

/// One of the two devices that are being linked. The device has already proven that it owns
/// `public_key`. `peer_data` is passed on to the other device.
struct LinkParty {
    device: DeviceId,
    public_key: [u8; 32],
    peer_data: String,
}

/// Links, lists and unlinks the devices of one user.
pub(crate) struct LinkService {
    relay: Arc<dyn Contacts>,
    entities: Entities,
    env: Env,
    timeout: RequestTimeout,
    key_verifier: Arc<KeyVerifier>,
    code_attempts: Arc<CodeAttemptLimiter>,
}

impl LinkService {
    pub(crate) fn new(
        cluster: &ClusterServices,
        config: &MosaConfig,
        key_verifier: &Arc<KeyVerifier>,
        code_attempts: &Arc<CodeAttemptLimiter>,
    ) -> Self {
        Self {
            relay: cluster.relay.clone(),
            entities: cluster.entities.clone(),
            env: cluster.env.clone(),
            timeout: RequestTimeout(config.request_timeout),
            key_verifier: Arc::clone(key_verifier),
            code_attempts: Arc::clone(code_attempts),
        }
    }

    async fn create_link_offer(&self, party: LinkParty) -> Result<LinkResponse, Problem> {
        let (mut code, mut link_id) = ([0; CODE_BYTES], [0; 8]);
        self.env.entropy.fill(&mut code);
        self.env.entropy.fill(&mut link_id);
        let groups: Vec<String> = code.chunks(2).map(hex::encode).collect();
        let code = groups.join("-");
        let LinkParty { device, public_key, peer_data } = party;
        let link_id = u64::from_le_bytes(link_id);
        let new_offer = LinkOffer { device, public_key, link_id, peer_data, redeemed_by: None };
        let store_op = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
            txn.put("", &new_offer);
            txn.set_timer("over", OFFER_TTL, &OfferExpired);
            Ok(())
        };
        self.entities
            .transact(
                &offer_entity(&code),
                self.entities.new_idempotency_key(),
                self.timeout.deadline(),
                store_op,
            )
            .await?;
        Ok(LinkResponse::Offered { success: true, code, expires_in: OFFER_TTL.as_secs() })
    }

    async fn redeem_link_offer(
        &self,
        party: LinkParty,
        code: &str,
    ) -> Result<LinkResponse, Problem> {
        let LinkParty { device, public_key, peer_data } = party;
        let deadline = self.timeout.deadline();
        let redeem_op = |txn: &mut Transaction<'_>| redeem(txn, &device);
        let other = self
            .entities
            .transact(&offer_entity(code), self.entities.new_idempotency_key(), deadline, redeem_op)
            .await?
            .ok_or(codes::LINK_INVALID)?;
        let id = other.link_id;
        let party = |owner: &DeviceId, peer: &DeviceId, peer_data: &str| DeviceLink {
            id,
            device: peer.clone(),
            content_prefix: metadata::copy_prefix(owner),
            peer_data: Bytes::copy_from_slice(peer_data.as_bytes()),
        };
        let own_link = party(&device, &other.device, &other.peer_data);
        match self.relay.link(&device, public_key, own_link, deadline).await {
            // The challenge was signed with a key other than the device's registered key.
            Err(RelayError::DeviceTaken) => return Err(codes::SIGNATURE_INVALID.into()),
            result => result?,
        }
        let peer_link = party(&other.device, &device, &peer_data);
        if let Err(error) =
            self.relay.link(&other.device, other.public_key, peer_link, deadline).await
        {
            // Linking the second device failed, so try to remove the link from the first. A failure
            // here is harmless: messages are copied only if both devices store the link.
            let _ = self.relay.unlink(&device, id, self.timeout.deadline()).await;
            return Err(match error {
                // The device that created the link code has since been banned, or its id now
                // belongs to another key.
                RelayError::DeviceTaken | RelayError::Banned => codes::LINK_INVALID.into(),
                error => error.into(),
            });
        }
        Ok(LinkResponse::Linked { success: true, device_id: other.device, keys: other.peer_data })
    }

    /// Returns the links between `device` and other devices of the same user. A link is included
    /// only if both devices have stored it.
    pub(crate) async fn mutual_links(&self, device: &DeviceId) -> Result<Vec<DeviceLink>, Problem> {
        let mut mutual = Vec::new();
        for link in self.relay.links(device, self.timeout.deadline()).await? {
            let peer_links = self.relay.links(&link.device, self.timeout.deadline()).await?;
            if peer_links.iter().any(|peer_link| peer_link.id == link.id) {
                mutual.push(link);
            }
        }
        Ok(mutual)
    }
}

/// Create a link code, or link with the device that displays one.
///
/// The caller must prove that it owns the device key. Otherwise, a briefly stolen API key would
/// give permanent access to copies of messages. A link code is valid for 10 minutes.
#[utoipa::path(
    post, path = "/api/v1/devices/link", tag = "MOSA", security(("key" = [])),
    params(Timestamp),
    request_body = LinkRequest,
    responses(
        (status = 200, body = LinkResponse, description = "The code, or the linked device"),
        HeaderProblems, KeyProblems, BodyProblems, codes::SIGNATURE_INVALID, codes::LINK_INVALID,
        codes::LINKS_FULL,
    ),
)]
pub(crate) async fn link_device(
    State(service): State<Arc<LinkService>>,
    client: ClientContext,
    AuthorizedBody(caller, body): AuthorizedBody,
) -> Result<Json<LinkResponse>, Problem> {
    let object = JsonObject::parse(&body)?;
    let keys = parse_peer_data(&object).map_err(|error| vec![error])?;
    let LinkRequest { code, keys, public_key, proof } = validated!(LinkRequest {
        code: object.text("code"),
        keys: Ok::<_, FieldError>(keys),
        public_key: public_key_text(&object),
        proof: parse_proof(&object),
    })?;
    let device = caller.device;
    let public_key =
        service.key_verifier.verify_key_ownership(&device, &public_key, &proof).await?;
    let party = LinkParty { device, public_key, peer_data: keys };
    match code {
        Some(code) => {
            service.code_attempts.check(&client, &party.device)?;
            service.redeem_link_offer(party, &code).await.map(Json)
        }
        None => service.create_link_offer(party).await.map(Json),
    }
}

fn parse_peer_data(object: &JsonObject<'_>) -> Result<String, FieldError> {
    let peer_data = object.text("keys")?.unwrap_or_default();
    if peer_data.chars().count() > MAX_PEER_DATA_CHARS {
        let detail = format!("must have at most {MAX_PEER_DATA_CHARS} characters");
        return Err(field_error("keys", "too_long", detail));
    }
    Ok(peer_data)
}

/// List the linked devices that exchange message copies with this device.
#[utoipa::path(
    get, path = "/api/v1/devices/link", tag = "MOSA", security(("key" = [])),
    params(Timestamp),
    responses(
        (status = 200, body = LinkList, description = "The linked devices"),
        HeaderProblems, KeyProblems,
    ),
)]
pub(crate) async fn get_links(
    State(service): State<Arc<LinkService>>,
    Authorized(caller): Authorized,
) -> Result<Json<LinkList>, Problem> {
    let links = service.mutual_links(&caller.device).await?.into_iter().map(|link| LinkedDevice {
        device_id: link.device,
        keys: String::from_utf8_lossy(&link.peer_data).into_owned(),
    });
    Ok(Json(LinkList { links: links.collect() }))
}

/// Unlink two devices, so that they no longer exchange message copies.
#[utoipa::path(
    delete, path = "/api/v1/devices/link/{device_id}", tag = "MOSA", security(("key" = [])),
    params(Timestamp, ("device_id" = DeviceId, Path, description = "The id of the other device")),
    responses(
        (status = 200, body = DeviceChanged, description = "The devices are not linked"),
        HeaderProblems, KeyProblems, codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn unlink_device(
    State(service): State<Arc<LinkService>>,
    Authorized(caller): Authorized,
    other: LastParam,
) -> Result<Json<DeviceChanged>, Problem> {
    let (device, other) = (caller.device, other.device_id("device_id")?);
    let deadline = service.timeout.deadline();
    let links = service.relay.links(&device, deadline).await?;
    for link in links.iter().filter(|link| link.device == other) {
        service.relay.unlink(&device, link.id, deadline).await?;
        service.relay.unlink(&other, link.id, deadline).await?;
    }
    Ok(Json(DeviceChanged { success: true, device_id: other }))
}

#[cfg(test)]
mod tests {
    use heliograph_testkit::TestEntity;

    use super::*;

    #[test]
    fn link_code_is_redeemable_by_one_other_device() {
        let device = |name| DeviceId::new(name).unwrap();
        let mut entity = TestEntity::new(offer_entity("12ab-34cd"));
        assert_eq!(offer_entity(" 12AB 34CD"), offer_entity("12ab-34cd"));
        let new_offer = LinkOffer {
            device: device("phone"),
            public_key: [1; 32],
            link_id: 2,
            peer_data: String::new(),
            redeemed_by: None,
        };
        let store_op = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
            txn.put("", &new_offer);
            txn.set_timer("over", OFFER_TTL, &OfferExpired);
            Ok(())
        };
        entity.transact(store_op).unwrap();
        let mut redeem_as =
            |name| entity.transact(|txn| redeem(txn, &device(name))).unwrap().0.is_some();
        assert!(!redeem_as("phone"), "a device should not be able to link to itself");
        assert!(redeem_as("tablet") && redeem_as("tablet") && !redeem_as("mallory"));
    }
}
