// Formats message statuses, failure reasons, times and distances for display.

import { renderStatusLabel } from "../chat-view.js";
import { errorMessage } from "../errors.js";
import { translate } from "../i18n.js";
import { relayNow } from "./clock.js";

const language = document.documentElement.lang;
const dateFormat = new Intl.DateTimeFormat(language, { dateStyle: "medium" });
const relativeTimeFormat = new Intl.RelativeTimeFormat(language, { numeric: "auto" });
const distanceFormat = new Intl.NumberFormat(language, {
  style: "unit",
  unit: "kilometer",
  maximumSignificantDigits: 2,
});
const [MINUTE, HOUR, DAY] = [60, 3600, 86_400];

// The icon and label for each message state, and for the variants that `displayedState` returns.
const STATUSES = {
  WRITTEN: ["…", translate("status_sending")],
  PENDING: ["…", translate("status_sending")],
  QUEUED: ["✓", translate("status_queued")],
  TRANSMITTED: ["✓✓", translate("status_transmitted")],
  DELIVERED: ["✓✓", translate("status_delivered")],
  WAITING: ["◷", translate("status_waiting")],
  DELIVERED_LATE: ["✓✓", translate("status_delivered_late")],
  FAILED: ["✗", translate("status_failed")],
  RECEIVED: ["", translate("status_received")],
};

// Explanations for a failed or delayed message. A reason that is also an error code has its sentence
// in errors.js, unless a message needs other words.
const REASON_MESSAGES = {
  no_acknowledgement: translate("reason_no_response"),
  no_gateway: translate("reason_no_gateway"),
  key_unknown: translate("reason_key_unknown"),
  not_readable: translate("reason_decryption_failed"),
  unknown_node: translate("reason_unknown_radio"),
  new_key: translate("reason_key_changed"),
  key_changed: translate("reason_old_key"),
  packet_used: translate("reason_packet_id_in_use"),
  node_busy: translate("reason_radio_busy"),
  node_full: translate("reason_radio_busy"),
  refused: translate("reason_refused"),
  rate_limited: translate("reason_rate_limited"),
  validation_failed: translate("reason_invalid_text"),
};

// Formats the date of a Unix time in milliseconds.
export const formatDate = (timestamp) => dateFormat.format(timestamp);

// Formats a Unix time in seconds as a relative time, such as "5 minutes ago".
export function formatTimeAgo(seconds) {
  const elapsed = Math.max(0, relayNow() / 1000 - seconds);
  const [unit, size] = elapsed < HOUR ? ["minute", MINUTE] : elapsed < DAY ? ["hour", HOUR] : ["day", DAY];
  return relativeTimeFormat.format(-Math.floor(elapsed / size), unit);
}

const ARROWS = ["↑", "↗", "→", "↘", "↓", "↙", "←", "↖"];
const EARTH_RADIUS_KM = 6371;

// Formats the great-circle distance and compass bearing between two positions. A position is
// `[latitude, longitude]` in degrees.
export function formatDistanceAndBearing(from, to) {
  const [[fromLatitude, fromLongitude], [toLatitude, toLongitude]] = [from, to].map((position) =>
    position.map((angle) => (angle * Math.PI) / 180),
  );
  const [{ sin, cos }, deltaLongitude] = [Math, toLongitude - fromLongitude];
  const haversine =
    sin((toLatitude - fromLatitude) / 2) ** 2 + cos(fromLatitude) * cos(toLatitude) * sin(deltaLongitude / 2) ** 2;
  const northward = cos(fromLatitude) * sin(toLatitude) - sin(fromLatitude) * cos(toLatitude) * cos(deltaLongitude);
  const bearing = (Math.atan2(sin(deltaLongitude) * cos(toLatitude), northward) * 180) / Math.PI;
  const degrees = Math.round(bearing + 360) % 360;
  return `${distanceFormat.format(2 * EARTH_RADIUS_KM * Math.asin(Math.sqrt(haversine)))} ${ARROWS[Math.round(degrees / 45) % 8]} ${degrees}°`;
}

export const formatLastHeard = ({ last_heard }) =>
  last_heard ? translate("last_seen", { ago: formatTimeAgo(last_heard) }) : "";

// A later release may add states.
const lookUpStatus = (state) => STATUSES[state] ?? ["?", translate("status_unknown")];

export const statusLabel = (state) => lookUpStatus(state)[1];

export const reasonMessage = (reason) => REASON_MESSAGES[reason] ?? errorMessage({ code: reason });

function displayedState({ state, states, is_waiting_for_radio }) {
  if (is_waiting_for_radio) return "WAITING";
  const isLate = state === "DELIVERED" && states.some((step) => step.state === "FAILED");
  return isLate ? "DELIVERED_LATE" : state;
}

export function renderStatus(message) {
  const state = displayedState(message);
  return renderStatusLabel(state, ...lookUpStatus(state));
}
