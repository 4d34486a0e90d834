// The reminder to save the recovery phrase, which the messenger and the radio page share. Its
// markup is in phrase.html.

import { bindAction } from "./actions.js";
import { $, createElement } from "./dom.js";
import { translate } from "./i18n.js";
import { entropyToPhrase, loadWordList } from "./recovery-phrase.js";

// Reminds the user until the phrase of `entropy` is saved, and then calls `erase`. `openDialog`
// opens the dialog that contains the phrase.
export function initPhraseBackup(entropy, openDialog, erase) {
  const [reminder, section] = [$("#phrase-reminder"), $("#recovery-phrase")];
  const button = $("button", section);
  reminder.hidden = section.hidden = !entropy;
  reminder.onclick = () => {
    section.open = true;
    openDialog();
    section.scrollIntoView({ block: "nearest" });
  };
  section.ontoggle = async () => {
    const words = section.open ? await entropyToPhrase(entropy, await loadWordList()) : [];
    $("ol", section).replaceChildren(...words.map((word) => createElement("li", word)));
  };
  const confirmSaved = async () => {
    await erase();
    [entropy, section.open, reminder.hidden, section.hidden] = [undefined, false, true, true];
    section.closest("dialog").close();
  };
  bindAction(button, confirmSaved, { question: translate("phrase_erase_confirm") });
}
