// The messaging page: an account in this browser, and texts between it and Meshtastic radios.

import { $ } from "../dom.js";
import { say } from "../i18n.js";
import { showAccount } from "./account.js";
import { Mailbox } from "./mailbox.js";
import { showMap } from "./map.js";
import { showPeople } from "./chat-list.js";
import { showPlan } from "./plan.js";
import { showTalk } from "./chat.js";
import { draw, fromWords, loadWords } from "./recovery-phrase.js";

const home = new URL(".", location.href).href.replace(/\/$/, "");

// Asks who somebody is; answers their mailbox once there is one.
function welcome() {
  const trouble = $("#trouble");
  // One account, however often somebody tries.
  const entropy = draw();
  $("#welcome").hidden = false;
  return new Promise((resolve) => {
    const submit = (form, begin) => {
      form.onsubmit = async (event) => {
        event.preventDefault();
        const button = $("button", form);
        button.disabled = true;
        trouble.textContent = "";
        try {
          const mailbox = await begin();
          if (mailbox) return resolve(mailbox);
          trouble.textContent = say("words_unknown");
        } catch (error) {
          const isOld = error.name === "NotSupportedError";
          trouble.textContent = isOld ? say("old_browser") : say("not_begun", { reason: error.message });
        }
        button.disabled = false;
      };
    };
    submit($("#begin"), () => Mailbox.begin(home, entropy, $("#name").value.trim()));
    submit($("#return"), async () => {
      const known = await fromWords($("#words").value, await loadWords());
      return known && Mailbox.begin(home, known);
    });
  });
}

async function start() {
  if (!window.isSecureContext) {
    $("#welcome").hidden = false;
    $("#begin").hidden = $("#welcome details").hidden = true;
    $("#trouble").textContent = say("not_secure");
    return;
  }
  const mailbox = (await Mailbox.load(home)) ?? (await welcome());
  $("#welcome").hidden = true;
  $("#mailbox").hidden = false;
  // Else a browser that runs out of room forgets the keys.
  navigator.storage.persist();
  showAccount(mailbox);
  showPeople(mailbox);
  showMap(mailbox);
  showPlan(mailbox);
  showTalk(mailbox);
  mailbox.run();
}

await start();
// Some browsers allow none in private windows; then the page needs the network.
navigator.serviceWorker?.register(`worker.js?language=${document.documentElement.lang}`).catch(() => {});
