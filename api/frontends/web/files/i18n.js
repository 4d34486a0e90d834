// Translations. The server embeds the user's language in the page, from api/frontends/web/files/locales.

const translations = JSON.parse(document.querySelector("#translations").textContent);

// Returns the text for `key`, with each `{name}` placeholder replaced by `values[name]`.
// Without `values`, the placeholders remain.
export const translate = (key, values) =>
  translations[key].replace(/{(\w+)}/g, (placeholder, name) => (values ? values[name] : placeholder));
