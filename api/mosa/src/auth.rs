//! `POST /api/v1/auth/register`, `/rotate` and `/revoke`.

use std::borrow::Cow;

use heliograph_contracts::{
    Admission, ApiKey, DeviceFacts, Proof, Registration, RelayError, RevokeScope,
    entities::{EntityId, Rows},
    model::DeviceId,
};
use heliograph_server::{Answer, Call, FieldError, Problem, answer_json};
use http::StatusCode;
use serde_json::json;
use tokio::time::Instant;
use unicode_normalization::is_nfc;
use unicode_security::{GeneralSecurityProfile as _, general_security_profile::IdentifierType};

use crate::{
    codes, contacts,
    fields::{Gather, Object, field, missing},
    gateway::Gateway,
    invitations::{give_back, redeem, token_of},
    key::{self, PublicKey},
    looks::{self, Newcomer},
    recovery,
};

/// Bytes of a registration: strangers send them. An id, a key and a signature take 500, and an id of
/// 10 kB still gets its own answer.
const REGISTRATION_BYTES_MAX: usize = 16 * 1024;
/// For how long an id whose API keys nobody used is surely not anybody's: the week of `Relay::register`, less an hour
/// by which clocks may differ.
const UNUSED_BOUND_MS: u64 = (7 * 24 - 1) * 60 * 60 * 1000;

impl Gateway {
    pub(crate) async fn register(&self, call: &mut Call) -> Result<Answer, Problem> {
        let timestamp = self.check_headers(call, REGISTRATION_BYTES_MAX)?.to_owned();
        let terms = self.relay.terms();
        self.take_registration(call)?;
        let body = call.body(REGISTRATION_BYTES_MAX).await?;
        let object = Object::parse(&body)?;
        let request = parse(&object)?;
        let code = recovery::code(&object, "recovery_code").map_err(|error| vec![error])?;
        let deadline = self.deadline();
        // Whoever has a recovery code was let in before.
        if terms.registration == Admission::Closed && code.is_none() {
            let known = self.relay.device(&request.device, deadline).await?;
            if !known.is_some_and(|known| is_bound(&known, self.now_ms())) {
                return Err(codes::REGISTRATION_CLOSED.into());
            }
        }
        let proof = self.proof(call, &request, &timestamp, deadline).await?;
        if proof == Proof::None && terms.registration == Admission::Signed {
            return Err(match request.signature {
                Some(_) => codes::SIGNATURE_INVALID.into(),
                None => vec![missing("signature")].into(),
            });
        }
        let newcomer = match &code {
            None => self.check_look(&request.device, deadline).await?,
            Some(_) => None,
        };
        let (device, public_key) = (request.device, request.public_key.id());
        let registration = Registration { device: device.clone(), public_key, proof };
        let key = match (&code, terms.registration) {
            (Some(code), _) => self.recover(call, code, registration, deadline).await?,
            (None, Admission::Invite) => {
                let invitation = token_of(call, &object).ok_or(codes::INVITATION_INVALID)?;
                self.register_invited(call, &invitation, registration, newcomer, deadline).await?
            }
            _ => {
                self.arrive(call, &device, &terms, deadline).await?;
                self.register_device(call, registration, newcomer, deadline).await?
            }
        };
        let body = json!({
            "success": true,
            "device_id": device.as_str(),
            "api_key": key.expose(),
        });
        Ok(answer_json(StatusCode::OK, &body))
    }

    /// What shows that the device itself asks: a signature over what we asked to be signed, or an API key that it has.
    async fn proof(
        &self,
        call: &Call,
        request: &Request,
        timestamp: &str,
        deadline: Instant,
    ) -> Result<Proof, Problem> {
        // First: where this fails no challenge is used up.
        let has_key = self.has_key(call, &request.device, deadline).await?;
        Ok(match (self.has_signed(request, timestamp).await?, has_key) {
            (true, true) => Proof::Both,
            (true, false) => Proof::Signature,
            (false, true) => Proof::ApiKey,
            (false, false) => Proof::None,
        })
    }

    async fn has_key(
        &self,
        call: &Call,
        device: &DeviceId,
        deadline: Instant,
    ) -> Result<bool, Problem> {
        let Ok(key) = call.bearer() else { return Ok(false) };
        match self.relay.authenticate(&key, deadline).await {
            Ok(principal) => Ok(principal.device == *device),
            Err(RelayError::Unauthenticated) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// The public key by which a device has answered a challenge.
    pub(crate) async fn proven_key(
        &self,
        device: &DeviceId,
        object: &Object<'_>,
    ) -> Result<[u8; 32], Problem> {
        let request = parse_for(Ok(device.clone()), object)?;
        let has = [
            ("signature", request.signature.is_some()),
            ("challenge", request.challenge.is_some()),
        ];
        let missing: Vec<_> =
            has.into_iter().filter(|(_, has)| !has).map(|(name, _)| missing(name)).collect();
        if request.opened.is_none() && !missing.is_empty() {
            return Err(missing.into());
        }
        match self.has_signed(&request, "").await? {
            true => Ok(request.public_key.id()),
            false => Err(codes::SIGNATURE_INVALID.into()),
        }
    }

    async fn has_signed(&self, request: &Request, timestamp: &str) -> Result<bool, Problem> {
        let Request { device, public_key, public_key_text, signature, challenge, opened } = request;
        if let (Some(opened), PublicKey::Raw(key)) = (opened, public_key) {
            self.take_opened(device, key, opened).await?;
            return Ok(true);
        }
        let Some(signature) = signature else { return Ok(false) };
        if let Some(challenge) = challenge {
            // Whoever asked for one knows what to sign.
            let text = self.challenged(device, challenge)?.ok_or(codes::SIGNATURE_INVALID)?;
            if !public_key.has_signed(&text, signature) {
                return Err(codes::SIGNATURE_INVALID.into());
            }
            self.take_challenge(challenge).await?;
            return Ok(true);
        }
        // Some clients sign a text that is not published: where the operator does not know it either it counts as
        // none.
        Ok(self.config.signature_texts.iter().any(|text| {
            let text = text
                .replace("{device_id}", device.as_str())
                .replace("{public_key}", public_key_text)
                .replace("{timestamp}", timestamp);
            public_key.has_signed(&text, signature)
        }))
    }

    async fn register_device(
        &self,
        call: &Call,
        registration: Registration,
        newcomer: Option<Newcomer>,
        deadline: Instant,
    ) -> Result<ApiKey, Problem> {
        if let Some(newcomer) = newcomer
            && !self.keep_looks(&registration.device, newcomer, deadline).await?
        {
            return Err(looks::taken());
        }
        let asked = registration.clone();
        match self.relay.register(registration, deadline).await {
            Err(RelayError::DeviceTaken) => Err(self.refuse_taken(call, &asked, deadline).await),
            registered => Ok(registered?),
        }
    }

    async fn register_invited(
        &self,
        call: &Call,
        invitation: &EntityId,
        registration: Registration,
        newcomer: Option<Newcomer>,
        deadline: Instant,
    ) -> Result<ApiKey, Problem> {
        let (device, key) = (registration.device.clone(), registration.public_key);
        let code = |rows: &mut Rows<'_>| redeem(rows, &device, &key);
        self.entities.change(invitation, self.entities.once(), deadline, code).await?;
        let registered = self.register_device(call, registration, newcomer, deadline).await;
        let taken = [codes::DEVICE_TAKEN, looks::taken().code()];
        if registered.as_ref().is_err_and(|problem| taken.contains(&problem.code())) {
            let code = |rows: &mut Rows<'_>| give_back(rows, &device, &key);
            let (once, deadline) = (self.entities.once(), self.deadline());
            // Where that fails the place stays taken; what the device has to know is the same.
            let _ = self.entities.change(invitation, once, deadline, code).await;
        }
        registered
    }

    pub(crate) async fn rotate(&self, call: &mut Call) -> Result<Answer, Problem> {
        let principal = self.authorize(call).await?;
        let key = self.relay.rotate(&principal, self.deadline()).await?;
        let device = principal.device.as_str();
        let body = json!({ "success": true, "device_id": device, "api_key": key.expose() });
        Ok(answer_json(StatusCode::OK, &body))
    }

    pub(crate) async fn revoke(&self, call: &mut Call) -> Result<Answer, Problem> {
        let (principal, scope) = if call.has_body() {
            let (principal, body) = self.authorize_body(call).await?;
            (principal, parse_scope(&Object::parse(&body)?)?)
        } else {
            (self.authorize(call).await?, RevokeScope::EveryKey)
        };
        self.relay.revoke(&principal, scope, self.deadline()).await?;
        if scope == RevokeScope::EveryKey {
            // Whoever had one of them may have left an address of their own. The keys have ended whether this works or not.
            let _ = self.let_sleep(&principal.device).await;
        }
        let revoked = match scope {
            RevokeScope::ThisKey => "key",
            RevokeScope::EveryKey => "all",
        };
        Ok(answer_json(StatusCode::OK, &json!({ "success": true, "revoked": revoked })))
    }
}

struct Request {
    device: DeviceId,
    public_key: PublicKey,
    /// As it was sent.
    public_key_text: String,
    signature: Option<Vec<u8>>,
    /// What the signature answers, if the client asked for something.
    challenge: Option<String>,
    /// What it opened of a sealed challenge, if its key signs nothing.
    opened: Option<String>,
}

/// Whether the cluster gives an id to its own key alone. One that was imported or released has no API key yet, and
/// does not lapse.
fn is_bound(known: &DeviceFacts, now_ms: u64) -> bool {
    let may_lapse = known.is_unused && known.api_keys > 0;
    !may_lapse || now_ms.saturating_sub(known.registered_ms) < UNUSED_BOUND_MS
}

/// Refuses an id that shows as another one, or as nothing, and what clients take for a step in a path.
fn distinct(device: DeviceId) -> Result<DeviceId, FieldError> {
    let id = device.as_str();
    let is_unseen = |character: char| {
        let kind = character.identifier_type();
        matches!(character, '\u{2800}' | '\u{2028}'..='\u{202e}')
            || !character.is_ascii()
                && matches!(
                    kind,
                    Some(IdentifierType::Default_Ignorable | IdentifierType::Deprecated)
                )
    };
    if id == contacts::POLICY {
        return Err(field(
            "device_id",
            "invalid",
            "stands for all devices here: choose another one",
        ));
    }
    if matches!(id, "." | "..") || id.trim() != id || id.chars().any(is_unseen) || !is_nfc(id) {
        let detail = "must show what it is: no characters that nobody sees, no blanks at its ends, \
                      and accents as one character with their letters (NFC)";
        return Err(field("device_id", "invalid", detail));
    }
    Ok(device)
}

fn parse(object: &Object<'_>) -> Result<Request, Problem> {
    parse_for(object.device("device_id").and_then(distinct), object)
}

fn parse_for(
    device: Result<DeviceId, FieldError>,
    object: &Object<'_>,
) -> Result<Request, Problem> {
    let mut errors = Gather::default();
    let device = errors.take(device);
    let public_key = errors.take(public_key(object));
    let signature = errors.take(signature(object));
    let challenge = errors.take(object.text("challenge"));
    let opened = errors.take(object.text("opened"));
    errors.finish()?;
    let (Some(device), Some((public_key, public_key_text)), Some(signature)) =
        (device, public_key, signature)
    else {
        unreachable!("a missing value has noted an error")
    };
    let text = |text: Option<Option<Cow<'_, str>>>| text.flatten().map(Into::into);
    let (challenge, opened) = (text(challenge), text(opened));
    Ok(Request { device, public_key, public_key_text, signature, challenge, opened })
}

/// Judges a registration and a revocation.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(object: &Object<'_>) {
    let _ = parse(object);
    let _ = parse_scope(object);
}

fn public_key(object: &Object<'_>) -> Result<(PublicKey, String), FieldError> {
    let name = "public_key";
    let text = object.required_text(name)?;
    let key = PublicKey::parse(&text).ok_or_else(|| field(name, "invalid", key::WRONG))?;
    Ok((key, text.into()))
}

fn signature(object: &Object<'_>) -> Result<Option<Vec<u8>>, FieldError> {
    let name = "signature";
    let Some(text) = object.text(name)? else { return Ok(None) };
    let wrong = || field(name, "invalid", "must be a signature in Base64 or hex");
    key::decode(&text).map(Some).ok_or_else(wrong)
}

fn parse_scope(object: &Object<'_>) -> Result<RevokeScope, Problem> {
    let scope = object.text("scope").map_err(|error| vec![error])?;
    match scope.as_deref() {
        None | Some("all") => Ok(RevokeScope::EveryKey),
        Some("key") => Ok(RevokeScope::ThisKey),
        Some(_) => Err(vec![field("scope", "unknown_value", "must be key or all")].into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_that_lapsed_opens_no_closed_gateway() {
        const WEEK_MS: u64 = 7 * 24 * 60 * 60 * 1000;
        let known = |is_unused, api_keys| DeviceFacts {
            device: DeviceId::new("alice").unwrap(),
            pseudonym: String::new(),
            registered_ms: 0,
            api_keys,
            is_unused,
            is_banned: false,
            is_connected: false,
            is_woken: false,
            messages: 0,
            bytes: 0,
        };
        assert!(!is_bound(&known(true, 1), WEEK_MS));
        assert!(is_bound(&known(true, 1), WEEK_MS / 2), "its answer was lost");
        assert!(is_bound(&known(true, 0), WEEK_MS) && is_bound(&known(false, 1), WEEK_MS));
    }
}
