// What the page is made of.

export const $ = (selector, root = document) => root.querySelector(selector);

// Has the browser keep a text as a file.
export function downloadText(fileName, text) {
  const link = createElement("a");
  link.href = URL.createObjectURL(new Blob([text], { type: "text/plain" }));
  link.download = fileName;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}

export function createElement(tagName, text, className) {
  const element = document.createElement(tagName);
  if (text) element.textContent = text;
  if (className) element.className = className;
  return element;
}

// Does what a button is for, once at a time, and tells what went wrong.
export async function runAction(button, action, onError) {
  button.disabled = true;
  try {
    await action();
  } catch (error) {
    onError(error);
  }
  button.disabled = false;
}
