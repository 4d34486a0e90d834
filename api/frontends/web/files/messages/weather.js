// The weather dialog: the latest measurements of radios with sensors.

import { $, createElement } from "../dom.js";
import { translate } from "../i18n.js";
import { relayNow } from "./clock.js";
import { formatTimeAgo } from "./format.js";

// The relay drops measurements at this age. The page does the same while it is offline.
const MAX_AGE_SECONDS = 3 * 3600;
// Radios report a few times per hour, so more frequent requests would show nothing new.
const MIN_RELOAD_INTERVAL_MS = 30_000;

const language = document.documentElement.lang;
const usesUsUnits = navigator.language.endsWith("-US");

const formatNumber = (value, unit, maximumFractionDigits = 0) =>
  new Intl.NumberFormat(language, { style: unit && "unit", unit, maximumFractionDigits }).format(value);
const formatTemperature = (celsius) =>
  usesUsUnits ? formatNumber(1.8 * celsius + 32, "fahrenheit") : formatNumber(celsius, "celsius", 1);
const formatSpeed = (metersPerSecond) =>
  usesUsUnits
    ? formatNumber(2.237 * metersPerSecond, "mile-per-hour")
    : formatNumber(3.6 * metersPerSecond, "kilometer-per-hour");
const formatRainfall = (millimeters) =>
  usesUsUnits ? formatNumber(millimeters / 25.4, "inch", 2) : formatNumber(millimeters, "millimeter", 1);

// The field, label and format of each measurement other than the temperature.
const MEASUREMENTS = [
  ["wind_speed", translate("weather_wind"), formatSpeed],
  ["wind_gust", translate("weather_gusts"), formatSpeed],
  ["wind_direction", translate("weather_wind_direction"), (degrees) => `${degrees}°`],
  ["rainfall", translate("weather_rain"), formatRainfall],
  ["humidity", translate("weather_humidity"), (percent) => formatNumber(percent, "percent")],
  ["pressure", translate("weather_pressure"), (hectopascals) => `${formatNumber(hectopascals)} hPa`],
];

function renderStation(station) {
  const [row, heading, values] = [createElement("li"), createElement("div"), createElement("dl")];
  heading.append(createElement("b", station.long_name || station.node_id));
  heading.append(createElement("time", formatTimeAgo(station.measured_at)));
  row.append(heading);
  if (station.temperature !== null) row.append(createElement("strong", formatTemperature(station.temperature)));
  for (const [field, label, format] of MEASUREMENTS) {
    if (station[field] === null) continue;
    values.append(createElement("dt", label), createElement("dd", format(station[field])));
  }
  if (values.children.length) row.append(values);
  return row;
}

export function initWeatherDialog(mailbox) {
  const [dialog, openButton] = [$("#weather"), $("#open-weather")];
  let stations = [];
  let loadedAt = -Infinity;

  const render = () => {
    const recent = stations.filter(({ measured_at }) => relayNow() / 1000 - measured_at < MAX_AGE_SECONDS);
    recent.sort((a, b) => a.long_name.localeCompare(b.long_name, language));
    openButton.hidden = !recent.length;
    $("ul", dialog).replaceChildren(...recent.map(renderStation));
  };
  const reload = async () => {
    if (performance.now() - loadedAt < MIN_RELOAD_INTERVAL_MS) return;
    loadedAt = performance.now();
    // After an error, keep the previous measurements, which show their age.
    ({ entries: stations } = await mailbox.relay.list("weather", "stations").catch(() => ({ entries: stations })));
    render();
  };

  openButton.onclick = () => {
    render();
    dialog.showModal();
    reload();
  };
  $(".close", dialog).onclick = () => dialog.close();
  mailbox.addEventListener("nodes", reload);
}
