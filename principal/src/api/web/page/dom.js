// Builds and updates elements. Data is inserted as text, never as markup.

export const at = (id) => document.getElementById(id);

const isPresent = (it) => it != null && it !== false && it !== "";
/** These characters override the direction of the text after them, which may be the page's own. */
const BIDI_CONTROLS = /[\u202a-\u202e\u2066-\u2069]/g;
const asText = (it) => (typeof it === "string" ? it.replace(BIDI_CONTROLS, "\ufffd") : it);
const nodes = (children) => children.flat(Infinity).filter(isPresent).map(asText);

/** Sets attributes and children. Those that are null, false or empty are left out. */
export function build(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) if (isPresent(value)) element.setAttribute(name, asText(value));
  element.append(...nodes(children));
  return element;
}

/** An HTML element. `attributes` is an object, or a string with its classes. */
export function h(name, attributes, ...children) {
  return build(document.createElement(name), typeof attributes === "object" ? attributes ?? {} : { class: attributes }, children);
}

/** Changes only the nodes that differ, so that a refresh keeps focus, selection and scroll positions. */
function patch(parent, fresh) {
  const wanted = [...fresh.childNodes];
  wanted.forEach((node, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(node);
    else if (old.isEqualNode(node)) return;
    else if (old.nodeName !== node.nodeName || node.nodeType === Node.TEXT_NODE) old.replaceWith(node);
    else {
      for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      patch(old, node);
    }
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

const filled = new Set();

/** The only way in which data gets into the page. */
export function fill(id, ...children) {
  filled.add(id);
  patch(at(id), h("div", null, children));
}

export function removeAllData() {
  for (const id of filled) at(id).replaceChildren();
}
