// A minimal virtual DOM. It creates only elements, text nodes and attributes, and never parses markup.

/**
 * An element or a text node.
 * @typedef {string | Branch} Tree
 * @typedef {{ tag: string, attributes: Record<string, string>, children: Tree[] }} Branch
 */

/**
 * Creates an element. The attribute `key` identifies it among its siblings, so that it keeps its node and focus when they are reordered.
 * An attribute whose name begins with `--` becomes a CSS custom property.
 * @param {string} tag
 * @param {Record<string, string | false>} attributes `false` omits an attribute
 * @param {...(Tree | false | null)} children
 * @returns {Branch}
 */
export function element(tag, attributes, ...children) {
  /** @type {Record<string, string>} */
  const kept = {};
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== false) kept[name] = value;
  }
  return { tag, attributes: kept, children: children.filter(isTree) };
}

/**
 * @param {Tree | false | null} child
 * @returns {child is Tree}
 */
function isTree(child) {
  return child !== false && child !== null && child !== "";
}

/**
 * Returns the text of a tree, with a space between elements.
 * @param {Tree} tree
 * @returns {string}
 */
export function textOf(tree) {
  return typeof tree === "string" ? tree : tree.children.map(textOf).join(" ").replace(/\s+/g, " ").trim();
}

/**
 * Updates the children of `parent` to match `trees`. It reuses nodes, which preserves focus, selection and expanded sections.
 * @param {Element} parent
 * @param {Tree[]} trees
 */
export function render(parent, trees) {
  /** @type {Map<string, Element>} */
  const known = new Map();
  for (const child of parent.children) {
    const key = child.getAttribute("data-key");
    if (key !== null) known.set(key, child);
  }
  let next = parent.firstChild;
  for (const tree of trees) {
    const node = nodeFor(next, known, tree);
    if (node === next) {
      next = node.nextSibling;
    } else {
      parent.insertBefore(node, next);
    }
    if (typeof tree === "string") {
      if (node.nodeValue !== tree) node.nodeValue = tree;
    } else {
      const drawn = /** @type {HTMLElement} */ (node);
      setAttributes(drawn, tree.attributes);
      render(drawn, tree.children);
    }
  }
  while (next) {
    const gone = next;
    next = next.nextSibling;
    gone.remove();
  }
}

/**
 * Returns the existing node for `tree`, or creates one.
 * @param {ChildNode | null} next
 * @param {Map<string, Element>} known
 * @param {Tree} tree
 * @returns {ChildNode}
 */
function nodeFor(next, known, tree) {
  if (typeof tree === "string") {
    return next?.nodeType === 3 ? next : document.createTextNode(tree);
  }
  const key = tree.attributes["key"];
  const own = key === undefined ? next : known.get(key);
  const isSame = own instanceof Element && own.localName === tree.tag && (own.getAttribute("data-key") ?? undefined) === key;
  if (isSame) return own;
  return SVG_TAGS.has(tree.tag) ? document.createElementNS("http://www.w3.org/2000/svg", tree.tag) : document.createElement(tree.tag);
}

/** The tags that are created in the SVG namespace. */
const SVG_TAGS = new Set(["svg", "polygon", "polyline"]);

/**
 * Updates a node's attributes. `open` is set only on creation, because the user toggles it.
 * @param {HTMLElement} node
 * @param {Record<string, string>} attributes
 */
function setAttributes(node, attributes) {
  const isNew = !node.hasAttributes();
  /** @type {Set<string>} */
  const wanted = new Set(["open", "style"]);
  for (const [given, value] of Object.entries(attributes)) {
    const name = given === "key" ? "data-key" : given;
    wanted.add(name);
    if (name.startsWith("--")) {
      node.style.setProperty(name, value);
    } else if (node.getAttribute(name) !== value && (isNew || name !== "open")) {
      node.setAttribute(name, value);
    }
  }
  for (const name of node.getAttributeNames()) {
    if (!wanted.has(name)) node.removeAttribute(name);
  }
}

/**
 * Returns the element with this id.
 * @param {string} id
 */
export function byId(id) {
  const found = document.getElementById(id);
  if (!found) throw new Error(`the page has no element with id ${id}`);
  return found;
}

/** @param {string} id */
export const input = (id) => /** @type {HTMLInputElement} */ (byId(id));
