// DOM helpers.

export const $ = (selector, root = document) => root.querySelector(selector);

// Downloads `text` as a file.
export function downloadText(fileName, text) {
  const link = createElement("a");
  link.href = URL.createObjectURL(new Blob([text], { type: "text/plain" }));
  link.download = fileName;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}

// `content` is a text or a node.
export function createElement(tagName, content, className) {
  const element = document.createElement(tagName);
  if (content) element.append(content);
  if (className) element.className = className;
  return element;
}
