// The Audit page: a search of the audit trail.

import { get } from './api.js';
import { command, commandBox, option } from './command.js';
import { drawer } from './dialog.js';
import { h, href, rerender } from './dom.js';
import { NONE, number, time, timeZone } from './format.js';
import { t } from './i18n.js';
import { table, tableFooter } from './table.js';
import {
  badge,
  button,
  card,
  checkTimeRange,
  codeBlock,
  field,
  keyValues,
  live,
  notice,
  pageHeader,
  prose,
  toolbar,
} from './ui.js';

/**
 * @typedef {Record<'kind' | 'user' | 'person' | 'address' | 'node' | 'operation' | 'request' | 'error', string>
 *   & { time_ms: number, count: number }} AuditEvent
 */

/** The number of events that one request reads from each broker group. */
const PAGE_SIZE = 200;
/** The number of empty pages in a row after which a search waits for the user. */
const EMPTY_PAGES_MAX = 20;

/** @type {Record<string, string>} */
const KINDS = { CHANGE: t('Changes'), READ: t('Reads'), DENIAL: t('Denials') };

/**
 * A change is recorded before it runs, so its event does not say that it has succeeded.
 * @param {AuditEvent} event
 */
function result({ kind, error, count }) {
  const outcome =
    kind === 'DENIAL'
      ? badge(t('Denied'), 'danger')
      : error
        ? badge(t('Request failed'), 'warning')
        : badge(t('Allowed'), 'ok');
  return [outcome, count > 1 && ` × ${number(count)}`];
}

/** @param {string} text */
const code = (text) => (text ? h('code', {}, text) : NONE);

/** @param {AuditEvent} event */
const openEvent = (event) =>
  drawer(
    { title: code(event.operation), subtitle: time(event.time_ms, { millis: true }) },
    event.error ? notice(prose(event.error), 'warning') : null,
    keyValues([
      [t('Result'), result(event)],
      [t('Person'), code(event.person)],
      [t('User'), code(event.user)],
      [t('Address'), code(event.address)],
      [t('Node'), code(event.node)],
    ]),
    event.request ? codeBlock(event.request) : null,
  );

/** @type {{ title: string, cell: (event: AuditEvent) => unknown, sort?: (event: AuditEvent) => number, class?: string }[]} */
const COLUMNS = [
  { title: t('Time ({0})', timeZone()), cell: (it) => time(it.time_ms, { zone: false }), sort: (it) => it.time_ms },
  { title: t('Person'), class: 'wide-only', cell: (it) => code(it.person) },
  { title: t('User'), cell: (it) => code(it.user) },
  { title: t('Address'), class: 'wide-only', cell: (it) => code(it.address) },
  { title: t('Operation'), cell: (it) => code(it.operation) },
  // A denial has no request, but its reason names the resource.
  { title: t('Resource and details'), class: 'wide-only truncate', cell: (it) => code(it.request || it.error) },
  { title: t('Result'), cell: result },
];

/**
 * Creates the results of one search. They are not refreshed, because each search adds to the trail.
 * @param {Record<string, unknown>} fields
 */
function results(fields) {
  /** @type {AuditEvent[]} */
  const rows = [];
  let [cursor, hasMore] = ['', true];
  const load = async () => {
    const before = rows.length;
    for (let pages = 0; hasMore && rows.length === before && pages < EMPTY_PAGES_MAX; pages += 1) {
      const page = await get('v1/audit', { ...fields, cursor, count: PAGE_SIZE });
      rows.push(...page.events);
      [cursor, hasMore] = [page.cursor, page.has_more];
    }
  };
  /** @type {Promise<void> | undefined} */
  let pending;
  // Two requests with the same cursor would list their events twice.
  const loadOnce = () =>
    (pending ??= load().finally(() => {
      pending = undefined;
    }));
  const empty = () =>
    hasMore
      ? { icon: 'search', title: t('No matches so far') }
      : {
          icon: 'audit',
          title: t('No events found'),
          text: t('Only a cluster with require_auth = true keeps an audit trail.'),
        };
  const list = live(
    loadOnce,
    () => [
      table({
        label: fields.oldest_first ? t('Oldest first') : t('Newest first'),
        columns: COLUMNS,
        rows,
        empty: empty(),
        sort: { column: 0, descending: !fields.oldest_first },
        key: (/** @type {AuditEvent} */ event) => event,
        onOpen: openEvent,
      }),
      hasMore &&
        tableFooter(
          button(rows.length ? t('Load more') : t('Continue the search'), () => list.refresh(), { small: true }),
        ),
    ],
    0,
  );
  return list.element;
}

/** @type {(segments: string[], query: URLSearchParams) => unknown[]} */
export function auditPage(_, query) {
  const { kind, actor, search, from, to, order } = Object.fromEntries(query);
  const [from_ms, to_ms] = [from, to].map((text) => (text ? new Date(text).getTime() : undefined));
  const oldest_first = order === 'oldest';
  /** @type {(name: string, options: object) => unknown} */
  const given = (name, options) => field(name, { value: query.get(name) ?? '', optional: true, ...options });
  /** @param {SubmitEvent} event */
  const onsubmit = (event) => {
    event.preventDefault();
    const entries = [...new FormData(form)].map(([name, value]) => [name, String(value).trim()]);
    const next = href(['audit'], Object.fromEntries(entries));
    if (next === location.hash) rerender();
    else location.hash = next;
  };
  const form = h(
    'form',
    { onsubmit, oninput: () => checkTimeRange(form) },
    toolbar(
      given('actor', { label: t('User or person') }),
      given('search', {
        label: t('Contains'),
        type: 'search',
        grow: true,
        placeholder: t('For example: {0}', 'orders'),
      }),
      given('kind', { label: t('Type'), options: { '': t('All'), ...KINDS } }),
      button(t('Search'), null, { kind: 'primary', type: 'submit' }),
    ),
    toolbar(
      given('from', { label: t('From'), type: 'datetime-local', step: 1 }),
      given('to', { label: t('Before'), type: 'datetime-local', step: 1 }),
      given('order', { label: t('Order'), options: { '': t('Newest first'), oldest: t('Oldest first') } }),
    ),
  );
  const [start, end] = [from_ms, to_ms].map((ms) => ms && new Date(ms).toISOString());
  return [
    pageHeader({
      title: t('Audit'),
      description: t(
        'Changes, reads of messages and denied requests. A change is recorded before it runs, and again if it fails.',
      ),
    }),
    card({ flush: true }, form, results({ kind, actor, search, from_ms, to_ms, oldest_first })),
    commandBox(
      command(
        'audit',
        [],
        ...option('--kind', kind?.toLowerCase()),
        ...option('--user', actor),
        ...option('--contains', search),
        ...option('--from', start),
        ...option('--to', end),
        oldest_first ? '--all' : undefined,
      ),
    ),
  ];
}
