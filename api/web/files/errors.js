// Why the relay did not do something, in the reader's language. Its own words are English, and for programmers.

import { say } from "./i18n.js";

// By the codes of docs/reference/mosa-http.md: those that a phone can meet without a mistake of its own.
const CODES = [
  [say("refused_not_now"), ["unavailable", "overloaded", "storage_failed", "connection_limit", "internal", "silent"]],
  [say("refused_too_fast"), ["rate_limited", "too_many_registrations"]],
  [say("refused_too_large"), ["content_too_large", "body_too_large"]],
  [say("refused_no_room"), ["no_space", "mailbox_full", "sender_quota_exceeded", "file_quota_exceeded"]],
  [say("refused_by_operator"), ["feature_disabled", "registration_closed", "device_banned", "address_banned"]],
  [say("refused_clock"), ["timestamp_skewed"]],
  [say("refused_lost"), ["file_lost"]],
];

// `problem` is the relay's answer, its frame, or an error; what has no words here keeps its own.
export function inWords(problem) {
  const [words] = CODES.find(([, codes]) => codes.includes(problem.code)) ?? [];
  return words ?? problem.detail ?? problem.message;
}

// `code` is the relay's, or `silent` where nothing or only a proxy answers.
export class Refused extends Error {
  constructor(message, code) {
    super(message);
    this.code = code;
  }
}

// The body of what is fetched, as `read` takes it; fails as `Refused` unless all of it came.
export async function request(url, options, read = (answer) => answer.json()) {
  const silent = (error) => Promise.reject(new Refused(error.message, "silent"));
  const answer = await fetch(url, options).catch(silent);
  if (answer.ok) return read(answer).catch(silent);
  // A proxy has a limit of its own.
  const otherwise = answer.status === 413 ? "body_too_large" : "silent";
  const { detail = answer.statusText, code = otherwise } = await answer.json().catch(() => ({}));
  throw new Refused(detail, code);
}
