//! `/api/v1/devices/link`: several devices of one person. One shows a code, the other one sends it; from then on each gets
//! a copy of every message that the other one gets.

use std::time::Duration;

use bytes::Bytes;
use heliograph_contracts::{
    Link, RelayError,
    entities::{Domain, EntityId, EntityKind, Failure, Message, Row, Rows, Stop},
    model::DeviceId,
};
use heliograph_server::{Answer, Call, Problem, answer_json};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    annex, codes,
    fields::{self, Object, field},
    gateway::Gateway,
};

/// A code that a device shows; its key is the code's hash.
const OFFER: EntityKind = EntityKind(12);
/// How long it may be shown: somebody has both devices at hand.
const TIME: Duration = Duration::from_secs(10 * 60);
/// Bytes of a code: what nobody guesses in ten minutes, and still types in.
const CODE_BYTES: usize = 8;
/// Characters that the devices may tell each other: a few keys, sealed. All is in the devices' rows.
const TOLD_MAX: usize = 512;

/// The row of a code.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Offer {
    device: DeviceId,
    #[serde(with = "serde_bytes")]
    public_key: [u8; 32],
    /// The link's number.
    link: u64,
    told: String,
    /// Who took it: they may ask again.
    taken: Option<DeviceId>,
}
impl Row for Offer {}

/// The message that a code's time is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Over;
impl Row for Over {}

/// Codes that devices show.
pub(crate) struct Offers;

impl Domain for Offers {
    fn kind(&self) -> EntityKind {
        OFFER
    }

    fn receive(&self, rows: &mut Rows<'_>, message: &Message) -> Result<(), Failure> {
        let Over = message.read()?;
        rows.delete("");
        Ok(())
    }
}

/// However it is typed in: in capitals, with dashes, blanks or none.
fn offer(code: &str) -> EntityId {
    let digits: String = code.chars().filter(char::is_ascii_alphanumeric).collect();
    let digits = digits.to_ascii_lowercase();
    let hash = blake3::derive_key("heliograph 2026 link code v1", digits.as_bytes());
    EntityId::new(OFFER, &hex::encode(&hash[..16])).expect("digits are a key")
}

/// Takes a code for a device; the same one may take it again.
fn take(rows: &mut Rows<'_>, device: &DeviceId) -> Result<Offer, Problem> {
    let known = rows.get::<Offer>("")?.filter(|offer| {
        offer.device != *device && offer.taken.as_ref().is_none_or(|taken| taken == device)
    });
    let offer = known.ok_or(codes::LINK_INVALID)?;
    if offer.taken.is_none() {
        rows.put("", &Offer { taken: Some(device.clone()), ..offer.clone() });
    }
    Ok(offer)
}

/// A device that has proven its key, and what it tells the other one.
struct Side {
    device: DeviceId,
    public_key: [u8; 32],
    told: String,
}

impl Gateway {
    /// `POST devices/link`: shows a code, or takes the one that another device shows. An API key that somebody has for a
    /// moment is not enough: copies would go on to come.
    pub(crate) async fn link(&self, call: &mut Call) -> Result<Answer, Problem> {
        let (principal, body) = self.authorize_body(call).await?;
        let device = principal.device;
        let object = Object::parse(&body)?;
        let text = |name| object.text(name).map_err(|error| vec![error]);
        let (code, told) = (text("code")?, text("keys")?.unwrap_or_default());
        if told.chars().count() > TOLD_MAX {
            let detail = format!("must have at most {TOLD_MAX} characters");
            return Err(vec![field("keys", "too_long", detail)].into());
        }
        let public_key = self.proven_key(&device, &object).await?;
        let side = Side { device, public_key, told: told.into() };
        match code {
            Some(code) => {
                self.take_guess(call, &side.device)?;
                self.take_offer(side, &code).await
            }
            None => self.make_offer(side).await,
        }
    }

    async fn make_offer(&self, side: Side) -> Result<Answer, Problem> {
        let (mut code, mut link) = ([0; CODE_BYTES], [0; 8]);
        self.surroundings.entropy.fill(&mut code);
        self.surroundings.entropy.fill(&mut link);
        let groups: Vec<String> = code.chunks(2).map(hex::encode).collect();
        let code = groups.join("-");
        let Side { device, public_key, told } = side;
        let link = u64::from_le_bytes(link);
        let made = Offer { device, public_key, link, told, taken: None };
        let keep = |rows: &mut Rows<'_>| -> Result<(), Stop> {
            rows.put("", &made);
            rows.later("over", TIME, &Over);
            Ok(())
        };
        self.entities.change(&offer(&code), self.entities.once(), self.deadline(), keep).await?;
        let body = json!({ "success": true, "code": code, "expires_in": TIME.as_secs() });
        Ok(answer_json(StatusCode::OK, &body))
    }

    async fn take_offer(&self, side: Side, code: &str) -> Result<Answer, Problem> {
        let Side { device, public_key, told } = side;
        let deadline = self.deadline();
        let taken = |rows: &mut Rows<'_>| take(rows, &device);
        let other =
            self.entities.change(&offer(code), self.entities.once(), deadline, taken).await?;
        let id = other.link;
        let side = |of: &DeviceId, to: &DeviceId, told: &str| Link {
            id,
            device: to.clone(),
            preface: annex::copy_for(of),
            told: Bytes::copy_from_slice(told.as_bytes()),
        };
        let own = side(&device, &other.device, &other.told);
        match self.relay.link(&device, public_key, own, deadline).await {
            // Signed by another key than the device's.
            Err(RelayError::DeviceTaken) => return Err(codes::SIGNATURE_INVALID.into()),
            linked => linked?,
        }
        let theirs = side(&other.device, &device, &told);
        if let Err(error) = self.relay.link(&other.device, other.public_key, theirs, deadline).await
        {
            // One side alone has nothing copied; where this fails it stays, and does no harm.
            let _ = self.relay.unlink(&device, id, self.deadline()).await;
            return Err(match error {
                // It is another phone's by now.
                RelayError::DeviceTaken | RelayError::Banned => codes::LINK_INVALID.into(),
                error => error.into(),
            });
        }
        let name = other.device.as_str();
        let body = json!({ "success": true, "device_id": name, "keys": other.told });
        Ok(answer_json(StatusCode::OK, &body))
    }

    /// `GET devices/link`: the devices that are linked with this one.
    pub(crate) async fn links(&self, call: &mut Call) -> Result<Answer, Problem> {
        let device = self.authorize(call).await?.device;
        let links = self.linked(&device).await?;
        let links = links.iter().map(|link| {
            json!({ "device_id": link.device.as_str(), "keys": String::from_utf8_lossy(&link.told) })
        });
        Ok(answer_json(StatusCode::OK, &json!({ "links": links.collect::<Vec<_>>() })))
    }

    /// The links that both sides have.
    pub(crate) async fn linked(&self, device: &DeviceId) -> Result<Vec<Link>, Problem> {
        let mut linked = Vec::new();
        for link in self.relay.links(device, self.deadline()).await? {
            let theirs = self.relay.links(&link.device, self.deadline()).await?;
            if theirs.iter().any(|their| their.id == link.id) {
                linked.push(link);
            }
        }
        Ok(linked)
    }

    /// `DELETE devices/link/{device}`: no copies go between them any more.
    pub(crate) async fn unlink(&self, call: &mut Call) -> Result<Answer, Problem> {
        let device = self.authorize(call).await?.device;
        let other = call.parameter("device").unwrap_or_default();
        let other = fields::device("device_id", other).map_err(|error| vec![error])?;
        let deadline = self.deadline();
        let links = self.relay.links(&device, deadline).await?;
        for link in links.iter().filter(|link| link.device == other) {
            self.relay.unlink(&device, link.id, deadline).await?;
            self.relay.unlink(&other, link.id, deadline).await?;
        }
        let body = json!({ "success": true, "device_id": other.as_str() });
        Ok(answer_json(StatusCode::OK, &body))
    }
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::entities::OnMap;

    use super::*;

    #[test]
    fn a_code_is_for_one_other_device_and_its_time() {
        let device = |name| DeviceId::new(name).unwrap();
        let mut code = OnMap::new(offer("12ab-34cd"));
        assert_eq!(offer(" 12AB 34CD"), offer("12ab-34cd"));
        let made = Offer {
            device: device("phone"),
            public_key: [1; 32],
            link: 2,
            told: String::new(),
            taken: None,
        };
        let keep = |rows: &mut Rows<'_>| -> Result<(), Stop> {
            rows.put("", &made);
            Ok(())
        };
        code.change(keep).unwrap();
        let mut take_as = |name| code.change(|rows| take(rows, &device(name))).is_ok();
        assert!(!take_as("phone"), "nobody is linked with themselves");
        assert!(take_as("tablet") && take_as("tablet") && !take_as("mallory"));
    }
}
