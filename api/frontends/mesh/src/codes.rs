//! Error codes of the mesh API. The codes that all frontends share are in
//! [`heliograph_server::codes`](mod@heliograph_server::codes).

// Invalid headers get the shared `validation_failed` code, whose status is 400 instead of 422.
pub(crate) use heliograph_server::codes::{VALIDATION_FAILED as INVALID_HEADER, *};

heliograph_server::codes! {
    /// The request is well-formed JSON but has invalid fields.
    VALIDATION_FAILED = 422 "validation_failed", "Some fields are not valid", "Correct the fields named in `errors`.";
    /// The sign-in signature is invalid, or the challenge is expired or already used.
    SIGNATURE_INVALID = 401 "signature_invalid", "Invalid signature", "First get a challenge from /api/v1/mesh/auth/challenge?public_key=…. Sign the `text` \
         field of the response with your Ed25519 private key. Then send `public_key`, \
         `challenge` and `signature`. A challenge can be used once and expires after 5 minutes.";
    /// The billing webhook has a missing or invalid signature.
    WEBHOOK_SIGNATURE_INVALID = 401 "webhook_signature_invalid", "Invalid webhook signature",
        "The billing server and Heliograph must share the same webhook secret. Copy the secret \
         from the billing server into the file that the setting \
         `mesh.billing.webhook-secret-file` names.";
    /// The billing server is unreachable or rejected the request.
    BILLING_UNAVAILABLE = 503 "billing_unavailable", "The billing server is unavailable", "Retry with the same Idempotency-Key to avoid creating a second order.";
    /// The account's plan does not allow sending messages.
    PLAN_REQUIRED = 402 "plan_required", "The account's plan does not include messages to radios",
        "Choose a plan from /api/v1/mesh/plans, and ask the operator to give your account that \
         plan.";
    /// The monthly message quota is exhausted.
    QUOTA_EXCEEDED = 402 "quota_exceeded", "Monthly message quota exceeded", "Wait until the quota resets, or upgrade to a larger plan. The `month_ends` field of \
         this response contains the reset time.";
    /// The account's plan does not include bulk sending or webhooks.
    API_PLAN_REQUIRED = 403 "api_plan_required", "The account's plan does not include API features",
        "Bulk sending and webhooks need a plan whose `api` field is true. Upgrade to such a \
         plan, or send one message at a time.";
    /// An operator has suspended the account.
    ACCOUNT_SUSPENDED = 403 "account_suspended", "The account is suspended",
        "The operator has suspended this account, so it cannot exchange messages with radios. \
         Contact the operator. You can still read and delete your data.";
    /// The account has blocked the radio, or the radio has blocked the account.
    BLOCKED = 403 "blocked", "Messages between you and this radio are blocked", "Either you have blocked this radio, or the radio's owner has blocked you. To remove \
         your own block, call DELETE /api/v1/mesh/blocks/….";
    /// The account has not named the caller as the owner of its plan.
    CONSENT_MISSING = 403 "consent_missing", "The account has not agreed to join your plan",
        "Ask its user to name you with PUT /api/v1/mesh/account/plan-owner.";
    /// The plan's member limit is reached.
    TOO_MANY_MEMBERS = 409 "too_many_members", "The plan's member limit is reached",
        "Members are the other accounts that share your plan. Remove one with DELETE \
         /api/v1/mesh/members/…, or upgrade to a larger plan.";
    /// The account has blocked the maximum number of radios.
    TOO_MANY_BLOCKS = 409 "too_many_blocks", "Too many blocked radios", "Unblock a radio with DELETE /api/v1/mesh/blocks/….";
    /// The account has the maximum number of webhooks.
    TOO_MANY_WEBHOOKS = 409 "too_many_webhooks", "The account's webhook limit is reached", "Remove a webhook with DELETE /api/v1/mesh/webhooks/….";
    /// The client's network has placed too many orders that are not paid.
    TOO_MANY_ORDERS = 409 "too_many_orders", "Too many unpaid orders were placed from this network", "Pay an open order, or order from another network. An unpaid order counts for 3 days.";
    /// The plan requires an allowlist of radios, and the recipient is not on it.
    NODE_NOT_ALLOWED = 403 "node_not_allowed", "The radio is not on the account's allowlist", "Add the radio with POST /api/v1/mesh/account/nodes.";
    /// The allowlist has as many radios as the plan permits.
    TOO_MANY_NODES = 409 "too_many_nodes", "The account has added the maximum number of radios that its plan allows", "Remove a radio with DELETE /api/v1/mesh/account/nodes/…, or upgrade to a larger plan. Only its owner can add radios to a shared plan.";
    /// The token is invalid, expired or revoked.
    SESSION_INVALID = 401 "session_invalid", "The token is not valid", "Sign in again at /api/v1/mesh/auth/token.";
    /// The radio is neither listed nor a contact of the account.
    NODE_UNKNOWN = 404 "node_unknown", "This radio is not listed and has not written to you", "Choose a radio from /api/v1/mesh/nodes, or ask its owner to write first. A new \
         radio on a public channel can take up to 3 hours to appear.";
    /// The radio announces that it is unattended.
    RADIO_UNMESSAGABLE = 403 "radio_unmessagable", "The radio does not take messages",
        "The radio announces that it is unattended, as routers and sensors do. Choose another \
         radio, or wait until this radio writes to you.";
    /// The radio operates under an amateur radio license.
    RADIO_LICENSED = 403 "radio_licensed", "The radio does not take encrypted messages",
        "The radio operates under an amateur radio license, which forbids encryption. If its \
         `takes_texts` field is true, send the message in the `text` field.";
    /// The node number derived from the key belongs to another mesh node.
    NODE_ID_TAKEN = 409 "node_id_taken", "The node number is already in use",
        "The node number is the account's address on the mesh, and is derived from its public \
         key there. Generate a new key pair to get a different number.";
    /// The account has no virtual node.
    NODE_MISSING = 409 "node_missing", "The account has no virtual node yet",
        "A virtual node is the account's identity on the radio mesh. Create one with PUT \
         /api/v1/mesh/account/node.";
    /// The message id is already used by a different message.
    MESSAGE_ID_IN_USE = 409 "message_id_in_use", "The message id is already used by a different message", "Use a new message_id.";
    /// The packet id is already used by another pending message.
    PACKET_ID_IN_USE = 409 "packet_id_in_use", "The packet id is already in use",
        "Every radio packet needs its own id. Reserve new ids at /api/v1/mesh/packet-ids, and \
         encrypt the message again with them.";
    /// The message cannot be deleted because its delivery is still in progress.
    MESSAGE_PENDING = 409 "message_pending", "The message is still being delivered", "Wait until the message is delivered or has failed, then delete it. If the radio does not \
         acknowledge the message within a day, it fails and no longer counts toward your quota.";
    /// The message is plaintext, but none of the gateways in range of the radio can send plaintext.
    MUST_BE_SEALED = 422 "must_be_sealed", "The message must be encrypted",
        "This radio can be reached only with encrypted messages, so its `takes_texts` field is \
         false. Encrypt the message with the radio's `public_key`, and send the result in the \
         `sealed` field.";
    /// The plaintext message contains a word that the operator has blocked.
    TEXT_BLOCKED = 422 "text_blocked", "The text contains a blocked word", "Reword the text, or send it encrypted.";
    /// The operator does not allow web users to post to the channel.
    CHANNEL_READ_ONLY = 403 "channel_read_only", "The channel is read-only", "Choose a channel whose `can_post` field is true.";
    /// No connected gateway has the channel.
    CHANNEL_OFFLINE = 409 "channel_offline", "No gateway is connected to this channel", "Retry later. The post was not counted toward your quota.";
    /// The channel's airtime budget, or the account's share of it, is used up.
    CHANNEL_BUSY = 429 "channel_busy", "Too many posts were sent to this channel", "Retry after the time in the `Retry-After` header. All web users share the channel's \
         hourly airtime, and each account can post 10 times per hour.";
    /// The account has tried too many keys for its virtual node.
    TOO_MANY_KEY_CHANGES = 429 "too_many_key_changes", "The account has changed its node key too many times",
        "The node key is the key pair that identifies the account on the radio mesh. Keep using \
         the current key.";
    /// The account stores the maximum number of messages.
    ACCOUNT_FULL = 429 "account_full", "The account's message storage is full", "Delete old messages, or wait until they expire after 90 days.";
    /// The radio's hourly limit for messages from web users is reached.
    NODE_RATE_LIMITED = 429 "node_rate_limited", "Too many messages were sent to this radio", "Retry later. A radio accepts 10 messages per hour from all web users combined.";
    /// The radio has the maximum number of pending messages.
    NODE_QUEUE_FULL = 429 "node_queue_full", "Too many messages are queued for this radio", "Retry after the radio has acknowledged the messages that are already queued for it.";
}
