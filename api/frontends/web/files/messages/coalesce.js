// Keeps an old response from replacing a newer one.

/**
 * Returns a function that runs `load`, but never twice at the same time. All calls during a run share
 * one further run, so each caller gets a result that is at least as new as its call.
 * @param {() => Promise<void>} load
 * @returns {() => Promise<void>}
 */
export function coalesce(load) {
  let latest = Promise.resolve();
  let isQueued = false;
  const start = () => {
    isQueued = false;
    return load();
  };
  return () => {
    if (!isQueued) latest = latest.then(start, start);
    isQueued = true;
    return latest;
  };
}
