// Maps the relay's error codes to translated messages. The relay's own error text is in English and
// is written for developers.

import { translate } from "./i18n.js";

// The error codes from docs/reference/errors.md that a correct client can receive.
const MESSAGES_BY_CODE = [
  [
    translate("error_unavailable"),
    ["unavailable", "overloaded", "storage_failed", "connection_limit", "internal", "unreachable"],
  ],
  [translate("error_rate_limited"), ["rate_limited", "too_many_registrations"]],
  [translate("error_too_large"), ["content_too_large", "body_too_large"]],
  [translate("error_storage_full"), ["no_space", "mailbox_full", "sender_quota_exceeded", "file_quota_exceeded"]],
  [translate("error_not_allowed"), ["feature_disabled", "registration_closed", "device_banned", "address_banned"]],
  [translate("error_clock_skew"), ["timestamp_skewed"]],
  [translate("error_content_lost"), ["file_lost"]],
];

// Returns the message to show for an error response, an error frame or an exception. Falls back to
// the error's own text if its code has no translation.
export function errorMessage(problem) {
  const [message] = MESSAGES_BY_CODE.find(([, codes]) => codes.includes(problem.code)) ?? [];
  return message ?? problem.detail ?? problem.message;
}

// A failed request. `code` is the relay's error code, or `unreachable` if there was no response or
// the response came from a proxy.
export class RequestError extends Error {
  constructor(message, code) {
    super(message);
    this.code = code;
  }
}

// Fetches `url` and returns the body as parsed by `readBody`. Throws a `RequestError` if the
// request fails or the body is incomplete.
export async function request(url, options, readBody = (response) => response.json()) {
  const rejectUnreachable = (error) => Promise.reject(new RequestError(error.message, "unreachable"));
  const response = await fetch(url, options).catch(rejectUnreachable);
  if (response.ok) return readBody(response).catch(rejectUnreachable);
  // A reverse proxy may enforce its own size limit and respond without an error code.
  const fallbackCode = response.status === 413 ? "body_too_large" : "unreachable";
  const { detail = response.statusText, code = fallbackCode } = await response.json().catch(() => ({}));
  throw new RequestError(detail, code);
}
