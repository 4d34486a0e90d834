//! Checks the client against the test vectors that it shares with the SDKs.
//!
//! `docs/reference/encryption.md` describes the vectors.

use std::{io, sync::LazyLock};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_cluster_api::model::DeviceId;
use hpke::{Deserializable, Kem as _, Serializable as _, kem::X25519HkdfSha256};
use serde_json::Value;

use crate::{
    Client, ClientConfig, Contact, CryptoError, DeviceEncryptionKey, DeviceKey, FileMetadata,
};

static VECTORS: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(include_str!("../../conformance/vectors.json")).unwrap());

fn vectors(list: &str) -> &'static [Value] {
    let vectors = VECTORS[list].as_array().unwrap();
    assert!(!vectors.is_empty(), "{list}");
    vectors
}

fn text<'a>(vector: &'a Value, field: &str) -> &'a str {
    vector[field].as_str().unwrap()
}

fn bytes(vector: &Value, field: &str) -> Vec<u8> {
    hex::decode(text(vector, field)).unwrap()
}

fn signing_key(id: &str) -> Option<DeviceKey> {
    let device = vectors("devices").iter().find(|device| device["device_id"] == id)?;
    Some(DeviceKey::from_secret(&bytes(device, "secret").try_into().unwrap()))
}

fn encryption_key(id: &str) -> Option<DeviceEncryptionKey> {
    Some(DeviceEncryptionKey::new(DeviceId::new(id).unwrap(), &signing_key(id)?))
}

fn decrypt_message(vector: &Value) -> Result<Vec<u8>, CryptoError> {
    let sender = encryption_key(text(vector, "sender")).unwrap().contact();
    let recipient = encryption_key(text(vector, "recipient")).unwrap();
    recipient.decrypt(&sender, text(vector, "message_id"), &bytes(vector, "envelope"))
}

/// Decrypts at most the first `max_bytes` of the vector's file.
fn decrypt_file(vector: &Value, max_bytes: u64) -> io::Result<(FileMetadata, Vec<u8>)> {
    let encrypted = STANDARD.decode(text(vector, "encrypted_base64")).unwrap();
    let encrypted = io::Read::take(&encrypted[..], max_bytes);
    let recipient = encryption_key(text(vector, "recipient")).unwrap();
    let find_contact = |id: &DeviceId| Some(encryption_key(id.as_str())?.contact());
    let mut content = Vec::new();
    Ok((recipient.decrypt_file(encrypted, &mut content, find_contact)?, content))
}

#[test]
fn keys_and_contact_links_are_derived_from_the_secret() {
    for vector in vectors("devices") {
        let id = text(vector, "device_id");
        let key = encryption_key(id).unwrap();
        assert_eq!(bytes(vector, "signing_public_key"), signing_key(id).unwrap().public_key());
        let private = Deserializable::from_bytes(&bytes(vector, "encryption_private_key")).unwrap();
        assert_eq!(X25519HkdfSha256::sk_to_pk(&private).to_bytes()[..], key.contact().key);
        assert_eq!(bytes(vector, "encryption_public_key"), key.contact().key);
        assert_eq!(text(vector, "contact"), key.contact().to_string());
    }
}

#[test]
fn only_valid_contact_links_are_parsed() {
    for vector in vectors("contacts") {
        let contact: Contact = text(vector, "link").parse().unwrap();
        assert_eq!(text(vector, "device_id"), contact.device.as_str());
        assert_eq!(bytes(vector, "encryption_public_key"), contact.key);
    }
    for vector in vectors("invalid_contacts") {
        assert!(text(vector, "link").parse::<Contact>().is_err(), "{}", vector["name"]);
    }
}

#[test]
fn only_valid_messages_are_decrypted() {
    for vector in vectors("messages") {
        assert_eq!(decrypt_message(vector), Ok(bytes(vector, "plaintext")), "{}", vector["name"]);
    }
    for vector in vectors("invalid_messages") {
        assert_eq!(decrypt_message(vector), Err(CryptoError), "{}", vector["name"]);
    }
}

#[test]
fn only_valid_and_complete_files_are_decrypted() {
    for vector in vectors("files") {
        let (metadata, content) = decrypt_file(vector, u64::MAX).unwrap();
        assert_eq!(vector["sender"], metadata.sender.as_str());
        assert_eq!(vector["file_name"], metadata.name);
        assert_eq!(vector["encrypted_at"], metadata.encrypted_at_secs);
        let indexes = 0..vector["content_length"].as_u64().unwrap();
        assert!(indexes.map(|index| (index % 251) as u8).eq(content), "{}", vector["name"]);
        for length in vector["invalid_prefix_lengths"].as_array().unwrap() {
            let result = decrypt_file(vector, length.as_u64().unwrap());
            assert!(result.is_err(), "{} cut to {length} bytes", vector["name"]);
        }
    }
    for vector in vectors("invalid_files") {
        assert!(decrypt_file(vector, u64::MAX).is_err(), "{}", vector["name"]);
    }
}

#[test]
fn challenges_are_signed_and_decrypted() {
    for vector in vectors("signatures") {
        let key = signing_key(text(vector, "device_id")).unwrap();
        assert_eq!(bytes(vector, "signature"), key.sign(text(vector, "text").as_bytes()));
    }
    for vector in vectors("encrypted_challenges") {
        let key = encryption_key(text(vector, "device_id")).unwrap();
        let encrypted = STANDARD.decode(text(vector, "sealed")).unwrap();
        assert_eq!(vector["opened"], key.decrypt_challenge(&encrypted).unwrap());
    }
}

#[test]
fn gateway_name_must_match_the_url() {
    for vector in vectors("gateway_names") {
        let url = format!("http://{}:8080", text(vector, "host"));
        let client = Client::new(&url, &ClientConfig::default()).unwrap();
        let result = client.verify_gateway_name(&format!("{}\nalice\n00", text(vector, "name")));
        assert_eq!(vector["accepted"], result.is_ok(), "{vector}");
    }
}
