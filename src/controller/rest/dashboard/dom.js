// Elements, and how what is on the page becomes what should be there.
//
// Views draw themselves anew each time; `patch` changes only what differs, so focus, selection and scrolling stay.
// Text goes in as text nodes only: nothing that a user wrote is ever read as HTML.

const SVG = new Set(["svg", "path", "line"]);
const SVG_NAMESPACE = "http://www.w3.org/2000/svg";

/**
 * An element: `h("a.row", { href: "#/jobs" }, "Jobs")`.
 *
 * Of the properties, functions are handlers, `style` is an object, `value` is a field's content, and the rest are
 * attributes (`false` and `null`: none). A `key` says which element of the page this one is, wherever it stands among its
 * neighbours.
 */
export function h(name, properties, ...children) {
  const [tag, ...classes] = name.split(".");
  const element = SVG.has(tag) ? document.createElementNS(SVG_NAMESPACE, tag) : document.createElement(tag);
  if (classes.length) element.setAttribute("class", classes.join(" "));
  element.append(...children.flat(Infinity).filter(isThere));
  element.handlers = {};
  for (const [property, value] of Object.entries(properties ?? {})) {
    if (property === "key") element.key = value;
    else if (property === "style") setStyle(element, value);
    else if (property === "value") element.value = element.wanted = value;
    else if (typeof value === "function") element[property] = element.handlers[property] = value;
    else if (isThere(value)) element.setAttribute(property, value === true ? "" : value);
  }
  return element;
}

/** Makes the children of `parent` like `fresh`, in place. */
export function patch(parent, fresh) {
  const wanted = [fresh].flat(Infinity).filter(isThere).map(asNode);
  const keys = new Set(wanted.map((node) => node.key));
  const known = new Map();
  // What goes is taken out first: a node that has to move loses the focus.
  for (const child of [...parent.childNodes]) {
    if (child.key === undefined) continue;
    if (keys.has(child.key)) known.set(child.key, child);
    else child.remove();
  }
  let next = parent.firstChild;
  for (const node of wanted) {
    const present = node.key === undefined ? next : known.get(node.key);
    if (!present || !isSameKind(present, node)) {
      parent.insertBefore(node, next);
      continue;
    }
    if (present === next) next = next.nextSibling;
    else parent.insertBefore(present, next);
    update(present, node);
  }
  while (next) {
    const gone = next;
    next = next.nextSibling;
    gone.remove();
  }
}

function isThere(value) {
  return value !== null && value !== undefined && value !== false;
}

function asNode(value) {
  return value instanceof Node ? value : document.createTextNode(value);
}

// The page's rules forbid style attributes; a script may set the same through the object.
function setStyle(element, style) {
  for (const [property, value] of Object.entries(style)) element.style.setProperty(property, value);
}

function isSameKind(one, other) {
  return one.nodeName === other.nodeName && one.key === other.key;
}

function update(present, fresh) {
  if (present.nodeType === Node.TEXT_NODE) {
    if (present.data !== fresh.data) present.data = fresh.data;
    return;
  }
  // Elements of our own look after themselves once they are there.
  if (present.localName.includes("-")) return;
  updateAttributes(present, fresh);
  updateHandlers(present, fresh);
  patch(present, [...fresh.childNodes]);
  // Nobody's typing is overwritten, unless the page asks for another value than before, as after Back.
  if (fresh.wanted !== undefined && (present !== document.activeElement || fresh.wanted !== present.wanted)) present.value = fresh.wanted;
  present.wanted = fresh.wanted;
}

function updateAttributes(present, fresh) {
  for (const { name } of [...present.attributes]) {
    // Whether details are open is up to whoever reads them.
    if (name !== "open" && !fresh.hasAttribute(name)) present.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (name !== "style" && present.getAttribute(name) !== value) present.setAttribute(name, value);
  }
  if (present.style.cssText !== fresh.style.cssText) present.style.cssText = fresh.style.cssText;
}

function updateHandlers(present, fresh) {
  for (const name of Object.keys(present.handlers)) present[name] = null;
  for (const [name, handler] of Object.entries(fresh.handlers)) present[name] = handler;
  present.handlers = fresh.handlers;
}
