// What pages are made of.

import { language, t } from './words.js';

const REFRESH_MS = 3000;
/** After a node or a leader did not answer. */
export const RETRY_MS = 1000;
/** Plots get a new point once a minute. */
const PLOTS_REFRESH_MS = 15_000;
/** Selected text keeps a part of a page as it is for so many refreshes. */
const KEPT_MAX = 20;
/** Rows of a table: browsers take seconds for many thousands. */
export const ROWS_MAX = 1024;

/** Whether this browser may change something. Set when the session is known. */
export const session = { may_change: false };

/** Makes an element. What is null or false is left out; `onclick` and the like are listeners. */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value === undefined || value === null || value === false) continue;
    if (name.startsWith('on')) element.addEventListener(name.slice(2), value);
    else element.setAttribute(name, value === true ? '' : value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== undefined && child !== null && child !== false));
  return element;
}

export const link = (text, ...parts) => h('a', { href: `#/${parts.map(encodeURIComponent).join('/')}` }, text);

/** A button for a change; none where nothing can be changed. In a table, `what` tells it from the buttons of other rows. */
export const action = (text, onclick, what) =>
  session.may_change && h('button', { type: 'button', 'aria-haspopup': 'dialog', 'aria-label': what && `${text}: ${what}`, onclick }, text);

export const note = (text, kind = '') => h('div', { class: `note ${kind}` }, h('p', {}, text));

export const problem = (error) => h('div', { class: 'note bad', role: 'alert' }, h('p', {}, error.message || String(error)));

/**
 * A part of a page that loads itself, and again `every_ms` after each answer while it is shown (0: never), but not while somebody
 * selects text or is in a dialog.
 */
export function live(load, draw, every_ms = REFRESH_MS) {
  const box = h('div', {}, h('p', { class: 'quiet' }, '…'));
  let [newest, kept, failure] = [0, 0, null];
  const refresh = async () => {
    const number = ++newest;
    const [content, error] = await load().then(draw).then((drawn) => [drawn], (thrown) => [problem(thrown), thrown]);
    if (number !== newest) return;
    // Screen readers would read the same error again and again.
    if (!error || error.message !== failure?.message) replace(box, content);
    failure = error;
  };
  const wait = () => {
    const ms = failure && !(failure.status < 500) ? RETRY_MS : every_ms;
    if (ms) setTimeout(repeat, ms);
  };
  const repeat = async () => {
    if (!box.isConnected) return;
    kept = getSelection().toString() ? kept + 1 : 0;
    if (!document.hidden && !document.querySelector('dialog') && kept % KEPT_MAX === 0) await refresh();
    wait();
  };
  refresh().then(wait);
  return { box, refresh };
}

/**
 * A list that grows when one asks for more. `next()` returns the next `elements`, and whether `isMore` follows; after an error
 * it is called again. Without any elements there is `nothing`.
 */
export function growing(next, nothing) {
  const [list, state] = [h('div'), h('div', { 'aria-live': 'polite' })];
  let isBusy = false;
  const grow = async () => {
    if (isBusy) return;
    isBusy = true;
    state.replaceChildren('…');
    try {
      const { elements, isMore } = await next();
      list.append(...elements);
      button.hidden = !isMore;
      state.replaceChildren(...(isMore || list.hasChildNodes() ? [] : [h('p', { class: 'quiet' }, nothing)]));
    } catch (error) {
      button.hidden = error.status < 500;
      state.replaceChildren(problem(error));
    }
    isBusy = false;
  };
  const button = h('button', { type: 'button', hidden: true, onclick: grow }, t('Load more'));
  grow();
  return h('div', {}, list, state, button);
}

/** Fields that narrow a page down, by their names and labels. Their values are in its address. */
export function filters(labels, query) {
  const field = ([name, label]) => h('div', { class: 'grow' },
    h('label', { for: name }, label), h('input', { id: name, name, value: query.get(name), autocomplete: 'off' }));
  const submit = (event) => {
    event.preventDefault();
    history.replaceState(null, '', `${location.hash.split('?')[0]}?${new URLSearchParams(new FormData(event.target))}`);
    dispatchEvent(new Event('hashchange'));
  };
  return h('form', { class: 'row', onsubmit: submit }, Object.entries(labels).map(field), h('button', {}, t('Filter')));
}

/** Puts new content into a box. Who was at something there by keyboard stays at it, and tables stay where they were scrolled to. */
function replace(box, content) {
  const key = (element) => element.getAttribute('aria-label') ?? element.getAttribute('href') ?? element.id + element.textContent;
  const tables = () => [...box.querySelectorAll('.scroll')];
  const focused = box.contains(document.activeElement) && key(document.activeElement);
  const scrolled = new Map(tables().map((table) => [key(table), table.scrollLeft]));
  box.replaceChildren(...[content].flat(Infinity).filter(Boolean));
  for (const table of tables()) table.scrollLeft = scrolled.get(key(table)) ?? 0;
  if (focused) [...box.querySelectorAll('a, button, .scroll')].find((element) => key(element) === focused)?.focus({ preventScroll: true });
}

/** Rows under headings; one that begins with `>` stands above numbers, an empty one above buttons. Without rows there is `nothing`. */
export function table(name, headings, rows, nothing) {
  if (rows.length === 0) return h('p', { class: 'quiet' }, nothing);
  const column = (at) => (headings[at].startsWith('>') ? 'number' : null);
  const heading = (text, at) => (text ? h('th', { scope: 'col', class: column(at) }, text.replace('>', '')) : h('td'));
  const row = (cells) => h('tr', {}, cells.map((cell, at) => h('td', { class: column(at) }, cell)));
  const isCut = rows.length > ROWS_MAX;
  return h('div', { class: 'scroll', tabindex: 0, role: 'region', 'aria-label': name },
    h('table', {}, h('thead', {}, h('tr', {}, headings.map(heading))), h('tbody', {}, rows.slice(0, ROWS_MAX).map(row))),
    isCut && h('p', { class: 'quiet' }, t('{0} to {1} of {2}', 1, number(ROWS_MAX), number(rows.length))));
}

/** Named figures beside each other. */
export const figures = (pairs) =>
  h('dl', { class: 'figures' }, Object.entries(pairs).map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value))));

/**
 * A list that is searched, sorted and turned page by page. `load` gets what to ask for; `draw` returns the rows of an answer
 * in a table. The address says what is shown, so that one can go back to it.
 */
export function pages(orders, load, draw) {
  const COUNT = 50;
  const [page, query] = location.hash.split('?');
  const wanted = { search: '', order: 'NAME', from: 0, ...Object.fromEntries(new URLSearchParams(query)) };
  wanted.from = Number(wanted.from);
  const list = live(() => load({ ...wanted, count: COUNT }), (answer) => {
    // What was on this page has been deleted.
    if (wanted.from > 0 && wanted.from >= answer.total_count) return set({ from: 0 });
    const last = Math.min(wanted.from + COUNT, answer.total_count);
    const turn = (text, by, may) => h('button', { type: 'button', disabled: !may, onclick: () => set({ from: wanted.from + by }) }, text);
    return [
      draw(answer),
      answer.total_count > COUNT && h('p', { class: 'row' },
        turn(t('Previous'), -COUNT, wanted.from > 0), turn(t('Next'), COUNT, last < answer.total_count),
        t('{0} to {1} of {2}', number(wanted.from + 1), number(last), number(answer.total_count))),
    ];
  });
  const set = (change) => {
    Object.assign(wanted, change);
    history.replaceState(null, '', `${page}?${new URLSearchParams(wanted)}`);
    return list.refresh();
  };
  const search = h('input', { id: 'search', type: 'search', value: wanted.search, autocomplete: 'off', oninput: () => set({ search: search.value, from: 0 }) });
  const order = h('select', { id: 'order', onchange: () => set({ order: order.value, from: 0 }) },
    Object.entries(orders).map(([value, text]) => h('option', { value, selected: value === wanted.order }, text)));
  return [
    h('div', { class: 'row' },
      h('div', { class: 'grow' }, h('label', { for: 'search' }, t('Search by name')), search),
      h('div', {}, h('label', { for: 'order' }, t('Sort by')), order)),
    list.box,
  ];
}

/**
 * The last hour in plots that the broker draws. Each of `series` has a name, the fields of the answer with the plot and with the
 * value of a sample, and what makes a text of a value.
 */
export function plots(load, ...series) {
  const plot = (answer, [name, svgField, field, text]) => {
    const values = answer.samples.map((sample) => sample[field]);
    const summary = t('latest {0}, lowest {1}, highest {2}', ...[values.at(-1), Math.min(...values), Math.max(...values)].map(text));
    const svg = new DOMParser().parseFromString(answer[svgField], 'image/svg+xml').documentElement;
    return h('figure', {}, h('figcaption', {}, name, h('small', {}, summary)),
      h('div', { class: 'scroll', tabindex: 0, role: 'img', 'aria-label': `${name}: ${summary}` }, svg));
  };
  const draw = (answer) => (answer.samples.length ? h('div', { class: 'plots' }, series.map((one) => plot(answer, one)))
    : h('p', { class: 'quiet' }, t('The first figures come within a minute.')));
  return [h('h2', {}, t('The last hour')), live(load, draw, PLOTS_REFRESH_MS).box];
}

/** A `line` for a command, in a `box` with a button that copies it. */
export function copyable() {
  const line = h('code', { class: 'command' });
  // Browsers have no clipboard for pages without TLS: there it is only selected.
  const copy = () => {
    getSelection().selectAllChildren(line);
    navigator.clipboard?.writeText(line.textContent).catch(() => {});
  };
  return { line, box: h('div', { class: 'copyable' }, h('small', {}, t('The same on the command line:')), line, h('button', { type: 'button', onclick: copy }, t('Copy'))) };
}

/** A command line of these words for this cluster, ready to be pasted. What is undefined is left out. */
export function command(...words) {
  const quoted = (word) => (/^[\w.,:/=@+-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
  const isOfClient = words[0] === 'message' && ['send', 'recall'].includes(words[1]);
  const cluster = isOfClient ? option('--endpoint', session.endpoint) : option('--admin', session.admin);
  words.splice(words.includes('--') ? words.indexOf('--') : words.length, 0, ...cluster);
  return ['raftmq', ...words.filter((word) => word !== undefined).map(String).map(quoted)].join(' ');
}

/** The same for what is done in the broker group of this node alone: otherwise the command does it in all, or in another one. */
export const commandHere = (...words) => command(...words, ...option('--broker-group', session.group));

/** An option of a command, if it has a value. */
export function option(name, value) {
  if (value === undefined || value === '') return [];
  return String(value).startsWith('-') ? [`${name}=${value}`] : [name, value];
}

function control(name, { label, type = 'text', value = '', options, hint, optional, ...others }) {
  const attributes = { name, id: `field-${name}`, required: !optional && type !== 'checkbox', ...others };
  let input;
  if (options) {
    const choice = ([key, text]) => h('option', { value: key, selected: key === value }, text);
    input = h('select', attributes, Object.entries(options).map(choice));
  } else if (type === 'textarea') {
    input = h('textarea', { rows: 4, ...attributes }, value);
  } else {
    input = h('input', { ...attributes, type, value: type === 'checkbox' ? null : value, checked: type === 'checkbox' && value === true });
  }
  return h('div', { class: 'field' }, h('label', { for: attributes.id }, label), input, hint && h('small', {}, hint));
}

/**
 * Asks for what an action needs, and carries it out.
 *
 * `typed(values)` is the command that does the same, `preview(values)` shows what would happen first, and `run(values, say)`
 * does it; `say` tells how far it is, and returns false when the dialog was closed. What `run` returns is the page to go to, if
 * it is another one.
 */
export function ask({ title, about, fields = {}, typed, preview, run }) {
  const { line, box } = copyable();
  const result = h('div', { 'aria-live': 'polite' });
  const submit = h('button', { type: 'submit', class: 'main' });
  const inputs = h('fieldset', {}, Object.entries(fields).map(([name, field]) => control(name, field)));
  const form = h('form', {},
    h('h2', { id: 'dialog-title' }, title), about && h('p', {}, about), inputs,
    box, result,
    h('p', { class: 'row' }, submit, h('button', { type: 'button', onclick: () => dialog.close() }, t('Cancel'))));
  const dialog = h('dialog', { 'aria-labelledby': 'dialog-title', onclose: () => dialog.remove() }, form);
  const values = () => Object.fromEntries(new FormData(form));
  let isShown = false;
  const update = () => {
    isShown = !preview;
    line.textContent = typed(values());
    submit.textContent = isShown ? title : t('Show what would happen');
    result.replaceChildren();
  };
  form.addEventListener('input', update);
  form.querySelectorAll('select').forEach((select) => select.addEventListener('change', update));
  form.addEventListener('submit', async (event) => {
    event.preventDefault();
    const chosen = values();
    inputs.disabled = submit.disabled = true;
    try {
      if (isShown) {
        const next = await run(chosen, (text) => {
          result.replaceChildren(text);
          return dialog.open;
        });
        const isOpen = dialog.open;
        dialog.close();
        if (isOpen && next && next !== location.hash) location.hash = next;
        else dispatchEvent(new Event('hashchange'));
      } else {
        result.replaceChildren(await preview(chosen));
        isShown = true;
        submit.textContent = title;
      }
    } catch (error) {
      result.replaceChildren(problem(error));
    }
    inputs.disabled = submit.disabled = false;
  });
  document.body.append(dialog);
  update();
  dialog.showModal();
}

/** Asks before something is gone for good: its name has to be typed. */
export function askToDelete(title, name, typed, run) {
  const fields = { name: { label: t('Type {0} to confirm', name), autocomplete: 'off' } };
  const checked = (values, say) => {
    if (values.name !== name) throw new Error(t('This is not {0}', name));
    return run(say);
  };
  ask({ title, about: t('This cannot be undone.'), fields, typed: () => typed, run: checked });
}

export const number = (value) => new Intl.NumberFormat(language, { maximumFractionDigits: value < 10 ? 1 : 0 }).format(value);

/** A number in the largest unit of which there is enough: from where on, size, name. */
function scaled(value, units) {
  const [, size, unit] = units.findLast(([from]) => value >= from) ?? units[0];
  return `${number(value / size)} ${unit}`;
}

const TIMES = [
  [0, 1, t('ms')], [1000, 1000, t('s')], [120_000, 60_000, t('min')], [7_200_000, 3_600_000, t('h')], [172_800_000, 86_400_000, t('d')],
];
const SIZES = ['B', 'KiB', 'MiB', 'GiB', 'TiB'].map((unit, at) => [at && 1024 ** at, 1024 ** at, unit]);

export const duration = (ms) => scaled(ms, TIMES);
export const rate = (value) => t('{0}/s', number(value));
export const bytes = (value) => scaled(value, SIZES);

/** Milliseconds since 1970, or a text like 2026-01-31T10:00:00Z, in the time of this browser. */
export function time(value) {
  const date = new Date(value);
  return h('time', { datetime: date.toISOString() }, date.toLocaleString(language, { dateStyle: 'short', timeStyle: 'medium' }));
}
