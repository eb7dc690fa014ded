// Helpers that create elements, and that read and write the URL fragment.

const isPresent = (value) => value !== undefined && value !== null && value !== false;

/** Replaces the children of `element`. Arrays are flattened, and undefined, null and false are omitted. */
export function fill(element, ...children) {
  element.replaceChildren(...children.flat(Infinity).filter(isPresent));
  return element;
}

function build(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (!isPresent(value)) continue;
    if (name.startsWith('on')) element.addEventListener(name.slice(2), value);
    else element.setAttribute(name, value === true ? '' : value);
  }
  return fill(element, children);
}

/**
 * Creates an HTML element. Attributes and children that are undefined, null or false are omitted.
 * Attributes such as `onclick` become event listeners.
 */
export const h = (tag, attributes = {}, ...children) => build(document.createElement(tag), attributes, children);

/** Creates an SVG element, like `h`. */
export const svg = (tag, attributes = {}, ...children) => build(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, children);

/** Joins class names, and omits the falsy ones. */
export const classes = (...names) => names.filter(Boolean).join(' ') || null;

/** Returns the fields without the undefined, null and empty ones. */
export const withoutEmpty = (fields) => Object.fromEntries(Object.entries(fields).filter(([, value]) => (value ?? '') !== ''));

/** Appends the non-empty fields to `url` as its query. */
export function withQuery(url, fields) {
  const query = new URLSearchParams(withoutEmpty(fields)).toString();
  return query ? `${url}${url.includes('?') ? '&' : '?'}${query}` : url;
}

/** Returns the URL fragment of a page, such as `#/topics/orders?tab=queues`. */
export const href = (segments, query = {}) => withQuery(`#/${segments.map(encodeURIComponent).join('/')}`, query);

export const link = (text, ...segments) => h('a', { href: href(segments) }, text);

/** Merges `fields` into the query of the current page, without rendering the page again. */
export function setQuery(fields) {
  const [page, query] = location.hash.split('?');
  history.replaceState(null, '', withQuery(page || '#/', { ...Object.fromEntries(new URLSearchParams(query)), ...fields }));
}

/** Renders the current page again. */
export const rerender = () => dispatchEvent(new Event('rerender'));

/** Identifies a focusable element across renderings. */
const identity = (element) => element.tagName + (element.getAttribute('aria-label') ?? element.getAttribute('href') ?? element.textContent);

/** Like `fill`, but preserves the keyboard focus and the scroll positions of tables. */
export function refill(container, ...children) {
  const scrollers = () => [...container.querySelectorAll('.table-scroll')];
  const positions = new Map(scrollers().map((it) => [identity(it), it.scrollLeft]));
  const focused = document.activeElement;
  const lookalikes = () => [...container.querySelectorAll(focused.tagName)].filter((it) => identity(it) === identity(focused));
  const index = container.contains(focused) ? lookalikes().indexOf(focused) : -1;
  fill(container, children);
  for (const scroller of scrollers()) {
    if (positions.get(identity(scroller))) scroller.scrollLeft = positions.get(identity(scroller));
  }
  if (index >= 0) lookalikes()[index]?.focus({ preventScroll: true });
}
