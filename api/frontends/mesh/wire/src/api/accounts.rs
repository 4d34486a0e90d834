//! Sign-in, accounts, their settings, and the radios that they can reach.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::NodeNum;

/// The response to a request that has no other result.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = MeshSuccess)]
pub struct Success {
    /// Always true.
    pub success: bool,
}

impl Success {
    /// The only value that the server sends.
    pub const TRUE: Self = Self { success: true };
}

/// A sign-in challenge, which can be used once.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct SignInChallenge {
    /// The text to sign with the account's private key.
    #[schema(example = "relay.example.org\nmesh\n0000019b5a3c7e10…")]
    pub text: String,
    /// The value to send back with the signature.
    pub challenge: String,
    /// Number of seconds until the challenge expires.
    #[schema(example = 300)]
    pub expires_in: u64,
}

/// A signed sign-in challenge.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct SignInRequest {
    /// The account's 32-byte Ed25519 public key, in Base64.
    #[schema(format = "key32", example = "I48nlUrTy6s217GbnEEUVCAeUycd1RH9cV9uwcd7o04=")]
    pub public_key: String,
    /// The `challenge` field of the challenge.
    pub challenge: String,
    /// The Ed25519 signature of the challenge's `text` field, in Base64.
    pub signature: String,
    /// The id of the account's virtual node, if the client knows it. It affects only `is_deleted`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<NodeNum>)]
    pub node_id: Option<String>,
}

/// An access token for an account.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct AccessToken {
    /// The bearer token.
    pub token: String,
    /// Number of seconds until the token expires.
    #[schema(example = 86_400)]
    pub expires_in: u64,
    /// The account's name.
    pub account: String,
    /// Whether the account was deleted and has no new virtual node. The relay knows this for 2 days
    /// after the deletion, or for a year if the request has the account's `node_id`.
    #[serde(default)]
    pub is_deleted: bool,
}

/// An account and its virtual node. The node's fields are null until the account creates the node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = MeshAccount)]
pub struct Account {
    /// The account's name.
    #[schema(example = "I48nlUrTy6s217GbnEEUVCAeUycd1RH9cV9uwcd7o04")]
    pub account: String,
    /// The id of the virtual node.
    #[schema(required)]
    pub node_id: Option<NodeNum>,
    /// The name that radios display.
    #[schema(required, example = "Ann")]
    pub name: Option<String>,
    /// The virtual node's X25519 public key, in Base64.
    #[schema(required)]
    pub public_key: Option<String>,
    /// A link that adds the virtual node as a contact in the Meshtastic apps, so that a radio can
    /// write first.
    #[serde(default)]
    #[schema(required)]
    pub contact_url: Option<String>,
    /// Whether the operator has suspended the account. It can then only read and delete its data.
    pub is_suspended: bool,
}

/// The key and name of a virtual node, which is an account's identity on the mesh.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct VirtualNodeRequest {
    /// The node's 32-byte X25519 public key, in Base64.
    #[schema(format = "key32", example = "7vUf9cWqZJKavRgeIFZQrvMNdxiRzrmuI/EF8IfyyRs=")]
    pub public_key: String,
    /// The name that radios display. It must be a single line of at most 32 bytes.
    #[schema(format = "node-name", min_length = 1, max_length = 32, example = "Ann")]
    pub name: String,
}

/// A request that names one mesh node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeIdRequest {
    /// The id of the node.
    #[schema(value_type = NodeNum)]
    pub node_id: String,
}

/// The mesh node that a request applied to.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeIdResponse {
    /// The id of the node.
    pub node_id: NodeNum,
}

/// A radio on the account's allowlist.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct LinkedRadio {
    /// The id of the radio.
    pub node_id: NodeNum,
    /// Whether the radio has confirmed the link, by sending `LINK` and the account's node id to a
    /// gateway. Until then, the account may receive none of the radio's unaddressed texts.
    pub is_confirmed: bool,
}

/// The radios that an account has blocked.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct BlockedRadios {
    /// The ids of the radios.
    pub nodes: Vec<NodeNum>,
}

/// The key that a browser needs to subscribe to push notifications.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct WebPushServerKey {
    /// The value to pass to the browser's Push API as `applicationServerKey`.
    pub push_key: String,
}

/// A push subscription in the JSON format that browsers produce.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct WebPushSubscription {
    /// The URL at which the push service accepts notifications.
    #[schema(
        pattern = "^https://[A-Za-z0-9][A-Za-z0-9.-]*(:[0-9]{1,4})?([/?][A-Za-z0-9/?._~!$&'()*+,;=:@%-]*)?$",
        max_length = 2048,
        example = "https://push.example.org/send/f1LsxkKphfQ"
    )]
    pub endpoint: String,
    /// The keys that encrypt the notifications.
    pub keys: WebPushKeys,
}

/// The keys of a push subscription.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct WebPushKeys {
    /// The subscription's public key, in Base64.
    #[schema(pattern = "^B[A-P][A-Za-z0-9+/_-]{84}[AEIMQUYcgkosw048]=?$")]
    pub p256dh: String,
    /// The subscription's authentication secret, in Base64.
    #[schema(pattern = "^[A-Za-z0-9+/_-]{21}[AQgw](==)?$")]
    pub auth: String,
}

/// The latest information that gateways have received about a radio.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Radio {
    /// The id of the radio.
    pub node_id: NodeNum,
    /// The name that the radio broadcasts.
    #[schema(example = "Alp Hut")]
    pub long_name: String,
    /// The abbreviated name that the radio broadcasts.
    #[schema(example = "ALP")]
    pub short_name: String,
    /// The X25519 public key that this account uses for the radio, in Base64.
    #[schema(required)]
    pub public_key: Option<String>,
    /// When a gateway last received a public broadcast of the radio, or its message to this
    /// account, in Unix seconds. The value is 0 if there is no such packet.
    pub last_heard: u64,
    /// Number of radios that forward packets between this radio and a gateway.
    pub hops: u8,
    /// Number of gateways that this account knows to be in range of the radio.
    pub gateways: usize,
    /// Whether a nearby gateway can send unencrypted text to this radio. The gateway can read such
    /// a text, and the radio sees the gateway as the sender.
    #[serde(rename = "takes_texts")]
    pub supports_text: bool,
    /// Whether the radio announces that it is unattended, so that it takes no messages.
    #[serde(default)]
    #[schema(required)]
    pub is_unmessagable: bool,
    /// Whether the radio operates under an amateur radio license, so that it takes no encrypted
    /// messages.
    #[serde(default)]
    #[schema(required)]
    pub is_licensed: bool,
    /// Latitude and longitude in degrees, if the radio broadcasts its position on a public channel.
    /// The position has the precision that the radio states.
    #[schema(required, min_items = 2, max_items = 2, example = json!([46.56, 7.97]))]
    pub position: Option<[f64; 2]>,
}

/// One page of the radios that gateways can reach.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct RadioList {
    /// At most 200 radios, starting with the most recently heard. The order ignores differences of
    /// less than 10 minutes. The results of a search are sorted by name.
    pub nodes: Vec<Radio>,
    /// The cursor for the next page. It is absent on the last page. Other pages may be empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}
