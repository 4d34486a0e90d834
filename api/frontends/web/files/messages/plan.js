// The plan dialog: the current plan, remaining quota, purchases and receipts.

import { bindAction } from "../actions.js";
import { $, createElement, downloadText } from "../dom.js";
import { errorMessage } from "../errors.js";
import { translate } from "../i18n.js";
import { relayNow } from "./clock.js";
import { formatDate } from "./format.js";

// Interval between payment checks while the dialog is open.
const POLL_INTERVAL_MS = 5000;
const DAY_SECONDS = 86_400;
// Warn the user this long before the plan expires.
const EXPIRY_WARNING_SECONDS = 7 * DAY_SECONDS;

const formatPrice = ({ amount, price, currency }) => `${amount ?? price} ${currency}`;
const formatPurchase = ({ plan, months }) => `${plan}, ${translate("months", { count: months })}`;

function formatReceipt(order) {
  const lines = [document.title, translate("receipt"), formatDate(order.at), formatPurchase(order), formatPrice(order)];
  return [...lines, order.order_id, ""].join("\n");
}

function showError(error) {
  $("#plan-error").textContent = errorMessage(error);
  $("#plan-error").scrollIntoView({ block: "nearest" });
}

// Returns a button whose errors appear inside the dialog.
function renderButton(label, className, action, question) {
  const button = createElement("button", label, className);
  const run = () => {
    $("#plan-error").textContent = "";
    return action();
  };
  bindAction(button, run, { question, onError: showError });
  return button;
}

// Returns a function that fills `list` with one row for each item. The row of an unchanged item stays
// in place, so that an update takes neither the focus nor a click away from its buttons.
function keepRows(list, renderRow) {
  let rows = new Map();
  return (items) => {
    const entries = items.map((item) => [JSON.stringify(item), item]);
    rows = new Map(entries.map(([key, item]) => [key, rows.get(key) ?? renderRow(item)]));
    const wanted = [...rows.values()];
    for (const row of [...list.children]) if (!wanted.includes(row)) row.remove();
    wanted.forEach(
      (row, index) => row === list.children[index] || list.insertBefore(row, list.children[index] ?? null),
    );
  };
}

function initCurrentPlan(mailbox) {
  const openButton = $("#open-plan");
  const showRadios = keepRows($("#plan-radios"), ({ nodeId, name, isShared, isConfirmed }) => {
    const row = createElement("li", name ?? nodeId);
    if (name) row.append(createElement("small", nodeId));
    if (isShared) row.append(createElement("small", translate("plan_shared_radio")));
    const command = `LINK ${mailbox.account.nodeId}`;
    if (!isConfirmed) row.append(createElement("small", translate("plan_unconfirmed_radio", { command })));
    if (isShared) return row;
    const question = translate("plan_remove_confirm", { name: name ?? nodeId });
    row.append(renderButton(translate("remove"), "secondary", () => mailbox.setInPlan(nodeId, false), question));
    return row;
  });
  const render = () => {
    const { plan, until, messages_left, answers_left, resting: pausedPlans, webhooks_off } = mailbox.plan ?? {};
    openButton.hidden = !plan;
    if (!plan) return;
    const expiresSoon = until && until - relayNow() / 1000 < EXPIRY_WARNING_SECONDS;
    const counted = (count) => ({ count: mailbox.isPlanCurrent ? count : translate("count_unknown") });
    const remaining = messages_left === null ? "" : translate("messages_left", counted(messages_left));
    openButton.textContent = expiresSoon
      ? translate("plan_expires", { date: formatDate(1000 * until) })
      : remaining || plan.name;
    const formatValidity = (name, until) => translate("plan_until", { name, date: formatDate(1000 * until) });
    const description = [until ? formatValidity(plan.name, until) : plan.name];
    let end = until;
    for (const { plan, seconds } of pausedPlans) description.push(formatValidity(plan, (end += seconds)));
    description.push(remaining);
    if (answers_left !== null) description.push(translate("replies_left", counted(answers_left)));
    if (plan.nodes) description.push(translate("plan_radios", { count: plan.nodes }));
    if (webhooks_off) description.push((openButton.textContent = translate("webhook_disabled")));
    $("#current-plan").textContent = description.filter(Boolean).join("\n");
    const { nodes, shared_nodes = [], confirmed_nodes } = mailbox.plan;
    const describeRadio = (nodeId, index) => ({
      nodeId,
      name: mailbox.nodes.find(({ node_id }) => node_id === nodeId)?.long_name,
      isShared: index >= nodes.length,
      isConfirmed: confirmed_nodes?.includes(nodeId) !== false,
    });
    showRadios([...nodes, ...shared_nodes].map(describeRadio));
  };
  for (const type of ["plan", "nodes"]) mailbox.addEventListener(type, render);
}

function renderOpenOrder(orders, order) {
  const row = createElement("li", createElement("b", `${formatPurchase(order)} · ${formatPrice(order)}`));
  row.dataset.order = order.order_id;
  if (order.checkout) {
    const src = `page/code.svg?text=${encodeURIComponent(order.checkout)}`;
    const image = { src, alt: translate("payment_qr_code"), width: 180, height: 180 };
    const link = { href: order.checkout, target: "_blank", rel: "noopener" };
    row.append(Object.assign(createElement("img"), image), Object.assign(createElement("a", translate("pay")), link));
  }
  const cancel = () => orders.cancel(order.order_id);
  row.append(
    Object.assign(createElement("p"), { role: "status" }),
    renderButton(translate("order_cancel"), "secondary", cancel, translate("order_cancel_confirm")),
  );
  return row;
}

function renderReceipt(order) {
  const row = createElement("li", `${formatDate(order.at)} · ${order.plan} · ${formatPrice(order)}`);
  const download = () => downloadText(`${order.order_id}.txt`, formatReceipt(order));
  if (order.state === "paid") row.append(renderButton(translate("receipt"), "secondary", download));
  else if (order.state === "odd") row.append(createElement("small", translate("payment_mismatch"), "error"));
  else if (order.is_canceled) row.append(createElement("small", translate("order_canceled")));
  else row.append(createElement("small", translate("payment_expired"), "error"));
  return row;
}

function initOrders({ orders }) {
  const showOpen = keepRows($("#payment"), (order) => renderOpenOrder(orders, order));
  const showClosed = keepRows($("#receipts"), renderReceipt);
  const render = () => {
    const { open = [], closed = [] } = Object.groupBy(orders.list(), ({ state }) =>
      state === "open" ? state : "closed",
    );
    showOpen(open);
    showClosed(closed);
    for (const row of $("#payment").children) {
      const status = orders.unchecked.has(row.dataset.order)
        ? translate("payment_unknown")
        : translate("payment_pending");
      if ($("p", row).textContent !== status) $("p", row).textContent = status;
    }
  };
  orders.addEventListener("change", render);
  return render;
}

// Returns a function that loads and shows the plans that can be bought.
function initOffers(mailbox) {
  const [section, monthsInput] = [$("#offers"), $("#months")];
  let offers = [];
  // Explains how buying an offer affects the current paid plan.
  const describePurchase = ({ name }) => {
    const { plan, until } = mailbox.plan ?? {};
    if (!until) return "";
    return name === plan.name ? translate("buy_same_plan") : translate("buy_other_plan", { name: plan.name });
  };
  const buy = async ({ name }) => {
    if (!monthsInput.reportValidity()) return;
    const orderId = await mailbox.orders.place(name, monthsInput.valueAsNumber);
    $(`[data-order="${orderId}"]`)?.scrollIntoView({ block: "nearest" });
  };
  const showOffers = keepRows($("ul", section), (offer) => {
    const messages =
      offer.messages === null ? translate("unlimited") : translate("messages_per_month", { count: offer.messages });
    const nodes = offer.nodes && translate("plan_radios", { count: offer.nodes });
    const description = createElement("span", [messages, nodes, offer.effect].filter(Boolean).join("\n"));
    description.prepend(createElement("b", `${offer.name} · ${formatPrice(offer)}`));
    const row = createElement("li", description);
    row.append(renderButton(translate("buy"), "", () => buy(offer)));
    return row;
  });
  const render = () => {
    section.hidden = !offers.length;
    showOffers(offers.map((offer) => ({ ...offer, effect: describePurchase(offer) })));
  };
  mailbox.addEventListener("plan", render);
  return async () => {
    const { plans, currency } = await mailbox.relay.fetchJson("GET", "mesh/plans");
    offers = currency ? plans.filter((plan) => plan.price).map((plan) => ({ ...plan, currency })) : [];
    render();
  };
}

export function initPlanDialog(mailbox) {
  const [dialog, { orders }] = [$("#plan-dialog"), mailbox];
  initCurrentPlan(mailbox);
  const [renderOrders, loadOffers] = [initOrders(mailbox), initOffers(mailbox)];
  let timer;
  // If a request fails, the dialog shows the quota or the payment status as unknown.
  const update = () => Promise.allSettled([mailbox.refreshPlan(), orders.reload(), orders.checkPayments()]);

  $("#open-plan").onclick = () => {
    $("#plan-error").textContent = "";
    dialog.showModal();
    renderOrders();
    loadOffers().catch(showError);
    update();
    timer = setInterval(update, POLL_INTERVAL_MS);
  };
  dialog.onclose = () => clearInterval(timer);
  $(".close", dialog).onclick = () => dialog.close();
  // The relay changes the plan a moment after the order.
  orders.addEventListener("payment", () => [0, POLL_INTERVAL_MS].forEach((ms) => setTimeout(mailbox.refreshPlan, ms)));
  // The user may be returning from the checkout page.
  Promise.allSettled([orders.reload(), orders.checkPayments()]);
}
