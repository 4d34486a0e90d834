//! Typed REST and WebSocket client for a Heliograph gateway.
//!
//! A [`Client`] connects to one endpoint. Every request has a timeout, and its error indicates
//! whether a retry can succeed. [`Nodes`] chooses between several endpoints, which may be in
//! different regions. [`send_until_accepted`] retries a message on them, with the same message id,
//! until it is accepted.
//!
//! # Examples
//!
//! Register a device, then send and receive a message. This needs a running gateway.
//!
//! ```no_run
//! use heliograph_client::{Client, ClientConfig, DeviceKey, OutgoingMessage, ReceiveOptions};
//! use heliograph_cluster_api::model::DeviceId;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::new("http://127.0.0.1:8080", &ClientConfig::default())?;
//! let alice = DeviceId::new("alice")?;
//! let key = client.register(&alice, &DeviceKey::generate()).await?;
//! let client = client.with_key(key);
//! client.send(&OutgoingMessage::new(alice.clone(), "ciphertext")).await?;
//! let messages = client.receive(&alice, ReceiveOptions::default()).await?;
//! client.acknowledge(&messages.iter().map(|m| m.ack()).collect::<Vec<_>>()).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Encrypt a message for another device. The gateway only ever sees the ciphertext.
//!
//! ```
//! use heliograph_client::{DeviceEncryptionKey, DeviceKey};
//! use heliograph_cluster_api::model::DeviceId;
//!
//! let alice = DeviceEncryptionKey::new(DeviceId::new("alice")?, &DeviceKey::generate());
//! let bob = DeviceEncryptionKey::new(DeviceId::new("bob")?, &DeviceKey::generate());
//!
//! let ciphertext = alice.encrypt(&bob.contact(), "message-1", b"Hello")?;
//! assert_eq!(bob.decrypt(&alice.contact(), "message-1", &ciphertext)?, b"Hello");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod admin;
mod contact;
mod crypto;
mod device_settings;
mod endpoint;
mod error;
mod files;
#[cfg(feature = "mesh")]
mod mesh_user;
mod nodes;
mod recovery_codes;
mod rest;
mod retry;
mod types;
#[cfg(test)]
mod vector_tests;
mod websocket;

pub use admin::{AdminClient, NodeChange};
pub use contact::{Contact, ParseContactError};
pub use crypto::{
    device_key::{DeviceKey, KeyFileError},
    encryption::{
        CryptoError, DeviceEncryptionKey, EncryptingReader, FILE_MAGIC, FileMetadata, MESSAGE_MAGIC,
    },
};
pub use endpoint::{Endpoint, EndpointError};
pub use error::{ApiError, ClientError};
pub use files::FileUpload;
pub use heliograph_admin_wire::{
    AuditCategory, AuditEntry, AuditQuery, AuditResult, Caller, ChangeResponse, Completion,
    CountOutcome, CreatedToken, ReplaceSecretsRequest, Role, SecretInfo, SecretList, TokenInfo,
    TokenRequest,
};
#[cfg(feature = "mesh")]
pub use mesh_user::{MeshUser, RadioMessage};
pub use nodes::Nodes;
pub use rest::{Client, ClientConfig};
pub use retry::{retry_with_failover, send_until_accepted};
pub use types::{AckMode, ReceiveOptions};
pub use websocket::{
    EphemeralKind, EventStream, MessageSender,
    event::{AuthMethod, ClientEvent},
};

#[cfg(feature = "mosaic")]
pub use admin::mosaic::MosaicSelector;
pub use heliograph_cluster_api::{AckItem, ApiKey, RecoveryCode, RevokeScope};
pub use heliograph_mosa_wire::{
    admin::{
        AdminDeviceInfo, BanOutcome, DeviceList, ImportOutcome, Invitation, InvitationList,
        NetworkBanOutcome, NetworkBanRequest, NetworkInfo, NetworkList, RejectedImport,
        TakeoverList, TakeoverRequest,
    },
    auth::Delegation,
    devices::PushKeys,
    files::UploadStatus,
    messages::{DeliveryReport, FileNotification, OutgoingMessage, ReceivedMessage, SendReceipt},
    status::{GatewayCapabilities, GatewayStatus},
};
