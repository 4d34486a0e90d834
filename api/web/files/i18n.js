// What people read, in their language. The page brings it along; api/web/files/texts has a file for each language.

const translations = JSON.parse(document.querySelector("#translations").textContent);

// `values` stand in the text as `{name}`.
export const translate = (key, values) => translations[key].replace(/{(\w+)}/g, (_, name) => values[name]);
