// What the page is made of.

export const $ = (selector, within = document) => within.querySelector(selector);

// Has the browser keep a text as a file.
export function save(name, text) {
  const link = element("a");
  link.href = URL.createObjectURL(new Blob([text], { type: "text/plain" }));
  link.download = name;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}

export function element(name, text, className) {
  const made = document.createElement(name);
  if (text) made.textContent = text;
  if (className) made.className = className;
  return made;
}

// Does what a button is for, once at a time, and tells what went wrong.
export async function attempt(button, work, tell) {
  button.disabled = true;
  try {
    await work();
  } catch (error) {
    tell(error);
  }
  button.disabled = false;
}
