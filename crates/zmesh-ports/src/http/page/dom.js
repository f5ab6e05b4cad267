// Describes elements as plain objects, and updates the document to match them.
//
// Elements are updated in place, so a refresh keeps the focus, the selection and typed input.
// Strings only ever become text nodes: nothing in the console is parsed as HTML.

const SVG = "http://www.w3.org/2000/svg";
/** The description from which each element was last drawn. */
const drawn = new WeakMap();
let drawPage;

/** Sets the function that draws the whole page, which `redraw` calls. */
export const onRedraw = (draw) => (drawPage = draw);
export const redraw = () => drawPage();

/**
 * Describes an element. `selector` is a tag with classes, such as "td.number".
 * In `props`, "on…" are listeners, `key` identifies an item in a list, and the rest are attributes.
 */
export function h(selector, props, ...children) {
  const [tag, ...classes] = selector.split(".");
  const all = [...classes, props?.class].filter(Boolean).join(" ");
  return { tag, props: { ...props, class: all || null }, children };
}

/** Makes `content` the children of `parent`. Null and false leave a place empty. */
export function render(parent, content) {
  const wanted = [content].flat(Infinity).map((it) => (it === false ? "" : (it ?? "")));
  const keys = new Set(wanted.map((it) => it.props?.key));
  const keyed = new Map();
  for (const child of [...parent.children].filter((it) => keyOf(it) !== undefined)) {
    if (keys.has(keyOf(child))) keyed.set(keyOf(child), child);
    else child.replaceWith("");
  }
  wanted.forEach((it, at) => {
    let current = parent.childNodes[at];
    const node = update(keyed.get(it.props?.key) ?? current, it, parent instanceof SVGElement);
    // Remove what is in the way, because moving `node` would take its focus.
    while (current && current !== node && keyOf(current) === undefined) {
      current.remove();
      current = node.parentNode ? parent.childNodes[at] : null;
    }
    if (parent.childNodes[at] !== node) parent.insertBefore(node, parent.childNodes[at] ?? null);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

const keyOf = (node) => drawn.get(node)?.props.key;

/** Returns `node` changed to match `wanted`, or a new node if it is of another kind. */
function update(node, wanted, isInSvg) {
  if (!wanted.tag) {
    if (node?.nodeType !== Node.TEXT_NODE) return document.createTextNode(wanted);
    if (node.data !== String(wanted)) node.data = wanted;
    return node;
  }
  let before = node && drawn.get(node);
  if (before === wanted) return node;
  if (before?.tag !== wanted.tag || before.props.key !== wanted.props.key) {
    const { tag } = wanted;
    node = isInSvg || tag === "svg" ? document.createElementNS(SVG, tag) : document.createElement(tag);
    before = { props: {} };
  }
  for (const name of Object.keys({ ...before.props, ...wanted.props })) {
    const value = wanted.props[name] ?? false;
    if (name === "key" || value === (before.props[name] ?? false)) continue;
    if (name.startsWith("on")) node[name] = value || null;
    else if (value === false) node.removeAttribute(name);
    else node.setAttribute(name, value === true ? "" : value);
    // The attribute is only the initial value, once the user has typed.
    if (name === "value") node.value = value || "";
  }
  drawn.set(node, wanted);
  render(node, wanted.children);
  return node;
}
