// A keyed redraw. Texts only ever become text nodes, so no name or log line can become markup.
// A node whose key stays is kept, and with it its focus, selection and scroll position.

/** @typedef {{ node: Element | Text, drawn?: VNode | string, children?: Map<string, Mounted> }} Mounted */

/**
 * Describes an element. `tag` may end with classes, as `a.name.soft`. Props are attributes, but for
 * `key`, `on…`, `value`, `checked`, `style` (an object), and the hooks `created` and `drawn`.
 * @type {(tag: string, props?: Record<string, any>, ...children: Child[]) => VNode}
 */
export const h = (tag, props = {}, ...children) => ({ tag, props, children });

/** @type {WeakMap<Element, Mounted>} */
const roots = new WeakMap();
/** @type {(() => void)[]} */
const hooks = [];
/** @type {(Node | null | undefined)[]} */
let pinned = [];

/** @param {Element} container @param {Child[]} children */
export function render(container, children) {
  const root = roots.get(container) ?? { node: container };
  roots.set(container, root);
  pinned = [document.activeElement, getSelection()?.anchorNode];
  patchChildren(root, children);
  for (const hook of hooks.splice(0)) hook();
}

/**
 * A child without a key is known by its place in the nested lists, where absent ones count too.
 * @param {Child[]} children @param {string} path @param {Map<string, VNode | string>} into
 */
function flatten(children, path, into) {
  children.forEach((child, index) => {
    if (Array.isArray(child)) flatten(child, `${path}${index}.`, into);
    else if (!child && child !== 0) return;
    else if (typeof child !== 'object') into.set(path + index, String(child));
    else {
      const key = `${path}${child.props.key ?? index} ${child.tag}`;
      into.set(into.has(key) ? `${key} ${index}` : key, child);
    }
  });
  return into;
}

/** @param {Mounted} parent @param {Child[]} children */
function patchChildren(parent, children) {
  const wanted = flatten(children, '', new Map());
  const known = (parent.children ??= new Map());
  for (const [key, { node }] of known) {
    if (wanted.has(key)) continue;
    node.remove();
    known.delete(key);
  }
  let next = parent.node.firstChild;
  const anchors = findAnchors(parent.node, wanted, known);
  for (const [key, child] of wanted) {
    const mounted = known.get(key) ?? { node: create(child, parent.node) };
    known.set(key, mounted);
    patch(mounted, child);
    if (mounted.node === next || anchors.includes(mounted.node)) next = mounted.node.nextSibling;
    else parent.node.insertBefore(mounted.node, next);
  }
}

/**
 * The children with the focus and the selection: a move would lose these, so siblings move around them.
 * If the two change places, the focus wins.
 * @param {Node} parent @param {Map<string, unknown>} wanted @param {Map<string, Mounted>} known
 */
function findAnchors(parent, wanted, known) {
  const holds = (/** @type {Node | undefined} */ node) => pinned.some((inner) => inner && node?.contains(inner));
  if (!holds(parent)) return [];
  const anchors = [...wanted.keys()].flatMap((key) => known.get(key)?.node ?? []).filter(holds);
  const areSwapped = anchors[1] && anchors[0].compareDocumentPosition(anchors[1]) & Node.DOCUMENT_POSITION_PRECEDING;
  return areSwapped ? anchors.filter((node) => node.contains(document.activeElement)) : anchors;
}

/** @param {VNode | string} child @param {Node} parent */
function create(child, parent) {
  if (typeof child === 'string') return new Text();
  const [name, ...classes] = child.tag.split('.');
  const isSvg = name === 'svg' || parent instanceof SVGElement;
  const element = isSvg ? document.createElementNS('http://www.w3.org/2000/svg', name) : document.createElement(name);
  if (classes.length) element.setAttribute('class', classes.join(' '));
  if (child.props.created) hooks.push(() => child.props.created(element));
  return element;
}

/** @param {Mounted} mounted @param {VNode | string} child */
function patch(mounted, child) {
  const { node, drawn } = mounted;
  if (drawn === child) return;
  mounted.drawn = child;
  if (typeof child === 'string') {
    node.nodeValue = child;
    return;
  }
  // First, because the value of a <select> needs its options.
  if (child.children.length || mounted.children) patchChildren(mounted, child.children);
  const old = typeof drawn === 'object' ? drawn.props : {};
  for (const name in old) if (!(name in child.props)) assign(node, child.tag, name, null);
  for (const name in child.props) if (old[name] !== child.props[name]) assign(node, child.tag, name, child.props[name]);
  if (child.props.drawn) hooks.push(() => child.props.drawn(node));
}

/** @param {any} element @param {string} tag @param {string} name @param {any} value */
function assign(element, tag, name, value) {
  if (name === 'key' || name === 'created' || name === 'drawn') return;
  if (name === 'class') element.setAttribute(name, [...tag.split('.').slice(1), value || ''].join(' '));
  // The content policy forbids the attribute.
  else if (name === 'style') Object.assign(element.style, value);
  else if (name.startsWith('on') || name === 'value' || name === 'checked') {
    if (element[name] !== value) element[name] = value;
  } else if (value === false || value == null) element.removeAttribute(name);
  else element.setAttribute(name, value === true ? '' : value);
}
