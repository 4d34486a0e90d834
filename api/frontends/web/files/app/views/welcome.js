// The screen of a device that has no user yet. Loading it changes nothing on the relay.

import { $, createElement } from "../../dom.js";
import { translate } from "../../i18n.js";
import { cleanName, parseLink } from "../formats.js";
import { readPhrase } from "../messenger.js";
import { discoverRelay } from "../session.js";
import { bind, showScreen } from "./forms.js";
import { withLabels } from "./labels.js";

// Returns a text about the group that a link names.
export function withGroupName(text, { name, from }) {
  const label = (name, fallback) => createElement("b", createElement("bdi", cleanName(name) || fallback));
  return withLabels(text, {
    name: label(name, translate("unnamed_group")),
    from: label(from, translate("unnamed_user")),
  });
}

// Lets the visitor create a user or enter a recovery phrase. Resolves when the device has a user,
// to `{ phrase }` after a sign-in, and to `{ join }` if the visitor has agreed to join a group.
export async function welcome(messenger) {
  const { account, history } = messenger;
  const { registration, allowsGuests } = await discoverRelay().catch(() => ({}));
  // After a failure, the visitor can replace an invitation that has expired.
  let hasFailed = false;
  // A friend's link can arrive before the invitation, and is followed after the registration.
  const render = async () => {
    const links = [parseLink($("#invitation").value), parseLink(location.hash)];
    const link = (account.pendingLink = links.find(({ user, join }) => user || join) ?? account.pendingLink);
    const isGuest = Boolean(link?.join);
    $("#welcome-text").replaceChildren(
      isGuest ? withGroupName(translate("join_description"), link) : translate("app_description"),
    );
    $("#register button").textContent = isGuest ? translate("join_group") : translate("create_account");
    const isAdmitted = links[1].invited || (links[1].join && allowsGuests);
    $("#invitation-field").hidden = registration !== "invite" || Boolean(isAdmitted && !hasFailed);
    await history.save();
    return { invite: links[0].invited ?? links[1].invited, join: link?.join };
  };
  const readHash = () => {
    if (parseLink(location.hash).invited) $("#invitation").value = location.href;
    return render();
  };
  addEventListener("hashchange", readHash);
  $("#invitation").oninput = render;
  await readHash();
  const result = await new Promise((resolve) => {
    bind($("#register"), async () => {
      const { invite, join } = await render();
      const admission = { invite, join: invite || !allowsGuests ? undefined : join };
      await messenger.createUser($("#first-name").value, admission).catch(async (error) => {
        hasFailed = true;
        await render();
        throw error;
      });
      resolve({ join });
    });
    bind($("#sign-in"), async () => {
      const phrase = await readPhrase($("#phrase-input").value);
      await messenger.signIn(phrase);
      resolve({ phrase });
    });
    showScreen("welcome");
    $("#first-name").focus();
  });
  removeEventListener("hashchange", readHash);
  $("#sign-in").reset();
  return result;
}
