// The account's orders for plans. The relay has the list, and the browser only keeps a copy.

import { relayNow } from "./clock.js";
import { coalesce } from "./coalesce.js";
import { store } from "./store.js";

const PATH = "billing/invoices";

/**
 * An order of the API, with the time of its creation in Unix milliseconds.
 * @typedef {object} Order
 * @property {string} order_id
 * @property {string} plan
 * @property {number} months
 * @property {"open" | "paid" | "over" | "odd"} state
 * @property {number} at
 */

/**
 * @typedef {object} Relay
 * @property {(method: string, path: string, body?: object, waitMs?: number, key?: string) => Promise<any>} request
 */

/**
 * Returns an error handler that ignores the responses with this status.
 * @param {number} status
 */
const ignoreStatus = (status) => (/** @type {any} */ error) => {
  if (error.status !== status) throw error;
};

/** Dispatches "change" whenever the orders may have changed, and "payment" if the plan may have. */
export class Orders extends EventTarget {
  #relay;
  /** @type {Map<string, Order>} */
  #byId;
  /**
   * The idempotency key of each purchase that has not succeeded yet.
   * @type {Map<string, string>}
   */
  #keys = new Map();
  /**
   * The open orders for which the relay or its billing server did not respond.
   * @type {Set<string>}
   */
  unchecked = new Set();

  /**
   * @param {Relay} relay
   * @param {Order[]} stored
   */
  constructor(relay, stored) {
    super();
    this.#relay = relay;
    this.#byId = new Map(stored.map((order) => [order.order_id, order]));
  }

  /** Returns the orders, newest first. */
  list() {
    return [...this.#byId.values()].sort((a, b) => b.at - a.at);
  }

  /** Loads the orders from the relay. */
  reload = coalesce(async () => {
    const known = this.list();
    // During an upgrade, a node of the previous release has no list.
    const { orders = [] } = (await this.#relay.request("GET", PATH).catch(ignoreStatus(405))) ?? {};
    const listed = new Set(orders.map((/** @type {Order} */ order) => order.order_id));
    for (const order of orders) this.#update(order);
    await this.#save();
    // The relay lists an order of the previous release once that order was requested by its id.
    for (const { order_id, state } of known.filter(({ order_id }) => !listed.has(order_id))) {
      const order =
        state !== "over" && (await this.#relay.request("GET", `${PATH}/${order_id}`).catch(ignoreStatus(404)));
      if (order) this.#update(order);
      else if (state !== "paid") this.#byId.delete(order_id);
      await this.#save();
    }
  });

  /** Has the relay ask its billing server about each open order, which can take 10 s each. */
  checkPayments = coalesce(async () => {
    for (const { order_id } of this.list().filter(({ state }) => state === "open")) {
      const order = await this.#relay.request("GET", `${PATH}/${order_id}`).catch(() => undefined);
      if (order && !order.check_failed) this.unchecked.delete(order_id);
      else this.unchecked.add(order_id);
      if (order && order.state !== "open") await this.reload();
      this.dispatchEvent(new Event("change"));
    }
  });

  /**
   * Orders a plan, unless the same order is already waiting for its payment.
   * @param {string} plan
   * @param {number} months
   * @returns {Promise<string>} The id of the order.
   */
  async place(plan, months) {
    const waiting = this.list().find((it) => it.state === "open" && it.plan === plan && it.months === months);
    if (waiting) return waiting.order_id;
    const purchase = `${months} ${plan}`;
    if (!this.#keys.has(purchase)) this.#keys.set(purchase, crypto.randomUUID());
    const order = await this.#relay.request("POST", PATH, { plan, months }, 0, this.#keys.get(purchase));
    this.#keys.delete(purchase);
    if (!this.#byId.has(order.order_id)) this.#update({ ...order, plan, months, state: "open", at: relayNow() });
    await this.#save();
    return order.order_id;
  }

  /** @param {string} orderId */
  async cancel(orderId) {
    await this.#relay.request("DELETE", `${PATH}/${orderId}`);
    await this.reload();
  }

  /** @param {Order & { created?: number }} order */
  #update({ created, ...order }) {
    const previous = this.#byId.get(order.order_id);
    this.#byId.set(order.order_id, { ...previous, ...order, ...(created && { at: 1000 * created }) });
    const wasPaid = previous?.state === "paid";
    if (previous && wasPaid !== (order.state === "paid")) this.dispatchEvent(new Event("payment"));
  }

  async #save() {
    this.dispatchEvent(new Event("change"));
    await store.put({ orders: this.list() });
  }
}
