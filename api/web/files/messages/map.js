// Where radios are that say so. The map's tiles come from a server that the operator names, and only once somebody opens
// the map: that server sees who looks, and where.

import { $, element } from "../dom.js";

// How wide and high a tile is, in pixels.
const TILE = 256;
const [FARTHEST, CLOSEST] = [1, 18];
// Nobody begins closer.
const CLOSE = 14;
// What a key moves the map by, how far a finger goes before it does, and a wheel before the map comes closer: in pixels.
const [STEP, SLIP, NOTCH] = [80, 6, 100];
const KEYS = { ArrowLeft: [-STEP, 0], ArrowRight: [STEP, 0], ArrowUp: [0, -STEP], ArrowDown: [0, STEP] };

const within = (low, value, high) => Math.min(high, Math.max(low, value));

// How far to the north and to the south the map goes, in degrees.
const END = 85;

// Degrees to the north and to the east in parts of the map, from its left and from its top (Web Mercator).
const project = ([north, east]) => [
  east / 360 + 0.5,
  0.5 - Math.asinh(Math.tan((within(-END, north, END) * Math.PI) / 180)) / (2 * Math.PI),
];

export function showMap(mailbox) {
  const [dialog, open] = [$("#map"), $("#open-map")];
  const { tiles } = dialog.dataset;
  const [view, closer, farther] = [$("div", dialog), $("#closer"), $("#farther")];
  let [zoom, middle, turned] = [FARTHEST, [0.5, 0.5], 0];
  // Where a finger was last, and whether it has moved the map.
  let [last, isMoved] = [undefined, false];
  let signs = [];
  const images = new Map();

  const radios = () => mailbox.nodes.filter(({ position }) => position);
  const width = () => TILE * 2 ** zoom;

  const drawTile = (column, row) => {
    const image = element("img");
    const count = 2 ** zoom;
    const around = ((column % count) + count) % count;
    image.alt = "";
    // Tile servers want to know which page it is for; no more than its address.
    image.referrerPolicy = "origin";
    image.src = tiles.replace("{z}", zoom).replace("{x}", around).replace("{y}", row);
    view.prepend(image);
    return image;
  };
  const draw = () => {
    const size = [view.clientWidth, view.clientHeight];
    const corner = middle.map((part, axis) => part * width() - size[axis] / 2);
    const put = ({ style }, place) => {
      [style.left, style.top] = place.map((part, axis) => `${Math.round(part - corner[axis])}px`);
    };
    const [[left, right], [top, bottom]] = corner.map((begin, axis) => [
      Math.floor(begin / TILE),
      Math.floor((begin + size[axis]) / TILE),
    ]);
    const old = new Set(images.keys());
    for (let row = Math.max(0, top); row <= Math.min(bottom, 2 ** zoom - 1); row++) {
      for (let column = left; column <= right; column++) {
        const name = `${zoom}/${column}/${row}`;
        if (!old.delete(name)) images.set(name, drawTile(column, row));
        put(images.get(name), [column * TILE, row * TILE]);
      }
    }
    for (const name of old) {
      images.get(name).remove();
      images.delete(name);
    }
    for (const [sign, place] of signs) put(sign, place.map((part) => part * width()));
    [closer.disabled, farther.disabled] = [zoom === CLOSEST, zoom === FARTHEST];
  };
  const move = (by) => {
    const [x, y] = middle.map((part, axis) => part + by[axis] / width());
    middle = [x, within(0, y, 1)];
    draw();
  };
  const change = (by) => {
    zoom = within(FARTHEST, zoom + by, CLOSEST);
    draw();
  };
  // All of them, as close as they fit.
  const show = () => {
    const shown = radios();
    const [start] = project(shown[0].position);
    signs = shown.map((radio) => {
      const sign = element("a", radio.short_name, "sign");
      [sign.href, sign.title, sign.ariaLabel] = [`#${radio.node_id}`, radio.long_name, radio.long_name];
      const [x, y] = project(radio.position);
      // On the same side of the date line as the first.
      return [sign, [x - Math.round(x - start), y]];
    });
    images.clear();
    view.replaceChildren(...signs.map(([sign]) => sign));
    const ends = [0, 1].map((axis) => {
      const parts = signs.map(([, place]) => place[axis]);
      return [Math.min(...parts), Math.max(...parts)];
    });
    middle = ends.map(([low, high]) => (low + high) / 2);
    const room = [view.clientWidth, view.clientHeight].map((size) => size - 2 * STEP);
    const fits = () => ends.every(([low, high], axis) => (high - low) * width() <= room[axis]);
    for (zoom = CLOSE; zoom > FARTHEST && !fits(); ) zoom--;
    draw();
  };

  const offer = () => (open.hidden = !tiles || !radios().length);
  mailbox.addEventListener("nodes", offer);
  offer();
  open.onclick = () => {
    dialog.showModal();
    show();
  };
  $(".close", dialog).onclick = () => dialog.close();
  closer.onclick = () => change(1);
  farther.onclick = () => change(-1);
  addEventListener("resize", () => dialog.open && draw());
  view.onclick = (event) => {
    // The end of a movement points at nobody. By keyboard there is none.
    if (isMoved && event.detail) event.preventDefault();
    else if (event.target.closest("a")) dialog.close();
  };
  view.onkeydown = (event) => {
    if (!KEYS[event.key]) return;
    event.preventDefault();
    move(KEYS[event.key]);
  };
  // Whom the keyboard comes to is shown.
  view.addEventListener("focusin", ({ target }) => {
    const [, place] = signs.find(([sign]) => sign === target && sign.matches(":focus-visible")) ?? [];
    if (!place) return;
    middle = place;
    draw();
  });
  view.onwheel = (event) => {
    event.preventDefault();
    turned += event.deltaY;
    if (Math.abs(turned) < NOTCH) return;
    change(-Math.sign(turned));
    turned = 0;
  };
  view.ondragstart = () => false;
  view.onpointerdown = ({ isPrimary, clientX, clientY }) => {
    if (isPrimary) [last, isMoved] = [[clientX, clientY], false];
  };
  view.onpointerup = view.onpointercancel = ({ isPrimary }) => {
    if (isPrimary) last = undefined;
  };
  view.onpointermove = ({ isPrimary, pointerId, clientX, clientY }) => {
    if (!last || !isPrimary) return;
    const by = [last[0] - clientX, last[1] - clientY];
    // A finger that only points at a radio slips a little.
    if (!view.hasPointerCapture(pointerId) && Math.hypot(...by) < SLIP) return;
    view.setPointerCapture(pointerId);
    [last, isMoved] = [[clientX, clientY], true];
    move(by);
  };
}
