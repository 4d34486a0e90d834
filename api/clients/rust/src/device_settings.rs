//! Invitations, and the settings that the relay keeps for a device.

use heliograph_cluster_api::{AcceptPolicy, ApiKey, model::DeviceId};
use heliograph_mosa_wire::devices::{BrowserSubscription, PushEndpoint, PushKeys};
use http::Method;
use serde::{Deserialize, de::IgnoredAny};

use crate::{Client, ClientError, DeviceKey};

const PUSH_PATH: &str = "/api/v1/push";

impl Client {
    /// Registers a device on a relay that requires an invitation, and returns a new API key.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected.
    pub async fn register_with_invite(
        &self,
        device: &DeviceId,
        key: &DeviceKey,
        invite: &str,
    ) -> Result<ApiKey, ClientError> {
        let mut request = self.signed_registration(device, key).await?;
        request.invite = Some(invite.to_owned());
        self.post_registration(&request).await
    }

    /// Returns the policy for senders that are neither approved nor blocked.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. Safe to retry.
    pub async fn contact_policy(&self) -> Result<AcceptPolicy, ClientError> {
        #[derive(Deserialize)]
        struct Response {
            accept: AcceptPolicy,
        }
        Ok(self.get::<Response>("/api/v1/contacts/policy").await?.accept)
    }

    /// Returns the relay's VAPID public key, which a push service needs for a subscription.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. Safe to retry.
    pub async fn push_key(&self) -> Result<String, ClientError> {
        #[derive(Deserialize)]
        struct Response {
            push_key: String,
        }
        Ok(self.get::<Response>(PUSH_PATH).await?.push_key)
    }

    /// Sets the device's Web Push subscription.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. Safe to retry.
    pub async fn subscribe_push(&self, endpoint: &str, keys: PushKeys) -> Result<(), ClientError> {
        let request = BrowserSubscription { endpoint: PushEndpoint(endpoint.to_owned()), keys };
        self.send_json::<IgnoredAny>(Method::PUT, PUSH_PATH, &request).await?;
        Ok(())
    }

    /// Deletes the device's push subscription, if it has one.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. Safe to retry.
    pub async fn unsubscribe_push(&self) -> Result<(), ClientError> {
        self.send_empty(Method::DELETE, PUSH_PATH).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
        net::TcpListener,
    };

    use super::*;
    use crate::ClientConfig;

    const RESPONSE: &str = r#"HTTP/1.1 200 OK
Connection: close

{"push_key":"p","accept":"listed","challenge":"c","text":"127.0.0.1","expires_in":1,"api_key":"k"}"#;

    /// Responds to one request, and returns its method, path and body.
    async fn serve(listener: &TcpListener) -> (String, Value) {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let mut head = String::new();
        while stream.read_line(&mut head).await.unwrap() > "\r\n".len() {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
        stream.read_exact(&mut body).await.unwrap();
        stream.write_all(RESPONSE.as_bytes()).await.unwrap();
        let request = head.split_once(" HTTP").unwrap().0.to_owned();
        (request, serde_json::from_slice(&body).unwrap_or_default())
    }

    #[tokio::test]
    async fn invited_device_reads_and_changes_its_settings() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let client = Client::new(&url, &ClientConfig::default()).unwrap();
        let server = tokio::spawn(async move {
            let mut requests = Vec::new();
            for _ in 0..6 {
                requests.push(serve(&listener).await);
            }
            requests
        });

        let (device, key) = (DeviceId::new("alice").unwrap(), DeviceKey::generate());
        let client =
            client.with_key(client.register_with_invite(&device, &key, "i").await.unwrap());
        assert_eq!(client.contact_policy().await.unwrap(), AcceptPolicy::Listed);
        assert_eq!(client.push_key().await.unwrap(), "p");
        let keys = PushKeys { p256dh: "B".into(), auth: "A".into() };
        client.subscribe_push("e", keys).await.unwrap();
        client.unsubscribe_push().await.unwrap();

        let requests = server.await.unwrap();
        assert_eq!(requests[1].1["invite"], "i");
        let subscription = json!({"endpoint": "e", "keys": {"p256dh": "B", "auth": "A"}});
        let expected = [
            ("GET /api/v1/contacts/policy".to_owned(), Value::Null),
            ("GET /api/v1/push".to_owned(), Value::Null),
            ("PUT /api/v1/push".to_owned(), subscription),
            ("DELETE /api/v1/push".to_owned(), Value::Null),
        ];
        assert_eq!(requests[2..], expected);
    }
}
