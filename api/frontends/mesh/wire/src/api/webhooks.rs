//! Webhooks and the events that they receive.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::messages::MessageStatus;

/// A request to create a webhook.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct WebhookRequest {
    /// A public `https://` URL.
    #[schema(format = "webhook-url", max_length = 2048, example = "https://customer.example/hook")]
    pub url: String,
}

/// A new webhook.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct CreatedWebhook {
    /// The id of the webhook.
    #[schema(example = "9f86d081884c7d65")]
    pub webhook_id: String,
    /// The key that signs the events. Save it now, because it cannot be retrieved again.
    pub secret: String,
}

/// A webhook and its delivery progress.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct Webhook {
    /// The id of the webhook.
    pub webhook_id: String,
    /// The URL to which events are sent.
    #[schema(example = "https://customer.example/hook")]
    pub url: String,
    /// The sequence number (`seq`) of the last change that was delivered.
    pub after: u64,
    /// Number of failed attempts to deliver the oldest undelivered event.
    pub failures: u32,
    /// Whether the webhook was disabled because it kept failing.
    #[serde(rename = "is_off")]
    pub is_disabled: bool,
}

/// An account's webhooks.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct WebhookList {
    /// The webhooks.
    pub webhooks: Vec<Webhook>,
}

/// A request to send earlier message changes to a webhook again.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct WebhookReplayRequest {
    /// Resend all changes whose sequence number (`seq`) is greater than this value.
    #[serde(default)]
    #[schema(value_type = usize, default = 0)]
    pub after: u64,
}

/// The body of the request that a webhook receives when a message changes.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct WebhookEvent {
    /// `message.` followed by the message's state in lowercase.
    #[serde(rename = "type")]
    #[schema(example = "message.delivered")]
    pub kind: String,
    /// When the event was sent.
    #[schema(format = DateTime, example = "2026-12-21T09:25:00.000Z")]
    pub timestamp: String,
    /// The message, without its content.
    pub data: MessageStatus,
}
