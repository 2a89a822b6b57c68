// Helpers that build the page. Model and user text is inserted as text, never as HTML.

export const find = (selector, within = document) => within.querySelector(selector);

/** Creates an element with properties, and children that are nodes or strings. */
export function element(name, properties = {}, ...children) {
  const node = Object.assign(document.createElement(name), properties);
  node.append(...children);
  return node;
}

/** Shows an error above the message box, or hides the last one. An error about the API key opens that form, and is shown in it. */
export function showError(error) {
  const isAboutKey = error?.status === 401;
  const show = (selector, textContent = "") => Object.assign(find(selector), { textContent, hidden: !textContent });
  show("#trouble", isAboutKey ? "" : error?.message);
  show("#key-trouble", isAboutKey ? error.message : "");
  if (!isAboutKey) return;
  find("#key").hidden = false;
  find("#key").scrollIntoView({ block: "nearest" });
}

/** Offers bytes as a download. A plain link to the server would not send the API key. */
export function download(name, content) {
  const url = URL.createObjectURL(new Blob([content]));
  element("a", { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), 10_000);
}
