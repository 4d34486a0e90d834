// How far a message is, and when that was, in words.

import { element } from "../dom.js";
import { say } from "../i18n.js";

const language = document.documentElement.lang;
const time = new Intl.DateTimeFormat(language, { hour: "numeric", minute: "2-digit" });
const shortDay = new Intl.DateTimeFormat(language, { day: "numeric", month: "short" });
const date = new Intl.DateTimeFormat(language, { dateStyle: "medium" });
const passed = new Intl.RelativeTimeFormat(language, { numeric: "auto" });
const length = new Intl.NumberFormat(language, { style: "unit", unit: "kilometer", maximumSignificantDigits: 2 });
const [MINUTE, HOUR, DAY] = [60, 3600, 86_400];

// Ticks and words by what the relay calls it.
const STATES = {
  WRITTEN: ["…", say("state_written")],
  PENDING: ["…", say("state_written")],
  QUEUED: ["✓", say("state_queued")],
  TRANSMITTED: ["✓✓", say("state_transmitted")],
  DELIVERED: ["✓✓", say("state_delivered")],
  FAILED: ["✗", say("state_failed")],
  RECEIVED: ["", say("state_received")],
};

// Why something is not there, and what to do about it.
const REASONS = {
  no_acknowledgement: say("reason_no_answer"),
  no_gateway: say("reason_no_gateway"),
  key_unknown: say("reason_stranger"),
  not_readable: say("reason_not_readable"),
  packet_id_in_use: say("reason_once"),
  blocked: say("reason_blocked"),
  unknown_node: say("reason_unknown"),
  node_unknown: say("reason_unknown"),
  node_rate_limited: say("reason_busy"),
  node_queue_full: say("reason_busy"),
  rate_limited: say("reason_too_fast"),
  plan_required: say("reason_plan"),
  quota_exceeded: say("reason_quota"),
  node_not_allowed: say("reason_not_named"),
  new_key: say("reason_new_key"),
  text_blocked: say("reason_refused_word"),
};

// Of milliseconds since 1970: today by the clock, else with its day.
export function when(at) {
  const isToday = new Date(at).toDateString() === new Date().toDateString();
  return isToday ? time.format(at) : `${shortDay.format(at)}, ${time.format(at)}`;
}

// The day, of milliseconds since 1970.
export const day = (at) => date.format(at);

// How long ago, of seconds since 1970.
function ago(seconds) {
  const since = Math.max(0, Date.now() / 1000 - seconds);
  const [unit, size] = since < HOUR ? ["minute", MINUTE] : since < DAY ? ["hour", HOUR] : ["day", DAY];
  return passed.format(-Math.floor(since / size), unit);
}

const ARROWS = ["↑", "↗", "→", "↘", "↓", "↙", "←", "↖"];
const EARTH_KM = 6371;

// How far it is from one place to another, and where one looks for it with north ahead. Places are degrees to the north
// and to the east.
export function way(from, to) {
  const [[north, east], [otherNorth, otherEast]] = [from, to].map((place) => place.map((angle) => (angle * Math.PI) / 180));
  const [{ sin, cos }, turn] = [Math, otherEast - east];
  const straight = sin((otherNorth - north) / 2) ** 2 + cos(north) * cos(otherNorth) * sin(turn / 2) ** 2;
  const ahead = cos(north) * sin(otherNorth) - sin(north) * cos(otherNorth) * cos(turn);
  const bearing = (Math.atan2(sin(turn) * cos(otherNorth), ahead) * 180) / Math.PI;
  const degrees = Math.round(bearing + 360) % 360;
  return `${length.format(2 * EARTH_KM * Math.asin(Math.sqrt(straight)))} ${ARROWS[Math.round(degrees / 45) % 8]} ${degrees}°`;
}

export const heard = ({ last_heard }) => (last_heard ? say("heard", { ago: ago(last_heard) }) : "");

// Releases to come may have others.
const look = (state) => STATES[state] ?? ["…", state];

export const stateOf = (state) => look(state)[1];

export const explain = (reason) => REASONS[reason] ?? say("reason_other", { reason });

export function describe({ state }) {
  const [ticks, words] = look(state);
  const shown = element("span", "", "state");
  shown.dataset.is = state;
  const drawn = element("span", ticks, "ticks");
  drawn.ariaHidden = "true";
  shown.append(drawn, " ", element("span", words, "words"));
  return shown;
}
