// UI components and formatters that all pages share.

import { missing } from './api.js';
import { language, t } from './words.js';

const REFRESH_MS = 3000;
/** The retry delay after a network error or a server error. */
export const RETRY_MS = 1000;
/** Plots get a new point once a minute. */
const PLOTS_REFRESH_MS = 15_000;
/** The maximum number of refresh intervals for which a text selection delays a refresh. */
const KEPT_MAX = 20;
/** The maximum number of rows in a table. Browsers take seconds to render many thousands. */
export const ROWS_MAX = 1024;

/** The response of `v1/session`, filled in at startup. `may_change` is whether changes are allowed. */
export const session = { may_change: false };

/**
 * Creates an element. Attributes and children that are undefined, null or false are omitted.
 * Attributes such as `onclick` become event listeners.
 */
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

/**
 * Creates a button that opens a dialog, unless the session is read-only.
 * In a table, `what` names the row in the button's accessible label.
 */
export const action = (text, onclick, what, kind) =>
  session.may_change && h('button', { type: 'button', class: kind, 'aria-haspopup': 'dialog', 'aria-label': what && `${text}: ${what}`, onclick }, text);

/** Returns an `action` that is marked as destructive. */
export const danger = (text, onclick, what) => action(text, onclick, what, 'danger');

export const note = (text, kind = '') => h('div', { class: `note ${kind}` }, h('p', {}, text));

export const problem = (error) => h('div', { class: 'note bad', role: 'alert' }, h('p', {}, error.message || String(error)));

/**
 * Creates a section that loads its data, and reloads it `every_ms` after each response (0: never)
 * while it is visible. Reloading pauses while text is selected or a dialog is open.
 */
export function live(load, draw, every_ms = REFRESH_MS) {
  const box = h('div', {}, h('p', { class: 'quiet' }, '…'));
  let [newest, kept, failure] = [0, 0, null];
  const refresh = async () => {
    const number = ++newest;
    const [content, error] = await load().then(draw).then((drawn) => [drawn], (thrown) => [problem(thrown), thrown]);
    if (number !== newest) return;
    // An unchanged error is not rendered again, because screen readers would repeat it.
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
 * Creates a list with a "Load more" button. `next()` returns `{ elements, isMore }`, and may be
 * called again after an error. `nothing` is the text for an empty list.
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
      state.replaceChildren(...(isMore || list.hasChildNodes() ? [] : [h('p', { class: 'quiet' }, missing().length ? t('Nothing was found in the broker groups that responded.') : nothing)]));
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

/** Creates a filter form from a map of field names to labels. The values are stored in the URL. */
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

/** Replaces the content of `box`, and preserves the keyboard focus and the tables' scroll positions. */
function replace(box, content) {
  const key = (element) => element.getAttribute('aria-label') ?? element.getAttribute('href') ?? element.id + element.textContent;
  const tables = () => [...box.querySelectorAll('.scroll')];
  const focused = box.contains(document.activeElement) && key(document.activeElement);
  const scrolled = new Map(tables().map((table) => [key(table), table.scrollLeft]));
  box.replaceChildren(...[content].flat(Infinity).filter(Boolean));
  for (const table of tables()) table.scrollLeft = scrolled.get(key(table)) ?? 0;
  if (focused) [...box.querySelectorAll('a, button, .scroll')].find((element) => key(element) === focused)?.focus({ preventScroll: true });
}

/**
 * Creates a table. A heading that starts with `>` marks a numeric column, and an empty heading
 * marks a column of buttons. `nothing` is the text for an empty table.
 */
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

/** Creates a row of labelled statistics. */
export const figures = (pairs) =>
  h('dl', { class: 'figures' }, Object.entries(pairs).map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value))));

/**
 * Creates a searchable, sortable, paginated list. `load` receives the query parameters, and `draw`
 * renders a response as a table. The parameters are stored in the URL, so the back button restores
 * them.
 */
export function pages(orders, load, draw) {
  const COUNT = 50;
  const [page, query] = location.hash.split('?');
  const wanted = { search: '', order: 'NAME', from: 0, ...Object.fromEntries(new URLSearchParams(query)) };
  wanted.from = Number(wanted.from);
  const list = live(() => load({ ...wanted, count: COUNT }), (answer) => {
    // The page is past the end of the list, because items were deleted.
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
 * Shows the broker's SVG plots of the last hour. Each of `series` is an array of the title, the
 * response field with the SVG, the sample field with the value, and a value formatter.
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
    : h('p', { class: 'quiet' }, t('The first data points appear within a minute.')));
  return [h('h2', {}, t('The last hour')), live(load, draw, PLOTS_REFRESH_MS).box];
}

/** Returns the `line` element for a command, and a `box` that wraps it with a copy button. */
export function copyable() {
  const line = h('code', { class: 'command' });
  // The clipboard API needs a secure context. Without one, the command is only selected.
  const copy = () => {
    getSelection().selectAllChildren(line);
    navigator.clipboard?.writeText(line.textContent).catch(() => {});
  };
  return { line, box: h('div', { class: 'copyable' }, h('small', {}, t('Equivalent command:')), line, h('button', { type: 'button', onclick: copy }, t('Copy'))) };
}

/** Builds a shell-quoted `raftmq` command line for this cluster. Undefined words are omitted. */
export function command(...words) {
  const quoted = (word) => (/^[\w.,:/=@+-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
  const isOfClient = words[0] === 'message' && ['send', 'recall'].includes(words[1]);
  const cluster = isOfClient ? option('--endpoint', session.endpoint) : option('--admin', session.admin);
  words.splice(words.includes('--') ? words.indexOf('--') : words.length, 0, ...cluster);
  return ['raftmq', ...words.filter((word) => word !== undefined).map(String).map(quoted)].join(' ');
}

/**
 * Builds a command line that targets only one broker group. Without `--broker-group`, the
 * command would apply to all groups or to a different one.
 */
export const commandIn = (brokerGroup, ...words) => command(...words, ...option('--broker-group', brokerGroup));

/** Formats a queue as `broker group:queue id`, because queue ids repeat across broker groups. */
export const queueName = ({ broker_group, queue_id }) => (broker_group ? `${broker_group}:${queue_id}` : queue_id);

/** Returns the words of a command-line option, or no words if the value is empty. */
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
 * Opens a dialog that collects the inputs of an action and executes it.
 *
 * - `typed(values)` returns the equivalent command line.
 * - `preview(values)`, if given, renders what a destructive action would lose, which the user sees
 *   before confirming. The command line gets `--execute` once the button executes the action.
 * - `needsPreview(values)` returns whether these values make the action destructive.
 * - `isDestructive` marks an action that needs no separate preview step, and `details` describes it.
 * - `run(values, say)` executes the action, and may return the URL fragment of the next page.
 *   `say(text)` shows progress, and returns false once the dialog is closed.
 */
export function ask({ title, about, details, fields = {}, typed, preview, needsPreview = () => Boolean(preview), isDestructive, run }) {
  const { line, box } = copyable();
  const result = h('div', { 'aria-live': 'polite' });
  const submit = h('button', { type: 'submit', class: 'main' });
  const inputs = h('fieldset', {}, Object.entries(fields).map(([name, field]) => control(name, field)));
  const form = h('form', {},
    h('h2', { id: 'dialog-title' }, title), about && h('p', {}, about), details, inputs,
    box, result,
    h('p', { class: 'row' }, submit, h('button', { type: 'button', onclick: () => dialog.close() }, t('Cancel'))));
  const dialog = h('dialog', { 'aria-labelledby': 'dialog-title', onclose: () => dialog.remove() }, form);
  const values = () => Object.fromEntries(new FormData(form));
  let isShown = false;
  const label = (chosen) => {
    const isConfirmation = isShown && needsPreview(chosen);
    line.textContent = typed(chosen) + (isConfirmation ? ' --execute' : '');
    submit.textContent = isShown ? title : t('Preview');
    submit.classList.toggle('danger', Boolean(isConfirmation || isDestructive));
  };
  const update = () => {
    isShown = !needsPreview(values());
    label(values());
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
        result.replaceChildren(h('div', {}, await preview(chosen)));
        isShown = true;
        label(chosen);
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

/**
 * Opens a dialog that confirms a deletion by making the user type the name. `preview()`, if given,
 * renders what the deletion loses.
 */
export function askToDelete(title, name, typed, run, preview = async () => h('p', {}, t('This cannot be undone.'))) {
  const fields = { name: { label: t('Type {0} to confirm', name), autocomplete: 'off' } };
  const details = h('div', { 'aria-live': 'polite' }, '…');
  const shown = preview().then((content) => details.replaceChildren(h('div', {}, content)));
  shown.catch((error) => details.replaceChildren(problem(error)));
  const checked = async (values, say) => {
    if (values.name !== name) throw new Error(t('The name does not match {0}', name));
    await shown;
    return run(say);
  };
  ask({ title, details, fields, typed: () => typed, isDestructive: true, run: checked });
}

/** Renders a warning for each broker group that a preview does not include. */
export const notPreviewed = ({ missing_broker_groups = [] }) => missing_broker_groups.map(
  ({ name, reason }) => note(t('This preview does not include broker group {0}: {1}', name, reason), 'bad'));

/** Renders the preview of a request that deletes messages or offsets, below the text `summary`. */
export function lost(answer, summary) {
  const { delayed_count, transaction_count, kept_dead_letter_count, is_truncated, consumers } = answer.impact;
  const count = (value) => (is_truncated ? t('at least {0}', number(value)) : number(value));
  return [
    notPreviewed(answer), h('p', {}, summary),
    (delayed_count > 0 || is_truncated) && h('p', {}, t('Delayed messages that will be lost: {0}', count(delayed_count))),
    transaction_count > 0 && h('p', {}, t('Open transactions that will be lost: {0}', count(transaction_count))),
    kept_dead_letter_count > 0 && h('p', {}, t('Dead letters that are kept until you purge them: {0}', number(kept_dead_letter_count))),
    table(t('Consumer groups'), [t('Consumer group'), t('Topic'), `>${t('Unconsumed')}`, `>${t('Offsets deleted')}`],
      consumers.map((it) => [it.group, it.topic, number(it.unconsumed_count), number(it.offset_count)]), t('No consumer group has offsets here.')),
  ];
}

export const number = (value) => new Intl.NumberFormat(language, { maximumFractionDigits: value < 10 ? 1 : 0 }).format(value);

/** Formats a value in the largest unit whose threshold it reaches. Units are `[threshold, size, name]`. */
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

/** Renders a Unix time in milliseconds or an RFC 3339 timestamp in the browser's time zone. */
export function time(value) {
  const date = new Date(value);
  return h('time', { datetime: date.toISOString() }, date.toLocaleString(language, { dateStyle: 'short', timeStyle: 'medium' }));
}
