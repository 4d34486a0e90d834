// What people read, in their language. The page brings it along; api/web/files/texts has a file for each language.

const texts = JSON.parse(document.querySelector("#texts").textContent);

// `values` stand in the text as `{name}`.
export const say = (key, values) => texts[key].replace(/{(\w+)}/g, (_, name) => values[name]);
