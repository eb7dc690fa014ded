// The components that all pages share. A `tone` is 'ok', 'warning', 'danger', 'info' or 'accent', or undefined for neutral.

import { classes, fill, h, refill } from './dom.js';
import { bytes, duration, NONE, number, timeZone } from './format.js';
import { serverText, t } from './i18n.js';
import { icon } from './icons.js';

export const REFRESH_MS = 3000;
/** The retry delay after a network error or a server error. */
export const RETRY_MS = 1000;
/** The maximum number of refreshes in a row that a text selection prevents. */
const SKIPPED_REFRESHES_MAX = 20;
const COPIED_MS = 1500;
/** The default limit of a number input, which is that of most fields of the API. */
const UINT32_MAX = 2 ** 32 - 1;

const TONE_ICONS = { ok: 'ok', warning: 'warning', danger: 'error', info: 'info' };
export const toneIcon = (tone) => icon(TONE_ICONS[tone] ?? 'info');

let idCount = 0;
const uniqueId = () => `id-${++idCount}`;

/**
 * Creates the heading of a page. `breadcrumbs` are links to its parent pages.
 * @param {Record<string, any>} options
 */
export const pageHeader = ({ title, breadcrumbs, badges, description, actions }) => h('div', { class: 'page-header' },
  h('div', {},
    breadcrumbs && h('nav', { class: 'breadcrumbs', 'aria-label': t('Breadcrumbs') }, breadcrumbs.map((it) => [it, icon('chevron-right')])),
    h('div', { class: 'row' }, h('h1', {}, title), badges),
    description && h('p', { class: 'muted' }, description)),
  actions && h('div', { class: 'row' }, actions));

/**
 * Creates a card. A `flush` card has no padding, so that a table reaches its edges.
 * @param {Record<string, any>} options
 * @param {...unknown} children
 */
export const card = ({ title, description, actions, flush }, ...children) => h('section', { class: 'card' },
  title && h('div', { class: 'card-header' },
    h('div', {}, h('h2', {}, title), description && h('p', { class: 'muted small' }, description)),
    actions && h('div', { class: 'row' }, actions)),
  h('div', { class: classes('card-body', flush && 'flush') }, children));

export const toolbar = (...controls) => h('div', { class: 'toolbar' }, controls);

/** Places cards side by side if there is room. */
export const columns = (...cards) => h('div', { class: 'columns' }, cards);

/** Creates a row of key figures. */
export const tiles = (items) => h('dl', { class: 'tiles' }, items.filter(Boolean).map(({ label, value, hint, href, tone }) => h('div', { class: classes('tile', tone) },
  h('dt', {}, label), h('dd', { class: 'value' }, href ? h('a', { href }, value) : value), hint && h('dd', { class: 'hint' }, hint))));

const withUnit = (amount, unit) => [amount, ' ', h('span', { class: 'unit' }, unit)];

/** Render a message rate, a size or a duration as the value of a tile. */
export const rateValue = (value) => (value === undefined ? NONE : withUnit(number(value), t('msg/s')));
export const bytesValue = (value) => withUnit(...bytes(value).split(' '));
export const durationValue = (ms) => (ms ? withUnit(...duration(ms).split(' ')) : NONE);

export const badge = (text, tone) => h('span', { class: classes('badge', tone) }, text);

/** Creates a badge with a dot, for a state that changes over time. */
export const status = (text, tone) => h('span', { class: classes('badge dot', tone) }, text);

export const notice = (content, tone = 'info', role = null) => h('div', { class: `notice ${tone}`, role }, toneIcon(tone), h('div', {}, content));

const ERROR_TITLES = { 400: t('The request is not valid.'), 403: t('Permission denied.'), 404: t('Not found.'), 429: t('A limit was reached.'), 503: t('The cluster is unavailable.') };

/** Shows an error below the title of its status, with the button `error.remedy` if there is one. */
export const errorNotice = (error) => notice([
  ERROR_TITLES[error.status] && h('strong', { class: 'title' }, ERROR_TITLES[error.status]), error.message || String(error), error.remedy && h('p', {}, error.remedy),
], 'danger', 'alert');

/** @param {Record<string, any>} options */
export const emptyState = ({ icon: name = 'inbox', title, text, action: control }) =>
  h('div', { class: 'empty' }, icon(name), title && h('strong', {}, title), text && h('p', {}, text), control);

/** Creates a list of `[label, value]` pairs, and skips the falsy ones. */
export const keyValues = (pairs) =>
  h('dl', { class: 'key-values' }, pairs.filter(Boolean).map(([label, value]) => h('div', {}, h('dt', {}, label), h('dd', {}, value))));

export const loading = () => h('div', { class: 'loading', role: 'status', 'aria-busy': 'true' }, h('span', { class: 'visually-hidden' }, t('Loading')));

/** Moves the focus among `items` if the key of `event` is one of the two given keys. Returns the newly focused item. */
function moveFocus(event, items, previousKey, nextKey) {
  const step = { [previousKey]: -1, [nextKey]: 1 }[event.key];
  if (!step) return undefined;
  event.preventDefault();
  const item = items.at((items.indexOf(document.activeElement) + step) % items.length);
  item.focus();
  return item;
}

/** Creates tabs from `{ id, label, count, render }` items. Only the selected tab is rendered. */
export function tabs(label, items, { selected, onSelect } = {}) {
  const present = items.filter(Boolean);
  const panel = h('div', { class: 'stack', role: 'tabpanel' });
  const select = (index) => {
    buttons.forEach((it, at) => Object.assign(it, { ariaSelected: String(at === index), tabIndex: at === index ? 0 : -1 }));
    panel.setAttribute('aria-labelledby', buttons[index].id);
    fill(panel, present[index].render());
  };
  const buttons = present.map((item, index) => h('button', {
    type: 'button', role: 'tab', id: uniqueId(), onclick: () => { onSelect?.(item.id); select(index); },
  }, item.label, item.count !== undefined && badge(item.count)));
  select(Math.max(0, present.findIndex(({ id }) => id === selected)));
  const onkeydown = (event) => moveFocus(event, buttons, 'ArrowLeft', 'ArrowRight')?.click();
  return h('div', { class: 'tabs' }, h('div', { role: 'tablist', 'aria-label': label, onkeydown }, buttons), panel);
}

/** Creates a row of buttons of which one is pressed. `options` maps each value to its text. */
export function segmented(label, options, selected, onChange) {
  const buttons = Object.entries(options).map(([value, text]) => h('button', {
    type: 'button',
    'aria-pressed': String(value === String(selected)),
    onclick: ({ currentTarget }) => {
      buttons.forEach((it) => it.setAttribute('aria-pressed', it === currentTarget));
      onChange(value);
    },
  }, text));
  return h('div', { class: 'segmented', role: 'group', 'aria-label': label }, buttons);
}

/** Creates a button. `kind` is 'primary', 'danger' or 'ghost'. In a table, `subject` names the row for screen readers. */
export function button(text, onclick, { kind, icon: name, iconOnly, small, subject, ...attributes } = {}) {
  return h('button', {
    type: 'button',
    class: classes('button', kind, small && 'compact', iconOnly && 'icon-only'),
    'aria-label': subject ? `${text}: ${subject}` : iconOnly && text,
    title: iconOnly && text,
    onclick,
    ...attributes,
  }, name && icon(name), !iconOnly && text);
}

/**
 * Creates a button that opens a dialog. With the reason `blocked`, for which its request would fail, it is disabled.
 * @param {string} text
 * @param {() => unknown} onclick
 * @param {Record<string, any>} options
 */
export const action = (text, onclick, { blocked, ...options } = {}) => button(text, onclick, { 'aria-haspopup': 'dialog', ...options, ...blocked && { disabled: true, title: blocked } });

export const linkButton = (text, href, { icon: name, small } = {}) => h('a', { class: classes('button', small && 'compact'), href }, name && icon(name), text);

/** Creates a menu of actions on `subject`, unless there are none. Items are `{ text, onclick, icon, danger, blocked }`; see `action`. */
export function menu(subject, items, { small = true } = {}) {
  const entries = items.filter(Boolean).map(({ text, onclick, icon: name, danger, blocked }) => h('button', {
    type: 'button', role: 'menuitem', class: classes(danger && !blocked && 'danger'), 'aria-haspopup': !blocked && 'dialog', 'aria-disabled': Boolean(blocked) && 'true',
    onclick: !blocked && (() => { list.hidePopover(); onclick(); }),
  }, name && icon(name), blocked ? h('span', {}, text, h('span', { class: 'subtext' }, blocked)) : text));
  if (entries.length === 0) return false;
  entries[0].autofocus = true;
  const list = h('div', {
    class: 'menu', role: 'menu', popover: true, id: uniqueId(), 'aria-label': subject, onkeydown: (event) => moveFocus(event, entries, 'ArrowUp', 'ArrowDown'),
  }, entries);
  const place = () => {
    const { top, bottom, right } = opener.getBoundingClientRect();
    const { clientWidth, clientHeight } = document.documentElement;
    const vertical = bottom > 0.7 * clientHeight ? `auto ${clientHeight - top + 4}px` : `${bottom + 4}px auto`;
    Object.assign(list.style, { insetBlock: vertical, insetInline: `auto ${Math.max(8, clientWidth - right)}px` });
    addEventListener('wheel', () => list.isConnected && list.hidePopover(), { once: true });
  };
  const opener = button(t('Actions'), place, { kind: small && 'ghost', icon: 'more', iconOnly: true, small, subject, popovertarget: list.id, 'aria-haspopup': 'menu' });
  return h('span', { class: 'menu-anchor' }, opener, list);
}

/** Names the UTC offset of the date in `input`, which differs from that of today in another season. */
function zoneLabel(input) {
  const element = h('span');
  const update = () => fill(element, ` (${timeZone(input.value ? new Date(input.value) : undefined)})`);
  input.addEventListener('input', update);
  return update();
}

/** Makes the form with the inputs `from` and `to` invalid while its time range is empty. */
export function checkTimeRange({ elements: { from, to } }) {
  const isEmpty = from.value && to.value && new Date(from.value) >= new Date(to.value);
  to.setCustomValidity(isEmpty ? t('The end time must be later than the start time.') : '');
}

/**
 * Creates a labelled form control. `options` maps values to texts, and makes it a select.
 * @param {string} name
 * @param {Record<string, any>} options
 */
export function field(name, { label, type = 'text', value, options, hint, optional, hideLabel, grow, ...others }) {
  const id = uniqueId();
  const attributes = { name, id, required: !optional && !['checkbox', 'search'].includes(type), 'aria-describedby': hint && `${id}-hint`, ...others };
  let input;
  if (options) {
    input = h('select', attributes, Object.entries(options).map(([key, text]) => h('option', { value: key, selected: key === String(value) }, text)));
  } else if (type === 'textarea') {
    input = h('textarea', { rows: 4, spellcheck: 'false', ...attributes }, value);
  } else {
    input = h('input', { autocomplete: 'off', type, max: type === 'number' && UINT32_MAX, ...(type === 'checkbox' ? { checked: value === true } : { value }), ...attributes });
  }
  return h('div', { class: classes('field', type === 'checkbox' && 'checkbox', grow && 'grow') },
    h('label', { for: id, class: classes(hideLabel && 'visually-hidden') }, label, type === 'datetime-local' && zoneLabel(input)),
    type === 'search' || options ? h('div', { class: options ? 'select' : 'search' }, input, icon(options ? 'chevron-down' : 'search')) : input,
    hint && h('small', { id: `${id}-hint` }, hint));
}

/** Creates a button that copies `text`, which may be a function. */
export function copyButton(text) {
  const copy = async () => {
    const value = typeof text === 'function' ? text() : text;
    if (navigator.clipboard) {
      if (!await navigator.clipboard.writeText(value).then(() => true, () => false)) return;
    } else {
      // The clipboard API needs a secure context, which plain HTTP from another machine is not.
      const source = h('textarea', { class: 'visually-hidden' }, value);
      element.after(source);
      source.select();
      document.execCommand('copy');
      source.remove();
      element.focus();
    }
    fill(element, icon('check'));
    setTimeout(() => fill(element, icon('copy')), COPIED_MS);
  };
  const element = button(t('Copy'), copy, { kind: 'ghost', icon: 'copy', iconOnly: true, small: true });
  return element;
}

export const codeBlock = (text) => h('div', { class: 'code-block' }, h('pre', { tabindex: 0 }, text), copyButton(text));

/**
 * Calls `refresh` now, and again `intervalMs` after each call has finished (0: never), while `element` is on a visible page.
 * `refresh` returns its error, if any. Polling pauses while text is selected, or a menu or modal dialog is open.
 */
export function poll(element, refresh, intervalMs = REFRESH_MS) {
  let skipped = 0;
  const schedule = (error) => {
    const delayMs = error && !(error.status < 500) ? RETRY_MS : intervalMs;
    if (delayMs) setTimeout(repeat, delayMs, error);
  };
  const repeat = async (lastError) => {
    if (!element.isConnected) return;
    skipped = getSelection().toString() ? skipped + 1 : 0;
    const isPaused = document.hidden || document.querySelector(':modal, .menu:popover-open') || skipped % SKIPPED_REFRESHES_MAX !== 0;
    schedule(isPaused ? lastError : await refresh());
  };
  refresh().then(schedule);
}

/** Creates a section that shows `render(await load())`, and polls for changes. Returns its `element` and a `refresh` function. */
export function live(load, render, intervalMs = REFRESH_MS) {
  const element = h('div', { class: 'live' }, loading());
  let [latest, lastError] = [0, undefined];
  const refresh = async () => {
    const sequence = ++latest;
    const [content, error] = await load().then(render).then((rendered) => [rendered], (thrown) => [errorNotice(thrown), thrown]);
    if (sequence !== latest || element.querySelector('.menu:popover-open')) return error;
    // An unchanged error is not rendered again, because screen readers would repeat it.
    if (!error || error.message !== lastError?.message) refill(element, content);
    lastError = error;
    return error;
  };
  poll(element, refresh, intervalMs);
  return { element, refresh };
}

/**
 * Creates a page whose parts share one polled request, with static parts such as charts between them.
 * `header(data)` is also rendered without data. `layout(slot)` returns the body, in which `slot(render)` creates a part.
 */
export function livePage(load, header, layout, intervalMs = REFRESH_MS) {
  const slots = new Map();
  const slot = (render) => {
    const element = h('div', { class: 'live' });
    slots.set(element, render);
    return element;
  };
  const [top, body] = [fill(slot(header), header()), h('div', { class: 'stack', hidden: true }, layout(slot))];
  const hideBody = (error) => {
    body.hidden = true;
    throw error;
  };
  const render = (data) => {
    body.hidden = false;
    for (const [element, renderSlot] of slots) {
      if (!element.querySelector('.menu:popover-open')) refill(element, renderSlot(data));
    }
  };
  return [top, live(() => load().catch(hideBody), render, intervalMs).element, body];
}

/** Creates a bar that shows `value` as a share of `max`, followed by `text`. Without a positive `max`, there is only the text. */
export function meter(text, value, max, tone) {
  if (!(max > 0)) return text;
  const bar = h('span');
  bar.style.width = value > 0 ? `max(2px, ${100 * value / max}%)` : 0;
  return h('span', { class: classes('meter', tone) }, h('span', { class: 'track' }, bar), h('span', {}, text));
}

/** Renders a text from the server in the UI language, if it has a translation. Backticks enclose code. */
export function prose(english = '') {
  const text = serverText(english);
  return h('span', { lang: text === english && 'en' }, text.split('`').map((part, index) => (index % 2 ? h('code', {}, part) : part)));
}
