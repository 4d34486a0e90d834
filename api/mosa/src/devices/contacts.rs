//! Handlers for `/api/v1/contacts/…`, which control the senders that may message or call a device.

use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use heliograph_cluster_api::{
    AcceptPolicy, Cluster, ContactChange, ContactState, Contacts, Principal, model::DeviceId,
};
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde_json::json;

use crate::{
    config::MosaConfig,
    request_checks::Authorizer,
    timeout::RequestTimeout,
    wire::fields::{self, JsonObject, POLICY_PATH_SEGMENT, field_error},
};

/// Maximum number of ids in the `written_to` list. Most users have fewer contacts.
const MAX_WRITTEN_TO: usize = 1_000;
/// Maximum number of contacts that are approved concurrently.
const APPROVAL_CONCURRENCY: usize = 16;

/// Reads and changes a device's contacts and accept policy.
pub(crate) struct ContactService {
    relay: Arc<dyn Contacts>,
    timeout: RequestTimeout,
    authorizer: Arc<Authorizer>,
}

impl ContactService {
    pub(crate) fn new(
        cluster: &Cluster,
        config: &MosaConfig,
        authorizer: &Arc<Authorizer>,
    ) -> Self {
        Self {
            relay: cluster.relay.clone(),
            timeout: RequestTimeout(config.request_timeout),
            authorizer: Arc::clone(authorizer),
        }
    }

    /// Handles two routes:
    ///
    /// - `PUT contacts/policy` with an `accept` field sets which senders the caller accepts.
    /// - `PUT contacts/{device}` with a `state` field approves or blocks one contact.
    ///
    /// If the body has a `state` field, the last path segment is always a device id, even if it is
    /// `policy`.
    pub(crate) async fn set_contact(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let (owner, body) = self.authorizer.authorize_body(ctx).await?;
        let contact = parse_contact_param(ctx)?;
        let object = JsonObject::parse(&body)?;
        let (change, response) = if contact.as_str() == POLICY_PATH_SEGMENT && !object.has("state")
        {
            let accept_policy = parse_accept_policy(&object)?;
            // First approve the caller's existing contacts, then change which senders the caller
            // accepts. In the opposite order, messages from those contacts could be rejected
            // between the two steps.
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

    /// Handles `GET contacts/{device}`: returns the contact's state and the caller's accept policy.
    pub(crate) async fn get_contact(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let device = self.authorizer.authorize(ctx).await?.device;
        let contact = parse_contact_param(ctx)?;
        let (accept_policy, state) =
            self.relay.contact(&device, &contact, self.timeout.deadline()).await?;
        let response =
            json!({ "device_id": contact.as_str(), "state": state, "accept": accept_policy });
        Ok(json_response(StatusCode::OK, &response))
    }

    /// Handles `DELETE contacts/{device}`: clears the contact's state. For `policy`, it resets the
    /// accept policy and also clears any contact with that name.
    pub(crate) async fn delete_contact(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let owner = self.authorizer.authorize(ctx).await?;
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

    /// Applies a contact change unless the caller's API key has been revoked. The key is checked
    /// again because a client can hold a request open for a long time.
    pub(crate) async fn update_contacts(
        &self,
        owner: &Principal,
        change: ContactChange,
    ) -> Result<(), Problem> {
        let Principal { device, key_id, .. } = owner;
        Ok(self
            .relay
            .update_contacts(device, change, Some(*key_id), self.timeout.deadline())
            .await?)
    }

    /// Approves each of the given contacts that is not yet approved or blocked.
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
        if self.relay.contact(&owner.device, &contact, self.timeout.deadline()).await?.1.is_none() {
            let change = ContactChange::Set(contact, Some(ContactState::Approved));
            self.update_contacts(owner, change).await?;
        }
        Ok(())
    }

    /// Adds a file's recipient to the sender's approved contacts, if the sender has automatic
    /// approval enabled. Only file uploads need this call. For ordinary messages, the cluster
    /// approves the recipient itself.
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

/// Parses the `written_to` field, which lists the devices that the caller has sent messages to.
///
/// The client must supply this list. While a device accepts messages from all senders, the gateway
/// does not record whom that device sends messages to.
fn parse_written_to(object: &JsonObject<'_>) -> Result<Vec<DeviceId>, Problem> {
    let (name, expected) = ("written_to", "must be a list of device ids");
    let ids = object.optional::<Vec<String>>(name, expected).map_err(|error| vec![error])?;
    let ids = ids.unwrap_or_default();
    if ids.len() > MAX_WRITTEN_TO {
        let detail = format!(
            "must contain at most {MAX_WRITTEN_TO} ids: approve the others individually with \
             `state`"
        );
        return Err(vec![field_error(name, "too_many", detail)].into());
    }
    let devices = ids.iter().map(|id| fields::parse_device_id(name, id));
    Ok(devices.collect::<Result<_, _>>().map_err(|error| vec![error])?)
}

fn parse_contact_state(object: &JsonObject<'_>) -> Result<ContactState, Problem> {
    let choices = [("approved", ContactState::Approved), ("blocked", ContactState::Blocked)];
    parse_choice(object, "state", choices, "must be approved or blocked")
}

/// Parses a required string field that must match one of `choices`.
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
