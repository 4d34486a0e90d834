//! A challenge for devices whose key signs nothing, as those of X25519: it is sealed for that key, and whoever opens it
//! has the key. HPKE (RFC 9180) in Base mode with DHKEM(X25519, HKDF-SHA256), HKDF-SHA256 and AES-256-GCM.
//!
//! What is sealed is the text that others sign, and a line that nobody else can know. Any node knows it again: it is
//! drawn from a secret of the cluster.

use ::base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_cluster_api::model::DeviceId;
use heliograph_server::Problem;
use hpke::{
    Deserializable as _, Kem, OpModeS, Serializable as _, aead::AesGcm256, kdf::HkdfSha256,
    kem::X25519HkdfSha256, single_shot_seal_with_rng,
};
use rand10::{SeedableRng as _, rngs::StdRng};

use crate::{codes, gateway::Gateway};

/// What both sides must agree on beside the key.
const HPKE_INFO: &[u8] = b"heliograph challenge 1";
/// In which line of the text the challenge stands.
const CHALLENGE_LINE: usize = 2;

impl Gateway {
    /// The challenge, sealed for a key: the encapsulated key and the ciphertext, in Base64. None where the key cannot be
    /// one of X25519.
    pub(crate) fn encrypt_challenge(
        &self,
        device: &DeviceId,
        key: &[u8; 32],
        challenge: &str,
    ) -> Result<Option<String>, Problem> {
        let Ok(recipient) = <X25519HkdfSha256 as Kem>::PublicKey::from_bytes(key) else {
            return Ok(None);
        };
        let plaintext = self.challenge_plaintext(device, key, challenge)?;
        let mut seed = [0; 32];
        self.env.entropy.fill(&mut seed);
        let encrypted = single_shot_seal_with_rng::<AesGcm256, HkdfSha256, X25519HkdfSha256>(
            &OpModeS::Base,
            &recipient,
            HPKE_INFO,
            plaintext.as_bytes(),
            b"",
            &mut StdRng::from_seed(seed),
        );
        // It fails for keys with which everybody agrees on the same secret.
        Ok(encrypted.ok().map(|(encapsulated, ciphertext)| {
            STANDARD.encode([&encapsulated.to_bytes()[..], &ciphertext].concat())
        }))
    }

    /// Takes what a device opened as the proof that it has this key.
    ///
    /// # Errors
    /// 401 where it is something else, its time is over, or it was shown before.
    pub(crate) async fn verify_decrypted_challenge(
        &self,
        device: &DeviceId,
        key: &[u8; 32],
        decrypted: &str,
    ) -> Result<(), Problem> {
        let challenge = decrypted.lines().nth(CHALLENGE_LINE).unwrap_or_default();
        self.validate_challenge(device, challenge)?.ok_or(codes::SIGNATURE_INVALID)?;
        let expected = self.challenge_plaintext(device, key, challenge)?;
        // Hashes are compared in the same time wherever they differ.
        if blake3::hash(decrypted.trim_end().as_bytes()) != blake3::hash(expected.as_bytes()) {
            return Err(codes::SIGNATURE_INVALID.into());
        }
        self.consume_challenge(challenge).await
    }

    fn challenge_plaintext(
        &self,
        device: &DeviceId,
        key: &[u8; 32],
        challenge: &str,
    ) -> Result<String, Problem> {
        let name = format!("opened\n{challenge}\n{}", hex::encode(key));
        let secret = hex::encode(self.entities.derive_idempotency_key(device.as_str(), &name)?.0);
        Ok(format!("{}\n{secret}", self.text_to_sign(device, challenge)?))
    }
}
