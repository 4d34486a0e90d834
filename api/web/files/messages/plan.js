// What the account may, what is left of it, and how to get more.

import { $, attempt, element, save } from "../dom.js";
import { say } from "../i18n.js";
import { day } from "./format.js";

// How often it asks whether somebody has paid.
const EVERY = 5000;
const DAY = 86_400;
// How long before its end a plan is worth a word, in seconds.
const SOON = 7 * DAY;

const price = ({ amount, price, currency }) => `${amount ?? price} ${currency}`;
const isOver = (state) => state !== "open";

function receipt(order) {
  const { plan, months, at, order_id } = order;
  const lines = [document.title, say("receipt"), day(at), `${plan}, ${say("months", { count: months })}`, price(order)];
  return [...lines, order_id, ""].join("\n");
}

export function showPlan(mailbox) {
  const [dialog, link, pay, buy] = [$("#plans"), $("#plan"), $("#pay"), $("#buy")];
  let timer;

  const showOwn = () => {
    const { plan, until, messages_left, answers_left, nodes, resting, webhooks_off } = mailbox.plan ?? {};
    link.hidden = !plan;
    if (!plan) return;
    const isEnding = until && until - Date.now() / 1000 < SOON;
    const left = messages_left === null ? "" : say("left", { count: messages_left });
    link.textContent = isEnding ? say("plan_ends", { day: day(1000 * until) }) : left || plan.name;
    const lasts = (name, until) => say("plan_until", { name, day: day(1000 * until) });
    const about = [until ? lasts(plan.name, until) : plan.name];
    let end = until;
    for (const { plan, seconds } of resting) about.push(lasts(plan, (end += seconds)));
    about.push(left);
    if (answers_left !== null) about.push(say("answers_left", { count: answers_left }));
    if (plan.nodes) about.push(say("plan_nodes", { count: plan.nodes }));
    if (webhooks_off) about.push((link.textContent = say("webhooks_off")));
    $("#own-plan").textContent = about.filter(Boolean).join("\n");
    $("#named").replaceChildren(...nodes.map(drawNamed));
  };
  const drawNamed = (nodeId) => {
    const radio = mailbox.nodes.find(({ node_id }) => node_id === nodeId);
    const [row, remove] = [element("li", radio?.long_name ?? nodeId), element("button", say("remove"), "quiet")];
    remove.onclick = () => change(remove, () => mailbox.name(nodeId, false));
    row.append(remove);
    return row;
  };
  // Says what went wrong beside what was wanted.
  const tell = ({ message }) => ($("#plan-trouble").textContent = message);
  const change = (button, work) => {
    tell({ message: "" });
    attempt(button, work, tell);
  };
  // What becomes of the plan that somebody has paid for already.
  const follows = ({ name }) => {
    const { plan, until } = mailbox.plan ?? {};
    if (!until) return "";
    return name === plan.name ? say("buy_again") : say("buy_other", { name: plan.name });
  };
  const drawOffer = (offer) => {
    const [row, take] = [element("li"), element("button", say("buy"))];
    const messages = offer.messages === null ? say("unlimited") : say("a_month", { count: offer.messages });
    const nodes = offer.nodes && say("plan_nodes", { count: offer.nodes });
    const about = element("span", [messages, nodes, follows(offer)].filter(Boolean).join("\n"));
    about.prepend(element("b", `${offer.name} · ${price(offer)}`));
    take.onclick = () => change(take, () => mailbox.order(offer.name, Number($("#months").value)).then(showOrders));
    row.append(about, take);
    return row;
  };
  const showOrders = () => {
    const { orders } = mailbox;
    const open = orders.find(({ state }) => !isOver(state));
    pay.hidden = !open;
    if (open) {
      $("img", pay).src = `page/code.svg?text=${encodeURIComponent(open.checkout)}`;
      $("a", pay).href = open.checkout;
      $("#price").textContent = price(open);
    }
    $("#receipts").replaceChildren(...orders.filter(({ state }) => isOver(state)).map(drawReceipt));
  };
  const drawReceipt = (order) => {
    const row = element("li", `${day(order.at)} · ${order.plan} · ${price(order)}`);
    if (order.state === "paid") {
      const keep = element("button", say("receipt"), "quiet");
      keep.onclick = () => save(`${order.order_id}.txt`, receipt(order));
      row.append(keep);
    } else row.append(element("small", order.state === "odd" ? say("paid_odd") : say("paid_late"), "wrong"));
    return row;
  };
  const showOffers = async () => {
    const { plans, currency } = await mailbox.relay.call("GET", "mesh/plans");
    const offers = currency ? plans.filter((plan) => plan.price) : [];
    buy.hidden = !offers.length;
    $("ul", buy).replaceChildren(...offers.map((plan) => drawOffer({ ...plan, currency })));
  };

  link.onclick = () => {
    dialog.showModal();
    showOrders();
    showOffers().catch(tell);
    timer = setInterval(() => mailbox.settleOrders().then(showOrders, () => {}), EVERY);
  };
  dialog.onclose = () => clearInterval(timer);
  $(".close", dialog).onclick = () => dialog.close();
  for (const type of ["plan", "nodes"]) mailbox.addEventListener(type, showOwn);
  // Somebody comes back from the billing server's page.
  mailbox.settleOrders().catch(() => {});
}
