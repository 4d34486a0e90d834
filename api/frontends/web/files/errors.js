// Maps the relay's error codes to translated messages. The relay's own error text is in English and
// is written for developers.

import { translate } from "./i18n.js";

const STORAGE_FULL_CODES = [
  "no_space",
  "network_quota_exceeded",
  "mailbox_full",
  "sender_quota_exceeded",
  "file_quota_exceeded",
];
// The error codes from docs/reference/errors.md, the TypeScript SDK and the messenger that a correct
// client can meet, and the names of the browser's own errors.
const MESSAGES_BY_CODE = [
  [
    translate("error_unavailable"),
    ["unavailable", "overloaded", "connection_limit", "internal", "unreachable"],
  ],
  [translate("error_rate_limited"), ["rate_limited", "too_many_registrations"]],
  [translate("error_too_large"), ["content_too_large", "body_too_large"]],
  [translate("error_storage_full"), STORAGE_FULL_CODES],
  [translate("error_not_allowed"), ["feature_disabled", "registration_closed", "device_banned", "address_banned"]],
  [translate("error_clock_skew"), ["timestamp_skewed"]],
  [translate("error_content_lost"), ["file_lost", "content_lost"]],
  [translate("error_file_discarded"), ["file_discarded"]],
  [translate("error_invitation"), ["invitation_invalid"]],
  [translate("error_not_accepted"), ["not_accepted"]],
  [translate("error_invalid_link"), ["invalid_contact"]],
  [translate("name_rejected"), ["invalid_name"]],
  [translate("error_own_link"), ["own_link"]],
  [translate("error_unknown_user"), ["unknown_user"]],
  [translate("error_invalid_phrase"), ["invalid_phrase"]],
  [translate("error_not_admin"), ["not_an_admin"]],
  [translate("phrase_not_found"), ["phrase_not_found"]],
  [translate("error_link_ended"), ["link_ended"]],
  [translate("error_guest_limit"), ["guest_limit_reached"]],
  [translate("error_group_full"), ["group_full"]],
  [translate("error_unconfirmed"), ["unconfirmed"]],
  [translate("error_invalid_photo"), ["invalid_photo"]],
  [translate("error_microphone"), ["no_microphone"]],
  [translate("error_camera"), ["no_camera"]],
  [translate("error_device_removed"), ["device_removed"]],
  [translate("error_device_full"), ["QuotaExceededError"]],
  [translate("left_notice"), ["not_a_member"]],
  [translate("ended_notice"), ["group_ended"]],
  [translate("review_notice"), ["review_required"]],
  [translate("groups_broken"), ["store_corrupt", "wrong_store_key", "no_user"]],
  [translate("browser_unsupported"), ["unsupported"]],
  [translate("error_notifications_denied"), ["NotAllowedError"]],
];

// Returns whether a quota or a full disk caused an error. Retrying soon does not help.
export const isStorageFull = ({ code }) => STORAGE_FULL_CODES.includes(code);

// Returns the message to show for an exception. Falls back to the error's own text if its code has
// no translation.
export function errorMessage({ name, code, message }) {
  const [translated] = MESSAGES_BY_CODE.find(([, codes]) => codes.includes(code) || codes.includes(name)) ?? [];
  return translated ?? message ?? translate("error_generic", { reason: code });
}

// Returns an error with one of the codes above.
export const failure = (code) => Object.assign(new Error(code), { code });
