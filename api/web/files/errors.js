// Why the relay did not do something, in the reader's language. Its own words are English, and for programmers.

import { translate } from "./i18n.js";

// By the codes of docs/reference/mosa-http.md: those that a phone can meet without a mistake of its own.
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

// `problem` is the relay's answer, its frame, or an error; what has no words here keeps its own.
export function errorMessage(problem) {
  const [message] = MESSAGES_BY_CODE.find(([, codes]) => codes.includes(problem.code)) ?? [];
  return message ?? problem.detail ?? problem.message;
}

// `code` is the relay's, or `silent` where nothing or only a proxy answers.
export class RequestError extends Error {
  constructor(message, code) {
    super(message);
    this.code = code;
  }
}

// The body of what is fetched, as `read` takes it; fails as `Refused` unless all of it came.
export async function request(url, options, readBody = (response) => response.json()) {
  const rejectUnreachable = (error) => Promise.reject(new RequestError(error.message, "unreachable"));
  const response = await fetch(url, options).catch(rejectUnreachable);
  if (response.ok) return readBody(response).catch(rejectUnreachable);
  // A proxy has a limit of its own.
  const fallbackCode = response.status === 413 ? "body_too_large" : "unreachable";
  const { detail = response.statusText, code = fallbackCode } = await response.json().catch(() => ({}));
  throw new RequestError(detail, code);
}
