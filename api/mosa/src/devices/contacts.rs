//! `/api/v1/contacts/…`: from whom a device takes messages and calls.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use heliograph_cluster_api::{
    AcceptPolicy, ContactChange, ContactState, Principal, model::DeviceId,
};
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde_json::json;

use crate::{
    gateway::Gateway,
    wire::fields::{self, JsonObject, field_error},
};

/// Stands for all of whom nothing is said.
pub(crate) const POLICY_PATH_SEGMENT: &str = "policy";
/// Those whom a device names together with its policy: more than most people write to.
const MAX_WRITTEN_TO: usize = 1_000;
/// Of them are under way at a time.
const APPROVAL_CONCURRENCY: usize = 16;

impl Gateway {
    /// `PUT contacts/policy` with `accept`, or `PUT contacts/{device}` with `state`: also of a device called `policy`.
    pub(crate) async fn set_contact(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let (owner, body) = self.authorize_body(ctx).await?;
        let contact = parse_contact_param(ctx)?;
        let object = JsonObject::parse(&body)?;
        let (change, response) = if contact.as_str() == POLICY_PATH_SEGMENT && !object.has("state")
        {
            let accept_policy = parse_accept_policy(&object)?;
            // Before it counts: nobody is refused meanwhile.
            self.approve_contacts(&owner, parse_written_to(&object)?).await?;
            (
                ContactChange::SetPolicy(accept_policy),
                json!({ "success": true, "accept": accept_policy }),
            )
        } else {
            let state = parse_contact_state(&object)?;
            let response =
                json!({ "success": true, "device_id": contact.as_str(), "state": state });
            (ContactChange::Set(contact, Some(state)), response)
        };
        self.update_contacts(&owner, change).await?;
        Ok(json_response(StatusCode::OK, &response))
    }

    /// `GET contacts/{device}`: what is said of it, and from whom the device takes messages in general.
    pub(crate) async fn get_contact(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let device = self.authorize(ctx).await?.device;
        let contact = parse_contact_param(ctx)?;
        let (accept_policy, state) = self.relay.contact(&device, &contact, self.deadline()).await?;
        let response =
            json!({ "device_id": contact.as_str(), "state": state, "accept": accept_policy });
        Ok(json_response(StatusCode::OK, &response))
    }

    /// `DELETE contacts/{device}`: nothing is said of it any more, of `policy` neither for all nor for a device.
    pub(crate) async fn delete_contact(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let owner = self.authorize(ctx).await?;
        let contact = parse_contact_param(ctx)?;
        let response = if contact.as_str() == POLICY_PATH_SEGMENT {
            let accept_policy = AcceptPolicy::default();
            let change = ContactChange::SetPolicy(accept_policy);
            self.update_contacts(&owner, change).await?;
            json!({ "success": true, "accept": accept_policy })
        } else {
            json!({ "success": true, "device_id": contact.as_str() })
        };
        let change = ContactChange::Set(contact, None);
        self.update_contacts(&owner, change).await?;
        Ok(json_response(StatusCode::OK, &response))
    }

    /// Has it done unless the API key has ended since it was shown: a request can be held open for long.
    pub(crate) async fn update_contacts(
        &self,
        owner: &Principal,
        change: ContactChange,
    ) -> Result<(), Problem> {
        let Principal { device, key_id, .. } = owner;
        Ok(self.relay.update_contacts(device, change, Some(*key_id), self.deadline()).await?)
    }

    /// Approves those of whom a device says nothing yet.
    async fn approve_contacts(
        &self,
        owner: &Principal,
        contacts: Vec<DeviceId>,
    ) -> Result<(), Problem> {
        let approvals = contacts.into_iter().map(|contact| self.approve_contact(owner, contact));
        let approvals: Vec<_> = approvals.collect();
        stream::iter(approvals).buffer_unordered(APPROVAL_CONCURRENCY).try_collect().await
    }

    async fn approve_contact(&self, owner: &Principal, contact: DeviceId) -> Result<(), Problem> {
        if self.relay.contact(&owner.device, &contact, self.deadline()).await?.1.is_none() {
            let change = ContactChange::Set(contact, Some(ContactState::Approved));
            self.update_contacts(owner, change).await?;
        }
        Ok(())
    }

    /// Notes whom a device sends a file to, if it wants that noted. Of messages the cluster does that.
    pub(crate) async fn auto_approve_recipient(
        &self,
        sender: &Principal,
        recipient: Option<&DeviceId>,
    ) -> Result<(), Problem> {
        if let Some(recipient) = recipient.filter(|_| sender.auto_approves_contacts) {
            let change = ContactChange::AutoApprove(recipient.clone());
            self.update_contacts(sender, change).await?;
        }
        Ok(())
    }
}

fn parse_contact_param(ctx: &RequestContext) -> Result<DeviceId, Problem> {
    let invalid = || field_error("device_id", "invalid", "must be percent-encoded UTF-8");
    let text = ctx.path_param("device").ok_or_else(|| vec![invalid()])?;
    Ok(fields::parse_device_id("device_id", text).map_err(|error| vec![error])?)
}

fn parse_accept_policy(object: &JsonObject<'_>) -> Result<AcceptPolicy, Problem> {
    let choices = [
        ("everybody", AcceptPolicy::Everyone),
        ("known", AcceptPolicy::Contacted),
        ("listed", AcceptPolicy::Listed),
    ];
    parse_choice(object, "accept", choices, "must be everybody, known or listed")
}

/// Whom the device wrote to before: the gateway keeps no list of that for a device that takes messages from everybody.
fn parse_written_to(object: &JsonObject<'_>) -> Result<Vec<DeviceId>, Problem> {
    let (name, expected) = ("written_to", "must be a list of device ids");
    let ids = object.optional::<Vec<String>>(name, expected).map_err(|error| vec![error])?;
    let ids = ids.unwrap_or_default();
    if ids.len() > MAX_WRITTEN_TO {
        let detail = format!("must name at most {MAX_WRITTEN_TO}: send the others with `state`");
        return Err(vec![field_error(name, "too_many", detail)].into());
    }
    let devices = ids.iter().map(|id| fields::parse_device_id(name, id));
    Ok(devices.collect::<Result<_, _>>().map_err(|error| vec![error])?)
}

fn parse_contact_state(object: &JsonObject<'_>) -> Result<ContactState, Problem> {
    let choices = [("approved", ContactState::Approved), ("blocked", ContactState::Blocked)];
    parse_choice(object, "state", choices, "must be approved or blocked")
}

/// A field that is one of these words.
fn parse_choice<T, const N: usize>(
    object: &JsonObject<'_>,
    name: &'static str,
    choices: [(&str, T); N],
    expected: &'static str,
) -> Result<T, Problem> {
    let text = object.required_string(name).map_err(|error| vec![error])?;
    let found = choices.into_iter().find(|(choice, _)| *choice == text).map(|(_, value)| value);
    found.ok_or_else(|| vec![field_error(name, "unknown_value", expected)].into())
}
