// The relay's time. The relay dates all messages and radios, and a phone's clock may be wrong.

// The relay reports whole seconds, and its response takes time. A smaller difference is no evidence
// of a wrong clock.
const MIN_OFFSET_MS = 5000;

let offsetMs = 0;

/** Returns the Unix time in milliseconds. This is the device's time until the relay has responded. */
export const relayNow = () => Date.now() + offsetMs;

/** @param {number} seconds The Unix time that the relay has just reported. */
export function setRelayTime(seconds) {
  const difference = 1000 * seconds - Date.now();
  offsetMs = Math.abs(difference) >= MIN_OFFSET_MS ? difference : 0;
}
