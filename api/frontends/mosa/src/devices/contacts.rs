//! Handlers for `/api/v1/contacts/…`, which control the senders that may message or call a device.

use std::sync::Arc;

use axum::{
    extract::State,
    response::{IntoResponse as _, Response},
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use heliograph_cluster_api::{
    AcceptPolicy, ContactChange, ContactState, Principal, model::DeviceId,
};
use heliograph_mosa_wire::devices::{
    Contact, ContactChanged, DeviceChanged, PolicyChanged, SetContact, SetPolicy,
};
use heliograph_server::{FieldError, Json, Problem};

use crate::{
    codes,
    gateway::Gateway,
    request_checks::{
        Authorized, AuthorizedBody, BodyProblems, HeaderProblems, KeyProblems, LastParam, Timestamp,
    },
    wire::fields::{self, JsonObject, POLICY_PATH_SEGMENT, field_error, validated},
};

/// Maximum number of ids in the `written_to` list. Most users have fewer contacts.
const MAX_WRITTEN_TO: usize = 1_000;
/// Maximum number of contacts that are approved concurrently.
const APPROVAL_CONCURRENCY: usize = 16;

async fn read_contact(
    gateway: &Gateway,
    owner: &Principal,
    device_id: DeviceId,
) -> Result<Contact, Problem> {
    let (accept, state) =
        gateway.relay.contact(&owner.device, &device_id, gateway.deadline()).await?;
    Ok(Contact { device_id, state, accept })
}

async fn set_state(
    gateway: &Gateway,
    owner: &Principal,
    device_id: DeviceId,
    object: &JsonObject<'_>,
) -> Result<ContactChanged, Problem> {
    let SetContact { state } =
        validated!(SetContact { state: object.choice("state", "must be approved or blocked") })?;
    update_contacts(gateway, owner, ContactChange::Set(device_id.clone(), Some(state))).await?;
    Ok(ContactChanged { success: true, device_id, state })
}

/// Applies a contact change unless the caller's API key has been revoked. The key is checked
/// again because a client can hold a request open for a long time.
pub(crate) async fn update_contacts(
    gateway: &Gateway,
    owner: &Principal,
    change: ContactChange,
) -> Result<(), Problem> {
    let Principal { device, key_id, .. } = owner;
    Ok(gateway.relay.update_contacts(device, change, Some(*key_id), gateway.deadline()).await?)
}

/// Approves a contact that is not yet approved or blocked.
async fn approve_contact(
    gateway: &Gateway,
    owner: &Principal,
    contact: DeviceId,
) -> Result<(), Problem> {
    if gateway.relay.contact(&owner.device, &contact, gateway.deadline()).await?.1.is_none() {
        let change = ContactChange::Set(contact, Some(ContactState::Approved));
        update_contacts(gateway, owner, change).await?;
    }
    Ok(())
}

/// Adds a file's recipient to the sender's approved contacts, if the sender has automatic
/// approval enabled. Only file uploads need this call. For ordinary messages, the cluster
/// approves the recipient itself.
pub(crate) async fn auto_approve_recipient(
    gateway: &Gateway,
    sender: &Principal,
    recipient: Option<&DeviceId>,
) -> Result<(), Problem> {
    if let Some(recipient) = recipient.filter(|_| sender.auto_approves_contacts) {
        let change = ContactChange::AutoApprove(recipient.clone());
        update_contacts(gateway, sender, change).await?;
    }
    Ok(())
}

/// Get the policy that decides which senders are accepted.
#[utoipa::path(
    get, path = "/api/v1/contacts/policy", tag = "MOSA", security(("key" = [])),
    params(Timestamp),
    responses(
        (status = 200, body = Contact, description = "The policy, in `accept`"),
        HeaderProblems, KeyProblems,
    ),
)]
pub(crate) async fn get_policy(
    State(gateway): State<Arc<Gateway>>,
    Authorized(caller): Authorized,
) -> Result<Json<Contact>, Problem> {
    read_contact(&gateway, &caller, device_named_policy()).await.map(Json)
}

/// Set the default policy for senders that have no contact entry.
#[utoipa::path(
    put, path = "/api/v1/contacts/policy", tag = "MOSA", security(("key" = [])),
    params(Timestamp),
    request_body = SetPolicy,
    responses(
        (status = 200, body = PolicyChanged, description = "The change is in effect on every node"),
        HeaderProblems, KeyProblems, BodyProblems, codes::CONTACTS_FULL,
    ),
)]
pub(crate) async fn set_policy(
    State(gateway): State<Arc<Gateway>>,
    AuthorizedBody(caller, body): AuthorizedBody,
) -> Result<Response, Problem> {
    let object = JsonObject::parse(&body)?;
    if object.has("state") {
        let changed = set_state(&gateway, &caller, device_named_policy(), &object).await?;
        return Ok(Json(changed).into_response());
    }
    let SetPolicy { accept, written_to } = validated!(SetPolicy {
        accept: object.choice("accept", "must be everybody, known or listed"),
        written_to: parse_written_to(&object),
    })?;
    // First approve the caller's existing contacts, then change which senders the caller accepts.
    // In the opposite order, messages from those contacts could be rejected between the two steps.
    let approvals = written_to.into_iter().map(|id| approve_contact(&gateway, &caller, id));
    let approvals: Vec<_> = approvals.collect();
    stream::iter(approvals).buffer_unordered(APPROVAL_CONCURRENCY).try_collect::<()>().await?;
    update_contacts(&gateway, &caller, ContactChange::SetPolicy(accept)).await?;
    Ok(Json(PolicyChanged { success: true, accept }).into_response())
}

/// Reset the policy so that all senders are accepted.
#[utoipa::path(
    delete, path = "/api/v1/contacts/policy", tag = "MOSA", security(("key" = [])),
    params(Timestamp),
    responses(
        (status = 200, body = PolicyChanged, description = "The change is in effect"),
        HeaderProblems, KeyProblems,
    ),
)]
pub(crate) async fn forget_policy(
    State(gateway): State<Arc<Gateway>>,
    Authorized(caller): Authorized,
) -> Result<Json<PolicyChanged>, Problem> {
    let accept = AcceptPolicy::default();
    update_contacts(&gateway, &caller, ContactChange::SetPolicy(accept)).await?;
    update_contacts(&gateway, &caller, ContactChange::Set(device_named_policy(), None)).await?;
    Ok(Json(PolicyChanged { success: true, accept }))
}

/// Get the contact entry for another device.
#[utoipa::path(
    get, path = "/api/v1/contacts/{device_id}", tag = "MOSA", security(("key" = [])),
    params(Timestamp, ("device_id" = DeviceId, Path, description = "The id of the other device")),
    responses(
        (status = 200, body = Contact, description = "The current state"),
        HeaderProblems, KeyProblems, codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn get_contact(
    State(gateway): State<Arc<Gateway>>,
    Authorized(caller): Authorized,
    contact: LastParam,
) -> Result<Json<Contact>, Problem> {
    read_contact(&gateway, &caller, contact.device_id("device_id")?).await.map(Json)
}

/// Approve or block another device as a sender.
#[utoipa::path(
    put, path = "/api/v1/contacts/{device_id}", tag = "MOSA", security(("key" = [])),
    params(Timestamp, ("device_id" = DeviceId, Path, description = "The id of the other device")),
    request_body = SetContact,
    responses(
        (status = 200, body = ContactChanged, description = "The change is in effect on every node"),
        HeaderProblems, KeyProblems, BodyProblems, codes::CONTACTS_FULL,
    ),
)]
pub(crate) async fn set_contact(
    State(gateway): State<Arc<Gateway>>,
    contact: LastParam,
    AuthorizedBody(caller, body): AuthorizedBody,
) -> Result<Json<ContactChanged>, Problem> {
    let contact = contact.device_id("device_id")?;
    set_state(&gateway, &caller, contact, &JsonObject::parse(&body)?).await.map(Json)
}

/// Delete the contact entry for another device.
#[utoipa::path(
    delete, path = "/api/v1/contacts/{device_id}", tag = "MOSA", security(("key" = [])),
    params(Timestamp, ("device_id" = DeviceId, Path, description = "The id of the other device")),
    responses(
        (status = 200, body = DeviceChanged, description = "The change is in effect"),
        HeaderProblems, KeyProblems, codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn forget_contact(
    State(gateway): State<Arc<Gateway>>,
    Authorized(caller): Authorized,
    contact: LastParam,
) -> Result<Json<DeviceChanged>, Problem> {
    let device_id = contact.device_id("device_id")?;
    update_contacts(&gateway, &caller, ContactChange::Set(device_id.clone(), None)).await?;
    Ok(Json(DeviceChanged { success: true, device_id }))
}

/// Returns the device id `policy`, which cannot be registered but may have been imported.
/// The policy routes also apply to this device, because they have the same path.
fn device_named_policy() -> DeviceId {
    DeviceId::new(POLICY_PATH_SEGMENT).expect("the constant is a valid device id")
}

/// Parses the `written_to` field, which lists the devices that the caller has sent messages to.
///
/// The client must supply this list. While a device accepts messages from all senders, the gateway
/// does not record whom that device sends messages to.
fn parse_written_to(object: &JsonObject<'_>) -> Result<Vec<DeviceId>, FieldError> {
    let (name, expected) = ("written_to", "must be a list of device ids");
    let ids = object.strings(name, expected)?;
    if ids.len() > MAX_WRITTEN_TO {
        let detail = format!(
            "must contain at most {MAX_WRITTEN_TO} ids: approve the others individually with \
             `state`"
        );
        return Err(field_error(name, "too_many", detail));
    }
    ids.iter().map(|id| fields::parse_device_id(name, id)).collect()
}
