//! Proof that a client owns a public key: a signature or a decrypted challenge.

use std::{borrow::Cow, sync::Arc};

use heliograph_cluster_api::model::DeviceId;
use heliograph_server::{FieldError, Problem};

use crate::{
    auth::{
        challenge::ChallengeService,
        public_key::{self, PublicKey},
    },
    codes,
    config::MosaConfig,
    wire::fields::{FieldErrors, JsonObject, field_error, missing_field},
};

/// A device id and a public key, with the evidence that the client owns the key.
pub(crate) struct KeyProof {
    pub(super) device: DeviceId,
    pub(super) public_key: PublicKey,
    /// The public key exactly as the client sent it.
    public_key_text: String,
    pub(super) signature: Option<Vec<u8>>,
    /// The challenge that was signed, if the client requested one.
    challenge: Option<String>,
    /// The plaintext of an encrypted challenge, sent by clients whose key cannot sign.
    decrypted_challenge: Option<String>,
}

/// Verifies that a client owns the public key that it presents.
pub(crate) struct KeyVerifier {
    signature_texts: Vec<String>,
    challenges: Arc<ChallengeService>,
}

impl KeyVerifier {
    pub(crate) fn new(config: &MosaConfig, challenges: &Arc<ChallengeService>) -> Self {
        Self { signature_texts: config.signature_texts.clone(), challenges: Arc::clone(challenges) }
    }

    /// Verifies the challenge response in a request body, and returns the id of the public key that
    /// it proves.
    pub(crate) async fn verify_key_ownership(
        &self,
        device: &DeviceId,
        object: &JsonObject<'_>,
    ) -> Result<[u8; 32], Problem> {
        let request = parse_key_proof(Ok(device.clone()), object)?;
        let present = [
            ("signature", request.signature.is_some()),
            ("challenge", request.challenge.is_some()),
        ];
        let missing: Vec<_> = present
            .into_iter()
            .filter(|(_, present)| !present)
            .map(|(name, _)| missing_field(name))
            .collect();
        if request.decrypted_challenge.is_none() && !missing.is_empty() {
            return Err(missing.into());
        }
        match self.verify_signature(&request, "").await? {
            true => Ok(request.public_key.id()),
            false => Err(codes::SIGNATURE_INVALID.into()),
        }
    }

    /// Returns `true` if the request proves that the client owns the public key in the request. If
    /// the proof uses a single-use challenge, this function marks the challenge as used.
    pub(super) async fn verify_signature(
        &self,
        request: &KeyProof,
        timestamp: &str,
    ) -> Result<bool, Problem> {
        let KeyProof {
            device,
            public_key,
            public_key_text,
            signature,
            challenge,
            decrypted_challenge,
        } = request;
        if let (Some(decrypted_challenge), PublicKey::Raw(key)) = (decrypted_challenge, public_key)
        {
            self.challenges.verify_decrypted_challenge(device, key, decrypted_challenge).await?;
            return Ok(true);
        }
        let Some(signature) = signature else { return Ok(false) };
        if let Some(challenge) = challenge {
            // The server told this client exactly which text to sign when it issued the challenge.
            // An invalid signature is therefore an error, and the request is not treated as merely
            // unsigned.
            let text = self
                .challenges
                .validate_challenge(device, challenge)?
                .ok_or(codes::SIGNATURE_INVALID)?;
            if !public_key.verify(&text, signature) {
                return Err(codes::SIGNATURE_INVALID.into());
            }
            self.challenges.consume_challenge(challenge).await?;
            return Ok(true);
        }
        // Without a challenge, some clients sign a text whose format is not documented. Verify the
        // signature against each configured text template. If no template matches, treat the
        // request as unsigned.
        Ok(self.signature_texts.iter().any(|text| {
            let text = text
                .replace("{device_id}", device.as_str())
                .replace("{public_key}", public_key_text)
                .replace("{timestamp}", timestamp);
            public_key.verify(&text, signature)
        }))
    }
}

pub(super) fn parse_key_proof(
    device: Result<DeviceId, FieldError>,
    object: &JsonObject<'_>,
) -> Result<KeyProof, Problem> {
    let mut errors = FieldErrors::default();
    let device = errors.check(device);
    let public_key = errors.check(parse_public_key(object));
    let signature = errors.check(parse_signature(object));
    let challenge = errors.check(object.string("challenge"));
    let decrypted_challenge = errors.check(object.string("opened"));
    errors.finish()?;
    let (Some(device), Some((public_key, public_key_text)), Some(signature)) =
        (device, public_key, signature)
    else {
        unreachable!("`errors.finish()` fails if any field is missing or invalid")
    };
    let text = |text: Option<Option<Cow<'_, str>>>| text.flatten().map(Into::into);
    let (challenge, decrypted_challenge) = (text(challenge), text(decrypted_challenge));
    Ok(KeyProof { device, public_key, public_key_text, signature, challenge, decrypted_challenge })
}

fn parse_public_key(object: &JsonObject<'_>) -> Result<(PublicKey, String), FieldError> {
    let name = "public_key";
    let text = object.required_string(name)?;
    let key = PublicKey::parse(&text)
        .ok_or_else(|| field_error(name, "invalid", public_key::INVALID_KEY_DETAIL))?;
    Ok((key, text.into()))
}

fn parse_signature(object: &JsonObject<'_>) -> Result<Option<Vec<u8>>, FieldError> {
    let name = "signature";
    let Some(text) = object.string(name)? else { return Ok(None) };
    let invalid = || field_error(name, "invalid", "must be a signature in Base64 or hex");
    public_key::decode_hex_or_base64(&text).map(Some).ok_or_else(invalid)
}
