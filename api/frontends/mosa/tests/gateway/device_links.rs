//! Tests for linked devices, which receive copies of each other's messages.

use heliograph_client::{
    Client, ClientConfig, ClientError, DeviceEncryptionKey, DeviceKey, LinkCode, OutgoingMessage,
    ReceiveOptions, RevokeScope,
};
use heliograph_cluster_api::model::DeviceId;
use serde_json::json;

use crate::support::{
    TestServer,
    http::{get, post},
    start_server,
};

/// A registered device with its keys and client.
struct TestDevice {
    id: DeviceId,
    key: DeviceKey,
    encryption_key: DeviceEncryptionKey,
    client: Client,
}

impl TestDevice {
    async fn register(server: &TestServer, name: &str) -> Self {
        let (id, key) = (DeviceId::new(name).unwrap(), DeviceKey::generate());
        let client = Client::new(&format!("http://{}", server.address), &ClientConfig::default());
        let client = client.unwrap();
        let client = client.with_key(client.register(&id, &key).await.unwrap());
        Self { encryption_key: DeviceEncryptionKey::new(id.clone(), &key), id, key, client }
    }

    async fn offer(&self) -> LinkCode {
        self.client.offer_link(&self.key, &self.encryption_key).await.unwrap()
    }

    async fn link(&self, code: &LinkCode) -> Result<DeviceEncryptionKey, String> {
        match self.client.accept_link(&self.key, &self.encryption_key, code).await {
            Ok(key) => Ok(key.unwrap()),
            Err(ClientError::Rejected(rejection)) => Err(rejection.code),
            Err(error) => panic!("{error}"),
        }
    }

    async fn receive(&self) -> Vec<heliograph_client::ReceivedMessage> {
        self.client.receive(&self.id, ReceiveOptions::default()).await.unwrap()
    }
}

#[tokio::test]
async fn linked_device_receives_and_decrypts_message_copy() {
    let server = start_server();
    let phone = TestDevice::register(&server, "phone").await;
    let tablet = TestDevice::register(&server, "tablet").await;
    let bob = TestDevice::register(&server, "bob").await;
    let code = phone.offer().await;
    assert!(phone.client.poll_link(&code).await.unwrap().is_none());
    assert_eq!(
        phone.link(&code).await.unwrap_err(),
        "link_invalid",
        "a device should not be able to accept its own link code"
    );
    let phone_key = tablet.link(&code).await.unwrap();
    tablet.link(&code).await.expect("a retry after a lost response should succeed");
    assert_eq!(
        bob.link(&code).await.unwrap_err(),
        "link_invalid",
        "a used link code should be rejected"
    );
    assert_eq!(phone_key.contact(), phone.encryption_key.contact());
    let tablet_key = phone.client.poll_link(&code).await.unwrap().unwrap();
    assert_eq!(tablet_key.contact(), tablet.encryption_key.contact());

    let mut message = OutgoingMessage::new(phone.id.clone(), "");
    let ciphertext = bob.encryption_key.encrypt(
        &phone.encryption_key.contact(),
        message.message_id.as_str(),
        b"hello",
    );
    message.content = ciphertext.unwrap().into();
    bob.client.send(&message).await.unwrap();
    assert_eq!(phone.receive().await[0].copy_for, None);
    let copy = tablet.receive().await.remove(0);
    assert_eq!((copy.copy_for.as_ref(), &copy.recipient), (Some(&phone.id), &tablet.id));
    let plaintext = phone_key.decrypt(
        &bob.encryption_key.contact(),
        copy.original_id().as_str(),
        &copy.content,
    );
    assert_eq!(plaintext.unwrap(), b"hello");
    assert_eq!(tablet.client.acknowledge(&[copy.ack()]).await.unwrap(), 1);
    assert!(bob.receive().await.is_empty());

    assert_eq!(phone.client.linked_devices().await.unwrap(), std::slice::from_ref(&tablet.id));
    tablet.client.unlink(&phone.id).await.unwrap();
    assert!(phone.client.linked_devices().await.unwrap().is_empty());
    bob.client.send(&OutgoingMessage::new(phone.id.clone(), "again")).await.unwrap();
    assert!(tablet.receive().await.is_empty());
}

#[tokio::test]
async fn linking_requires_device_key_and_revoking_all_unlinks() {
    let server = start_server();
    let phone = TestDevice::register(&server, "phone").await;
    let tablet = TestDevice::register(&server, "tablet").await;
    let mallory = DeviceKey::generate();
    let code = phone.offer().await;
    let stolen =
        tablet.client.accept_link(&mallory, &tablet.encryption_key, &code).await.unwrap_err();
    assert!(
        matches!(stolen, ClientError::Rejected(rejection) if rejection.code == "signature_invalid")
    );
    let unsigned = post_link(&server, &phone, json!({})).await;
    assert_eq!((unsigned.status, unsigned.error_fields()), (400, vec!["public_key".to_owned()]));
    let long = post_link(&server, &phone, json!({ "keys": "x".repeat(2000) })).await;
    assert_eq!(long.error_fields(), ["keys"]);

    tablet.link(&phone.offer().await).await.unwrap();
    phone.client.revoke(RevokeScope::AllKeys).await.unwrap();
    assert!(
        tablet.client.linked_devices().await.unwrap().is_empty(),
        "revoking all keys should remove the link on both devices"
    );
}

async fn post_link(
    server: &TestServer,
    phone: &TestDevice,
    body: serde_json::Value,
) -> crate::support::http::Response {
    let key = server.relay.device(phone.id.as_str());
    assert_eq!(get("/api/v1/devices/link").bearer(&key).send(server.address).await.status, 200);
    post("/api/v1/devices/link", &body).bearer(&key).send(server.address).await
}
