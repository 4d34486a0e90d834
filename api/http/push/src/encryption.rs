//! Web Push payload encryption (RFC 8291) with the `aes128gcm` content coding (RFC 8188).

use ring::{
    aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    agreement::{ECDH_P256, EphemeralPrivateKey, UnparsedPublicKey, agree_ephemeral},
    hmac::{HMAC_SHA256, Key, sign},
    rand::{SecureRandom, SystemRandom},
};

/// Size of a P-256 public key as an uncompressed point, in bytes.
pub(crate) const PUBLIC_KEY_BYTES: usize = 65;
/// Record size declared in the header. A payload always fits in one record.
const RECORD_BYTES: u32 = 4096;
/// Padding delimiter that marks the last record.
const LAST_RECORD_DELIMITER: u8 = 2;

/// Encrypts `plaintext` for the device with the given public key and authentication secret. Returns
/// `None` if the public key is invalid.
pub(crate) fn encrypt(
    plaintext: &[u8],
    ua_public: &[u8],
    auth_secret: &[u8],
    rng: &SystemRandom,
) -> Option<Vec<u8>> {
    let private = EphemeralPrivateKey::generate(&ECDH_P256, rng).ok()?;
    let as_public = private.compute_public_key().ok()?;
    let mut salt = [0; 16];
    rng.fill(&mut salt).ok()?;
    agree_ephemeral(private, &UnparsedPublicKey::new(&ECDH_P256, ua_public), |ecdh_secret| {
        encrypt_with(plaintext, ecdh_secret, (ua_public, as_public.as_ref()), auth_secret, salt)
    })
    .ok()
}

fn hmac(key: &[u8], parts: &[&[u8]]) -> [u8; 32] {
    let tag = sign(&Key::new(HMAC_SHA256, key), &parts.concat());
    tag.as_ref().try_into().expect("a SHA-256 tag has 32 bytes")
}

fn encrypt_with(
    plaintext: &[u8],
    ecdh_secret: &[u8],
    (ua_public, as_public): (&[u8], &[u8]),
    auth_secret: &[u8],
    salt: [u8; 16],
) -> Vec<u8> {
    // Key derivation from RFC 8291, section 3.4. Every output fits in one HKDF block.
    let ikm =
        hmac(&hmac(auth_secret, &[ecdh_secret]), &[b"WebPush: info\0", ua_public, as_public, &[1]]);
    let prk = hmac(&salt, &[&ikm]);
    let key = hmac(&prk, &[b"Content-Encoding: aes128gcm\0\x01"]);
    let nonce = hmac(&prk, &[b"Content-Encoding: nonce\0\x01"]);
    let key = UnboundKey::new(&AES_128_GCM, &key[..16]).expect("an AES-128 key has 16 bytes");
    let nonce =
        Nonce::try_assume_unique_for_key(&nonce[..12]).expect("an AES-GCM nonce has 12 bytes");
    let mut record = [plaintext, &[LAST_RECORD_DELIMITER]].concat();
    LessSafeKey::new(key)
        .seal_in_place_append_tag(nonce, Aad::empty(), &mut record)
        .expect("the payload is far below the AES-GCM size limit");
    let length = [u8::try_from(as_public.len()).expect("a P-256 public key has 65 bytes")];
    [&salt[..], &RECORD_BYTES.to_be_bytes(), &length, as_public, &record].concat()
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};

    use super::*;

    fn decode(text: &str) -> Vec<u8> {
        URL_SAFE_NO_PAD.decode(text).unwrap()
    }

    #[test]
    fn matches_rfc_8291_test_vector() {
        // The test vector comes from RFC 8291, appendix A.
        let ua_public = decode(
            "BCVxsr7N_eNgVRqvHtD0zTZsEc6-VV-JvLexhqUzORcxaOzi6-AYWXvTBHm4bjyPjs7Vd8pZGH6SRpkNtoIAiw4",
        );
        let as_public = decode(
            "BP4z9KsN6nGRTbVYI_c7VJSPQTBtkgcy27mlmlMoZIIgDll6e3vCYLocInmYWAmS6TlzAC8wEqKK6PBru3jl7A8",
        );
        let ecdh_secret = decode("kyrL1jIIOHEzg3sM2ZWRHDRB62YACZhhSlknJ672kSs");
        let (auth_secret, salt) =
            (decode("BTBZMqHH6r4Tts7J_aSIgg"), decode("DGv6ra1nlYgDCS1FRnbzlw"));
        let plaintext = b"When I grow up, I want to be a watermelon";
        let encrypted = encrypt_with(
            plaintext,
            &ecdh_secret,
            (&ua_public, &as_public),
            &auth_secret,
            salt.try_into().unwrap(),
        );
        let expected = "DGv6ra1nlYgDCS1FRnbzlwAAEABBBP4z9KsN6nGRTbVYI_c7VJSPQTBtkgcy27mlmlMoZIIgDll6e3vC\
                        YLocInmYWAmS6TlzAC8wEqKK6PBru3jl7A_yl95bQpu6cVPTpK4Mqgkf1CXztLVBSt2Ks3oZwbuwXPXL\
                        WyouBWLVWGNWQexSgSxsj_Qulcy4a-fN";
        assert_eq!(URL_SAFE_NO_PAD.encode(encrypted), expected);
    }

    #[test]
    fn invalid_public_key_fails_encryption() {
        assert!(encrypt(b"1", &[4; PUBLIC_KEY_BYTES], &[0; 16], &SystemRandom::new()).is_none());
    }
}
