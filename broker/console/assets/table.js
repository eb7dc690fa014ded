// Tables with sorting, paging and row selection.

import { classes, h, refill, setQuery } from './dom.js';
import { number } from './format.js';
import { t } from './i18n.js';
import { icon } from './icons.js';
import { figure, isPartial, partialEmptyState } from './partial.js';
import { button, card, emptyState, field, live, segmented, toolbar } from './ui.js';

const PAGE_SIZE = 50;
const collator = new Intl.Collator('en', { numeric: true });
const compare = (a, b) => (typeof a === 'string' ? collator.compare(a, b) : a - b);

/** The sort order, page and opened row of each table on the page, by label. They outlive the element, which a refresh replaces. */
const states = new Map();
addEventListener('hashchange', () => states.clear());
addEventListener('drawer-closed', () => {
  for (const state of states.values()) state.openKey = undefined;
  document.querySelectorAll('tr.open').forEach((row) => row.classList.remove('open'));
});

export const tableFooter = (...children) => h('div', { class: 'table-footer' }, children);

/** Creates the buttons that turn pages. A missing handler disables its button. */
export const pager = ({ text, onPrevious, onNext }) => tableFooter(h('span', { class: 'grow' }, text),
  button(t('Previous'), onPrevious, { icon: 'chevron-left', iconOnly: true, small: true, disabled: !onPrevious }),
  button(t('Next'), onNext, { icon: 'chevron-right', iconOnly: true, small: true, disabled: !onNext }));

/** Creates a pager for the page that starts at row `from`, unless all rows fit on one page. */
const offsetPager = (from, size, total, go) => total > size && pager({
  text: t('{0}–{1} of {2}', number(from + 1), number(Math.min(from + size, total)), number(total)),
  onPrevious: from > 0 && (() => go(Math.max(0, from - size))),
  onNext: from + size < total && (() => go(from + size)),
});

const cellClass = (column) => classes(column.class, column.numeric && 'numeric');

function heading(column, direction, onSort) {
  const title = column.title || h('span', { class: 'visually-hidden' }, t('Actions'));
  return h('th', { scope: 'col', class: cellClass(column), 'aria-sort': direction, title: column.help },
    onSort ? h('button', { type: 'button', onclick: onSort }, title, icon(direction ?? 'sort')) : title);
}

/** Wraps a table so that it scrolls sideways if it is too wide. Otherwise its header sticks to the top of the window. */
function scroller(label, element) {
  const wrapper = h('div', { class: 'table-scroll', tabindex: 0, role: 'group', 'aria-label': label }, element);
  const observer = new ResizeObserver(() => {
    if (!wrapper.isConnected) return observer.disconnect();
    wrapper.tabIndex = wrapper.classList.toggle('fits', element.offsetWidth <= wrapper.clientWidth) ? -1 : 0;
  });
  observer.observe(wrapper);
  return wrapper;
}

/**
 * Creates a table. `label` must be unique on the page.
 *
 * - A column is `{ title, cell(row), sort(row), numeric, class, help }`. It is sortable if it has `sort`.
 * - `empty` is a text, or the options of `emptyState`. On a page that lacks a broker group, it applies only to a table that `isComplete`.
 * - `sort` is the initial order, `{ column, descending }`. With `onSort(order)`, the caller sorts the rows instead.
 * - `onOpen(row)` makes rows clickable. `selection` is `{ keys, onChange(), label(row) }`, and adds checkboxes. Both need `key(row)`.
 *
 * @param {Record<string, any>} options
 */
export function table({ label, columns: allColumns, rows, empty, isComplete, key, onOpen, selection, sort, onSort, pageSize = PAGE_SIZE }) {
  if (rows.length === 0 && !isComplete && isPartial()) return partialEmptyState();
  if (rows.length === 0) return emptyState(typeof empty === 'string' ? { text: empty } : empty ?? {});
  if (!states.has(label)) states.set(label, { sort, from: 0 });
  const [state, columns, container] = [states.get(label), allColumns.filter(Boolean), h('div', { class: 'table' })];
  const update = (change) => {
    Object.assign(state, change);
    render();
  };

  const header = (column, index) => {
    const isSorted = state.sort?.column === index;
    const next = { column: index, descending: isSorted ? !state.sort.descending : Boolean(column.numeric) };
    const onclick = () => (onSort ? onSort(state.sort = next) : update({ sort: next, from: 0 }));
    return heading(column, isSorted ? (state.sort.descending ? 'descending' : 'ascending') : undefined, column.sort && onclick);
  };

  const checkbox = (text, targets) => {
    const count = targets.filter((row) => selection.keys.has(key(row))).length;
    const onchange = ({ target }) => {
      targets.forEach((row) => selection.keys[target.checked ? 'add' : 'delete'](key(row)));
      render();
      selection.onChange?.();
    };
    const input = h('input', { type: 'checkbox', 'aria-label': text, checked: count === targets.length, onchange });
    input.indeterminate = count > 0 && count < targets.length;
    return h('td', { class: 'selector' }, h('label', {}, input));
  };

  const line = (row) => {
    const open = ({ target, currentTarget }) => {
      if (!target.closest('.row-opener') && (target.closest('a, button, .selector') || getSelection().toString())) return;
      onOpen(row);
      state.openKey = key?.(row);
      document.querySelectorAll('tr.open').forEach((it) => it.classList.remove('open'));
      currentTarget.classList.add('open');
    };
    const cell = (column, index) => h('td', { class: cellClass(column) },
      onOpen && index === 0 ? h('button', { type: 'button', class: 'row-opener' }, column.cell(row)) : column.cell(row));
    const isOpen = state.openKey !== undefined && state.openKey === key?.(row);
    return h('tr', { class: classes(onOpen && 'clickable', isOpen && 'open', selection?.keys.has(key(row)) && 'selected'), onclick: onOpen && open },
      selection && checkbox(`${t('Select')}: ${(selection.label ?? key)(row)}`, [row]), columns.map(cell));
  };

  const render = () => {
    const by = !onSort && columns[state.sort?.column]?.sort;
    const sorted = by ? rows.toSorted((a, b) => compare(by(a), by(b)) * (state.sort.descending ? -1 : 1)) : rows;
    if (state.from >= rows.length) state.from = 0;
    const page = sorted.slice(state.from, state.from + pageSize);
    refill(container,
      scroller(label, h('table', {},
        h('thead', {}, h('tr', {}, selection && checkbox(t('Select all'), page), columns.map(header))), h('tbody', {}, page.map(line)))),
      offsetPager(state.from, pageSize, rows.length, (from) => update({ from })));
  };
  render();
  return container;
}

/**
 * Creates a card with a table that the broker searches, sorts and pages. The `sort` of a column is the API's name of its order.
 * `load(parameters)` returns `{ rows, total }`. The parameters are stored in the URL, so that the back button restores them.
 * `filter` is `{ name, label, options }`, and lets the user choose the value of one more parameter.
 */
export function remoteTable({ label, columns, empty, load, query, filter }) {
  const parameters = { search: query.get('search') ?? '', order: query.get('order') ?? 'NAME', reverse: query.get('reverse') ?? '', from: Number(query.get('from')) || 0 };
  if (filter) parameters[filter.name] = query.get(filter.name) ?? '';
  const set = (change) => {
    setQuery({ ...Object.assign(parameters, change), from: parameters.from || '' });
    return list.refresh();
  };
  const count = h('span', { class: 'muted small' });
  const list = live(() => load({ ...parameters, count: PAGE_SIZE }), ({ rows, total }) => {
    // The page is past the end of the list, because items were deleted.
    if (parameters.from > 0 && parameters.from >= total) return set({ from: 0 });
    count.textContent = total || !isPartial() ? t('{0} total', figure(total)) : '';
    // The broker sorts names in ascending and numbers in descending order, unless it is told to reverse that.
    const column = Math.max(0, columns.findIndex((it) => it.sort === parameters.order));
    const sort = { column, descending: Boolean(columns[column].numeric) !== Boolean(parameters.reverse) };
    const onSort = (next) => set({ order: columns[next.column].sort, reverse: next.descending === Boolean(columns[next.column].numeric) ? '' : 'true', from: 0 });
    const noMatch = { icon: 'search', title: t('No matches'), text: t('No name contains “{0}”.', parameters.search) };
    return [
      table({ label, columns, rows, sort, onSort, empty: parameters.search ? noMatch : parameters[filter?.name] ? t('No matches') : empty }),
      offsetPager(parameters.from, PAGE_SIZE, total, (from) => set({ from })),
    ];
  });
  const search = field('search', {
    label: t('Search by name'), placeholder: t('Search by name'), type: 'search', hideLabel: true, value: parameters.search,
    oninput: ({ target }) => set({ search: target.value.trim(), from: 0 }),
  });
  const choice = filter && segmented(filter.label, filter.options, parameters[filter.name], (value) => set({ [filter.name]: value, from: 0 }));
  return card({ flush: true }, toolbar(search, choice, h('span', { class: 'grow' }), count), list.element);
}
