// A map of the radios that report their position. Tiles come from a server that the operator
// configures. That server sees the user's address and the area viewed, so tiles load only after the
// user opens the map.

import { $, createElement } from "../dom.js";

// Width and height of a tile.
const TILE_PX = 256;
const [MIN_ZOOM, MAX_ZOOM] = [1, 18];
// The map never opens at a higher zoom level than this.
const MAX_INITIAL_ZOOM = 14;
// Pan distance per arrow key, pointer movement that starts a drag, and scroll distance per zoom
// level.
const [PAN_STEP_PX, DRAG_THRESHOLD_PX, WHEEL_STEP_PX] = [80, 6, 100];
const PAN_BY_KEY = {
  ArrowLeft: [-PAN_STEP_PX, 0],
  ArrowRight: [PAN_STEP_PX, 0],
  ArrowUp: [0, -PAN_STEP_PX],
  ArrowDown: [0, PAN_STEP_PX],
};

const clamp = (low, value, high) => Math.min(high, Math.max(low, value));

// Web Mercator ends at about this latitude, north and south.
const MAX_LATITUDE = 85;

// Converts latitude and longitude to Web Mercator coordinates from 0 to 1, measured from the top
// left corner.
const project = ([latitude, longitude]) => [
  longitude / 360 + 0.5,
  0.5 - Math.asinh(Math.tan((clamp(-MAX_LATITUDE, latitude, MAX_LATITUDE) * Math.PI) / 180)) / (2 * Math.PI),
];

export function initMap(mailbox) {
  const [dialog, openButton] = [$("#map"), $("#open-map")];
  const { tiles } = dialog.dataset;
  const [view, zoomInButton, zoomOutButton] = [$("div", dialog), $("#zoom-in"), $("#zoom-out")];
  let [zoom, center, wheelDelta] = [MIN_ZOOM, [0.5, 0.5], 0];
  // The previous pointer position, and whether the pointer has dragged the map.
  let [lastPointer, wasDragged] = [undefined, false];
  let markers = [];
  const images = new Map();

  const radios = () => mailbox.nodes.filter(({ position }) => position);
  const worldSize = () => TILE_PX * 2 ** zoom;

  const createTile = (column, row) => {
    const image = createElement("img");
    const count = 2 ** zoom;
    const wrappedColumn = ((column % count) + count) % count;
    image.alt = "";
    // Tile servers require a referrer. Send only the origin.
    image.referrerPolicy = "origin";
    image.src = tiles.replace("{z}", zoom).replace("{x}", wrappedColumn).replace("{y}", row);
    view.prepend(image);
    return image;
  };
  const render = () => {
    const size = [view.clientWidth, view.clientHeight];
    const topLeft = center.map((coordinate, axis) => coordinate * worldSize() - size[axis] / 2);
    const positionElement = ({ style }, point) => {
      [style.left, style.top] = point.map((coordinate, axis) => `${Math.round(coordinate - topLeft[axis])}px`);
    };
    const [[left, right], [top, bottom]] = topLeft.map((start, axis) => [
      Math.floor(start / TILE_PX),
      Math.floor((start + size[axis]) / TILE_PX),
    ]);
    const staleTiles = new Set(images.keys());
    for (let row = Math.max(0, top); row <= Math.min(bottom, 2 ** zoom - 1); row++) {
      for (let column = left; column <= right; column++) {
        const tileKey = `${zoom}/${column}/${row}`;
        if (!staleTiles.delete(tileKey)) images.set(tileKey, createTile(column, row));
        positionElement(images.get(tileKey), [column * TILE_PX, row * TILE_PX]);
      }
    }
    for (const tileKey of staleTiles) {
      images.get(tileKey).remove();
      images.delete(tileKey);
    }
    for (const [marker, point] of markers)
      positionElement(
        marker,
        point.map((coordinate) => coordinate * worldSize()),
      );
    [zoomInButton.disabled, zoomOutButton.disabled] = [zoom === MAX_ZOOM, zoom === MIN_ZOOM];
  };
  const pan = (delta) => {
    const [x, y] = center.map((coordinate, axis) => coordinate + delta[axis] / worldSize());
    center = [x, clamp(0, y, 1)];
    render();
  };
  const zoomBy = (delta) => {
    zoom = clamp(MIN_ZOOM, zoom + delta, MAX_ZOOM);
    render();
  };
  // Shows all radios at the highest zoom level at which they fit.
  const fitToRadios = () => {
    const visibleRadios = radios();
    const [start] = project(visibleRadios[0].position);
    markers = visibleRadios.map((radio) => {
      const marker = createElement("a", radio.short_name, "avatar");
      [marker.href, marker.title, marker.ariaLabel] = [`#${radio.node_id}`, radio.long_name, radio.long_name];
      const [x, y] = project(radio.position);
      // Keep all markers on the same side of the antimeridian as the first radio.
      return [marker, [x - Math.round(x - start), y]];
    });
    images.clear();
    view.replaceChildren(...markers.map(([marker]) => marker));
    const bounds = [0, 1].map((axis) => {
      const coordinates = markers.map(([, point]) => point[axis]);
      return [Math.min(...coordinates), Math.max(...coordinates)];
    });
    center = bounds.map(([low, high]) => (low + high) / 2);
    const available = [view.clientWidth, view.clientHeight].map((size) => size - 2 * PAN_STEP_PX);
    const fits = () => bounds.every(([low, high], axis) => (high - low) * worldSize() <= available[axis]);
    for (zoom = MAX_INITIAL_ZOOM; zoom > MIN_ZOOM && !fits();) zoom--;
    render();
  };

  const updateOpenButton = () => (openButton.hidden = !tiles || !radios().length);
  mailbox.addEventListener("nodes", updateOpenButton);
  updateOpenButton();
  openButton.onclick = () => {
    dialog.showModal();
    fitToRadios();
  };
  $(".close", dialog).onclick = () => dialog.close();
  zoomInButton.onclick = () => zoomBy(1);
  zoomOutButton.onclick = () => zoomBy(-1);
  addEventListener("resize", () => dialog.open && render());
  view.onclick = (event) => {
    // Ignore the click that ends a drag. Keyboard clicks have a `detail` of 0 and always count.
    if (wasDragged && event.detail) event.preventDefault();
    else if (event.target.closest("a")) dialog.close();
  };
  view.onkeydown = (event) => {
    if (!PAN_BY_KEY[event.key]) return;
    event.preventDefault();
    pan(PAN_BY_KEY[event.key]);
  };
  // Center the map on a marker when it receives keyboard focus.
  view.addEventListener("focusin", ({ target }) => {
    const [, point] = markers.find(([marker]) => marker === target && marker.matches(":focus-visible")) ?? [];
    if (!point) return;
    center = point;
    render();
  });
  view.onwheel = (event) => {
    event.preventDefault();
    wheelDelta += event.deltaY;
    if (Math.abs(wheelDelta) < WHEEL_STEP_PX) return;
    zoomBy(-Math.sign(wheelDelta));
    wheelDelta = 0;
  };
  view.ondragstart = () => false;
  view.onpointerdown = ({ isPrimary, clientX, clientY }) => {
    if (isPrimary) [lastPointer, wasDragged] = [[clientX, clientY], false];
  };
  view.onpointerup = view.onpointercancel = ({ isPrimary }) => {
    if (isPrimary) lastPointer = undefined;
  };
  view.onpointermove = ({ isPrimary, pointerId, clientX, clientY }) => {
    if (!lastPointer || !isPrimary) return;
    const delta = [lastPointer[0] - clientX, lastPointer[1] - clientY];
    // A tap moves the pointer slightly. Do not treat that as a drag.
    if (!view.hasPointerCapture(pointerId) && Math.hypot(...delta) < DRAG_THRESHOLD_PX) return;
    view.setPointerCapture(pointerId);
    [lastPointer, wasDragged] = [[clientX, clientY], true];
    pan(delta);
  };
}
