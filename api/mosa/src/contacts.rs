//! `/api/v1/contacts/…`: from whom a device takes messages and calls.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use heliograph_contracts::{Accepts, ContactChange, ContactState, Principal, model::DeviceId};
use heliograph_server::{Answer, Call, Problem, answer_json};
use http::StatusCode;
use serde_json::json;

use crate::{
    fields::{self, Object, field},
    gateway::Gateway,
};

/// Stands for all of whom nothing is said.
pub(crate) const POLICY: &str = "policy";
/// Those whom a device names together with its policy: more than most people write to.
const WRITTEN_TO_MAX: usize = 1_000;
/// Of them are under way at a time.
const AT_ONCE: usize = 16;

impl Gateway {
    /// `PUT contacts/policy` with `accept`, or `PUT contacts/{device}` with `state`: also of a device called `policy`.
    pub(crate) async fn set_contact(&self, call: &mut Call) -> Result<Answer, Problem> {
        let (owner, body) = self.authorize_body(call).await?;
        let contact = contact(call)?;
        let object = Object::parse(&body)?;
        let (change, answer) = if contact.as_str() == POLICY && !object.has("state") {
            let accepts = accepts(&object)?;
            // Before it counts: nobody is refused meanwhile.
            self.approve_all(&owner, written_to(&object)?).await?;
            (ContactChange::Accept(accepts), json!({ "success": true, "accept": accepts }))
        } else {
            let state = state(&object)?;
            let answer = json!({ "success": true, "device_id": contact.as_str(), "state": state });
            (ContactChange::Set(contact, Some(state)), answer)
        };
        self.change_contacts(&owner, change).await?;
        Ok(answer_json(StatusCode::OK, &answer))
    }

    /// `GET contacts/{device}`: what is said of it, and from whom the device takes messages in general.
    pub(crate) async fn contact(&self, call: &mut Call) -> Result<Answer, Problem> {
        let device = self.authorize(call).await?.device;
        let contact = contact(call)?;
        let (accepts, state) = self.relay.contact(&device, &contact, self.deadline()).await?;
        let answer = json!({ "device_id": contact.as_str(), "state": state, "accept": accepts });
        Ok(answer_json(StatusCode::OK, &answer))
    }

    /// `DELETE contacts/{device}`: nothing is said of it any more, of `policy` neither for all nor for a device.
    pub(crate) async fn forget_contact(&self, call: &mut Call) -> Result<Answer, Problem> {
        let owner = self.authorize(call).await?;
        let contact = contact(call)?;
        let answer = if contact.as_str() == POLICY {
            let accepts = Accepts::default();
            let change = ContactChange::Accept(accepts);
            self.change_contacts(&owner, change).await?;
            json!({ "success": true, "accept": accepts })
        } else {
            json!({ "success": true, "device_id": contact.as_str() })
        };
        let change = ContactChange::Set(contact, None);
        self.change_contacts(&owner, change).await?;
        Ok(answer_json(StatusCode::OK, &answer))
    }

    /// Has it done unless the API key has ended since it was shown: a request can be held open for long.
    pub(crate) async fn change_contacts(
        &self,
        owner: &Principal,
        change: ContactChange,
    ) -> Result<(), Problem> {
        let Principal { device, key_id, .. } = owner;
        Ok(self.relay.change_contacts(device, change, Some(*key_id), self.deadline()).await?)
    }

    /// Approves those of whom a device says nothing yet.
    async fn approve_all(&self, owner: &Principal, contacts: Vec<DeviceId>) -> Result<(), Problem> {
        let approvals = contacts.into_iter().map(|contact| self.approve(owner, contact));
        let approvals: Vec<_> = approvals.collect();
        stream::iter(approvals).buffer_unordered(AT_ONCE).try_collect().await
    }

    async fn approve(&self, owner: &Principal, contact: DeviceId) -> Result<(), Problem> {
        if self.relay.contact(&owner.device, &contact, self.deadline()).await?.1.is_none() {
            let change = ContactChange::Set(contact, Some(ContactState::Approved));
            self.change_contacts(owner, change).await?;
        }
        Ok(())
    }

    /// Notes whom a device sends a file to, if it wants that noted. Of messages the cluster does that.
    pub(crate) async fn note_recipient(
        &self,
        sender: &Principal,
        recipient: Option<&DeviceId>,
    ) -> Result<(), Problem> {
        if let Some(recipient) = recipient.filter(|_| sender.notes_contacts) {
            let change = ContactChange::Note(recipient.clone());
            self.change_contacts(sender, change).await?;
        }
        Ok(())
    }
}

fn contact(call: &Call) -> Result<DeviceId, Problem> {
    let wrong = || field("device_id", "invalid", "must be percent-encoded UTF-8");
    let text = call.parameter("device").ok_or_else(|| vec![wrong()])?;
    Ok(fields::device("device_id", text).map_err(|error| vec![error])?)
}

fn accepts(object: &Object<'_>) -> Result<Accepts, Problem> {
    let all =
        [("everybody", Accepts::Everybody), ("known", Accepts::Known), ("listed", Accepts::Listed)];
    word(object, "accept", all, "must be everybody, known or listed")
}

/// Whom the device wrote to before: the gateway keeps no list of that for a device that takes messages from everybody.
fn written_to(object: &Object<'_>) -> Result<Vec<DeviceId>, Problem> {
    let (name, expected) = ("written_to", "must be a list of device ids");
    let ids = object.optional::<Vec<String>>(name, expected).map_err(|error| vec![error])?;
    let ids = ids.unwrap_or_default();
    if ids.len() > WRITTEN_TO_MAX {
        let detail = format!("must name at most {WRITTEN_TO_MAX}: send the others with `state`");
        return Err(vec![field(name, "too_many", detail)].into());
    }
    let devices = ids.iter().map(|id| fields::device(name, id));
    Ok(devices.collect::<Result<_, _>>().map_err(|error| vec![error])?)
}

fn state(object: &Object<'_>) -> Result<ContactState, Problem> {
    let all = [("approved", ContactState::Approved), ("blocked", ContactState::Blocked)];
    word(object, "state", all, "must be approved or blocked")
}

/// A field that is one of these words.
fn word<T, const N: usize>(
    object: &Object<'_>,
    name: &'static str,
    all: [(&str, T); N],
    expected: &'static str,
) -> Result<T, Problem> {
    let text = object.required_text(name).map_err(|error| vec![error])?;
    let found = all.into_iter().find(|(word, _)| *word == text).map(|(_, value)| value);
    found.ok_or_else(|| vec![field(name, "unknown_value", expected)].into())
}
