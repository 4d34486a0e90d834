//! The typed client of a gateway: REST over a pooled hyper client, WebSocket over our own codec.
//!
//! A [`Client`] speaks to one endpoint; every call has a deadline and a typed error that says
//! whether the same request may be repeated. [`send_until_accepted`] does repeat it, at one
//! endpoint after the other, with the same message id, until the message is accepted.
//!
//! ```no_run
//! use heliograph_client::{Client, ClientConfig, DeviceKey, Fetch, Letter};
//! use heliograph_cluster_api::model::DeviceId;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::new("http://127.0.0.1:8080", &ClientConfig::default())?;
//! let alice = DeviceId::new("alice")?;
//! let key = client.register(&alice, &DeviceKey::generate()).await?;
//! let client = client.with_key(key);
//! client.send(&Letter::new(alice.clone(), "sealed elsewhere")).await?;
//! let messages = client.receive(&alice, Fetch::default()).await?;
//! client.acknowledge(&messages.iter().map(|m| m.ack()).collect::<Vec<_>>()).await?;
//! # Ok(())
//! # }
//! ```

mod admin;
mod connector;
mod contact;
mod crypto;
mod device_link;
mod endpoint;
mod error;
mod files;
mod mesh_user;
mod recovery_codes;
mod rest;
mod retry;
mod stream;
mod types;
mod websocket;

pub use admin::{
    AdminClient, AdminDeviceInfo, BanOutcome, DeviceList, ImportOutcome, Invitation, NodeChange,
    NodeChangeOutcome, RejectedImport, TakeoverRequest,
    maintenance::AuditEntry,
    mesh::{
        GatewayCredentials, GatewayInfo, MeshMessageInfo, MeshStateChange, OrderInfo, WebhookInfo,
    },
    mosaic::{
        BlocklistEntry, ModerationLogEntry, MosaicSelector, MosaicUsage, MosaicUsagePage,
        MosaicUser, MosaicUserPage, UnapprovedRecord,
    },
};
pub use contact::{Contact, ParseContactError};
pub use crypto::{
    device_key::{DeviceKey, KeyFileError},
    encryption::{
        CryptoError, DeviceEncryptionKey, EncryptingReader, FILE_MAGIC, FileMetadata, MESSAGE_MAGIC,
    },
};
pub use device_link::{LinkCode, ParseLinkCodeError};
pub use endpoint::{Endpoint, EndpointError};
pub use error::{ApiError, ClientError};
pub use files::{FileNotification, FileUpload, UploadStatus};
pub use mesh_user::{MeshUser, RadioMessage};
pub use rest::{Client, ClientConfig};
pub use retry::{retry_with_failover, send_until_accepted};
pub use types::{
    AckMode, Capabilities, DeliveryReport, GatewayStatus, OutgoingMessage, ReceiveOptions,
    ReceivedMessage, SendReceipt,
};
pub use websocket::{
    EphemeralKind, EventStream, MessageSender,
    event::{AuthMethod, ClientEvent},
};

pub use heliograph_cluster_api::{AckItem, ApiKey, RecoveryCode, RevokeScope};
