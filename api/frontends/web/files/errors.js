// Maps the relay's error codes to translated messages. The relay's own error text is in English and
// is written for developers.

import { translate } from "./i18n.js";

// The error codes from docs/reference/errors.md and from the TypeScript SDK that a correct client
// can receive.
const MESSAGES_BY_CODE = [
  [
    translate("error_unavailable"),
    ["unavailable", "overloaded", "storage_failed", "connection_limit", "internal", "unreachable"],
  ],
  [translate("error_rate_limited"), ["rate_limited", "too_many_registrations"]],
  [translate("error_too_large"), ["content_too_large", "body_too_large"]],
  [translate("error_storage_full"), ["no_space", "network_quota_exceeded", "mailbox_full", "sender_quota_exceeded", "file_quota_exceeded"]],
  [translate("error_not_allowed"), ["feature_disabled", "registration_closed", "device_banned", "address_banned"]],
  [translate("error_clock_skew"), ["timestamp_skewed"]],
  [translate("error_content_lost"), ["file_lost", "content_lost"]],
  [translate("sender_unverified"), ["unknown_contact", "contact_conflict", "not_encrypted", "decryption_failed", "too_old"]],
];

// Returns the message to show for an exception. Falls back to the error's own text if its code has
// no translation.
export function errorMessage(error) {
  const [message] = MESSAGES_BY_CODE.find(([, codes]) => codes.includes(error.code)) ?? [];
  return message ?? error.message;
}
