//! Encrypted challenges for keys that cannot sign, such as X25519 keys.
//!
//! The device proves that it owns the key by decrypting the challenge. Encryption uses HPKE
//! (RFC 9180) in Base mode with DHKEM(X25519, HKDF-SHA256), HKDF-SHA256 and AES-256-GCM.
//!
//! The plaintext is the normal text to sign, followed by a secret line. That line is derived from a
//! cluster secret, so any node can verify it.

use ::base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_cluster_api::model::DeviceId;
use heliograph_server::Problem;
use hpke::{
    Deserializable as _, Kem, OpModeS, Serializable as _, aead::AesGcm256, kdf::HkdfSha256,
    kem::X25519HkdfSha256, single_shot_seal_with_rng,
};
use rand10::{SeedableRng as _, rngs::StdRng};

use crate::{codes, gateway::Gateway};

/// HPKE `info` parameter. The client must use the same value.
const HPKE_INFO: &[u8] = b"heliograph challenge 1";
/// Zero-based index of the plaintext line that contains the challenge.
const CHALLENGE_LINE: usize = 2;

impl Gateway {
    /// Encrypts a challenge to `key` and returns the encapsulated key and the ciphertext in Base64.
    /// Returns `None` if `key` is not a usable X25519 key.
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
        // Encryption fails for low-order keys, which would produce a predictable shared secret.
        Ok(encrypted.ok().map(|(encapsulated, ciphertext)| {
            STANDARD.encode([&encapsulated.to_bytes()[..], &ciphertext].concat())
        }))
    }

    /// Verifies a decrypted challenge as proof that the device owns `key`.
    ///
    /// # Errors
    /// Returns a 401 problem if the text is wrong, or if the challenge has expired or was already
    /// used.
    pub(crate) async fn verify_decrypted_challenge(
        &self,
        device: &DeviceId,
        key: &[u8; 32],
        decrypted: &str,
    ) -> Result<(), Problem> {
        let challenge = decrypted.lines().nth(CHALLENGE_LINE).unwrap_or_default();
        self.validate_challenge(device, challenge)?.ok_or(codes::SIGNATURE_INVALID)?;
        let expected = self.challenge_plaintext(device, key, challenge)?;
        // Comparing BLAKE3 hashes takes constant time, which prevents timing attacks.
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
