// The message browser: a search form, a table with one row per message, and the live tail.

import { get, lookUp, path } from './api.js';
import { command, commandBox, option } from './command.js';
import { explainIfDeleted } from './deleted-topics.js';
import { fill, h, href, refill, setQuery } from './dom.js';
import { bytes, NONE, number, queueName, time, timeZone } from './format.js';
import { t } from './i18n.js';
import { icon } from './icons.js';
import { excerpt } from './message-body.js';
import { linkedMessage, openMessage, MESSAGE_STATES } from './message-detail.js';
import { table, tableFooter } from './table.js';
import { badge, button, card, checkTimeRange, errorNotice, field, loading, notice, poll, status, toolbar } from './ui.js';

const PAGE_SIZE = 50;
/** The maximum number of messages in one response. */
const COUNT_MAX = 100;
/** The number of rows beyond which the live tail drops the oldest ones. */
const ROWS_MAX = 500;
const TAIL_INTERVAL_MS = 1000;
/** The number of requests in a row after which the live tail skips to the end of the topic. */
const TAIL_REQUESTS_MAX = 10;

/** The ways to search: the label, the placeholder, the option of the CLI, and the fields of the request for a text. */
const SEARCHES = {
  body: [t('Body'), t('Body text'), '--body', (text) => ({ 'scan.body_contains': text })],
  key: [t('Key'), 'order-17', '--key', (text) => ({ 'scan.key': text })],
  tag: [t('Tag'), 'paid || refunded', '--filter', (text) => ({ 'scan.tags': text })],
  property: [t('Property'), 'region=eu', '--property', (text) => ({ [`scan.properties.${text.split('=')[0]}`]: text.replace(/^[^=]*=/, '') })],
  sql: ['SQL92', 'region = \'eu\' AND size > 3', '--sql', (text) => ({ 'scan.sql': text })],
  id: [t('Message ID'), '', '--id'],
  origin: [t('Original topic'), '', '--original-topic', (text) => ({ 'scan.original_topic': text })],
};

export const rowKey = (row) => `${row.broker_group ?? ''}:${row.queue_id}:${row.offset ?? row.since_ms}`;

/** Converts a search result to a row. Only a message outside the queues keeps its body, because it cannot be read by offset. */
async function toRow(topic, { message, attributes, message_state, broker_group, queue_id, offset, since_ms, next_ms, recall_handle }) {
  const system = message?.system_properties;
  return {
    topic, message_state, broker_group, queue_id, offset, since_ms, next_ms, recall_handle, system,
    lite_topic: topic.startsWith('%') ? '' : system?.lite_topic,
    excerpt: message ? await excerpt(message) : '',
    message: message_state === 'IN_QUEUE' ? undefined : message && { ...message, attributes },
  };
}

const clipped = (text, content = text) => (text ? h('span', { class: 'clipped', title: text }, content) : h('span', { class: 'muted' }, NONE));

function columnsOf(isDeadLetters) {
  const queue = (row) => (row.message_state === 'IN_QUEUE' ? clipped(row.lite_topic || queueName(row)) : badge(...MESSAGE_STATES[row.message_state]));
  const [tag, keys] = [(row) => row.system?.tag ?? '', (row) => row.system?.keys.join(', ') ?? ''];
  const origin = (row) => row.system.dead_letter_queue?.topic ?? '';
  return [
    {
      title: t('Time ({0})', timeZone()),
      cell: (row) => time(row.since_ms, { millis: true, zone: false, date: new Date(row.since_ms).toDateString() !== new Date().toDateString() }),
      sort: (row) => row.since_ms,
    },
    isDeadLetters && { title: t('Original topic'), class: 'wide-only', cell: (row) => clipped(origin(row)), sort: origin },
    { title: t('Queue'), class: 'wide-only', cell: queue, sort: queueName },
    { title: t('Offset'), class: 'wide-only', numeric: true, cell: (row) => row.offset ?? NONE, sort: (row) => row.offset ?? -1 },
    { title: t('Tag'), class: 'wide-only beside-drawer', cell: (row) => clipped(tag(row), badge(tag(row))), sort: tag },
    { title: t('Keys'), class: 'wide-only mono', cell: (row) => clipped(keys(row)), sort: keys },
    { title: t('Body'), class: 'truncate mono', cell: (row) => row.excerpt || MESSAGE_STATES[row.message_state]?.[0] },
  ];
}

/** Returns the request fields and the command line of a search. */
function describe({ topic, by, what = '', from, to, order, lite_topic }, isTail) {
  const [, , flag, condition] = SEARCHES[by];
  const isOldestFirst = order === 'oldest' && !isTail;
  const [from_ms, to_ms] = [from, !isTail && to].map((text) => (text ? new Date(text).getTime() : undefined));
  // The keys of dead letters are not indexed.
  const isIndexed = what && (by === 'id' || by === 'key' && !isOldestFirst && !isTail && !topic.startsWith('%DLQ%'));
  const scan = () => ({ ...what && condition(what), 'scan.from_ms': from_ms, 'scan.to_ms': to_ms, 'scan.oldest_first': isOldestFirst });
  const iso = (ms) => ms && new Date(ms).toISOString();
  const range = [...option('--from', iso(from_ms)), ...option('--to', iso(to_ms)), isOldestFirst ? '--oldest-first' : undefined];
  return {
    fields: { lite_topic, ...!isIndexed ? scan() : by === 'id' ? { message_id: what } : { key: what, since_ms: from_ms, until_ms: to_ms && to_ms - 1 } },
    count: isIndexed ? COUNT_MAX : PAGE_SIZE,
    line: command('message find', [topic], ...option('--lite-topic', lite_topic), ...option(flag, what), ...isIndexed && by === 'id' ? [] : range, isTail ? '--follow' : undefined),
  };
}

/** Resolves to whether `topic` is known to be of type LITE. */
const isLite = (topic) => lookUp(path`v1/topics/${topic}`).then((it) => it.topic.settings.message_types.includes('LITE'), () => false);

/** Creates the results of one search. It loads its first page at once. */
function results(values, isTail, { deadLetters, onLiteTopicNeeded }) {
  const { topic } = values;
  const { fields, count } = describe(values, isTail);
  const [problem, content] = [h('div', { class: 'message-notices', 'aria-live': 'polite' }), h('div', {}, loading())];
  const element = h('div', { class: 'message-results' }, problem, content);
  // Each order has its own label, so that a table starts with the order of its search.
  const label = isTail || values.order !== 'oldest' ? t('Newest first') : t('Oldest first');
  const total = { scanned: 0, bytes: 0, skipped: 0, deleted: 0, dropped: 0 };
  let [rows, last, tailCursor, isStopped] = [[], undefined, undefined, false];

  const fetchPage = async (others) => {
    const response = await get(path`v1/topics/${topic}/messages/find`, { ...fields, count, ...others });
    total.scanned += response.scan?.scanned_count ?? 0;
    total.bytes += response.scan?.scanned_bytes ?? 0;
    return [response, await Promise.all(response.messages.map((found) => toRow(topic, found)))];
  };
  const summary = () => {
    const shown = t('Messages shown: {0}', number(rows.length));
    if (!last.scan) return [shown, last.missing_broker_groups.length > 0 && t('A broker group is missing'), (last.is_truncated || rows.length === count) && t('Older messages may match too. Set a time range to find them.')];
    const scanned = t('Scanned: {0} ({1})', number(total.scanned), bytes(total.bytes));
    const dropped = total.dropped > 0 && t('The table keeps {0} rows.', ROWS_MAX);
    if (isTail) return [shown, scanned, dropped];
    const { remaining_count: remaining, next_ms } = last.scan;
    const end = remaining > 0 ? h('span', { title: time(next_ms).textContent }, t('Not scanned yet: up to {0}', number(remaining))) : t('Search complete');
    return [shown, scanned, last.is_truncated && t('Stopped at the scan limit'), last.missing_broker_groups.length > 0 && !remaining ? t('A broker group is missing') : end, dropped];
  };
  const empty = () => {
    const isPendingHidden = Boolean(last.scan) && !deadLetters;
    if (isTail) return { icon: 'play', title: t('Waiting for messages'), text: t('New messages appear here as they arrive.') };
    if (last.scan?.remaining_count > 0) return { icon: 'search', title: t('No matches so far'), text: t('The search stopped at its limit. Continue it, or set a time range.') };
    if (last.is_truncated && !last.scan) return { icon: 'search', title: t('No matches so far'), text: t('The search stopped at its limit.') };
    if (values.what || values.from || values.to) return { icon: 'search', title: t('No matches'), text: [t('No message matches this search.'), ' ', isPendingHidden && t('To find a delayed or transactional message before its delivery, search by ID, or by key with the newest first.')] };
    return deadLetters ? { icon: 'dead-letter', title: t('No dead letters') } : { title: t('No messages'), text: t('This topic stores no messages.') };
  };
  const render = (error) => {
    const notices = [
      error && errorNotice(error),
      total.skipped > 0 && notice(t('The live tail could not keep up. Messages skipped: {0}', number(total.skipped)), 'warning'),
      total.deleted > 0 && notice(t('Messages deleted before the live tail read them: {0}', number(total.deleted)), 'warning'),
    ].filter(Boolean);
    // An unchanged notice is not rendered again, because screen readers would repeat it.
    if (problem.textContent !== notices.map((it) => it.textContent).join('')) fill(problem, notices);
    if (!last) return fill(content);
    const isMore = !isTail && last.scan?.remaining_count > 0;
    return refill(content,
      h('div', { class: 'message-status' }, isTail && (isStopped ? status(t('Stopped')) : status(t('Live'), 'ok')),
        h('span', {}, summary().filter(Boolean).map((part, index) => [index > 0 && ' · ', part]))),
      table({
        label, sort: { column: 0, descending: isTail || values.order !== 'oldest' }, columns: columnsOf(deadLetters), rows,
        key: rowKey, pageSize: Infinity, empty: empty(),
        selection: deadLetters?.selection(rows), onOpen: (row) => openMessage(row, deadLetters?.actions),
      }),
      isMore && tableFooter(button(last.is_truncated ? t('Continue the search') : t('Load more'), exclusively(loadPage), { small: true })));
  };

  const loadPage = async () => {
    const [response, page] = await fetchPage({ 'scan.cursor': last?.scan.cursor });
    [last, rows, tailCursor] = [response, [...rows, ...page], response.scan?.end_cursor];
    // A link to a message ID shows that message.
    if (fields.message_id && rows.length === 1 && element.isConnected) openMessage(rows[0]);
  };
  const loadNew = async () => {
    for (let requests = 1; !isStopped && element.isConnected; requests += 1) {
      const [{ scan, missing_broker_groups: missing }, page] = await fetchPage({ count: COUNT_MAX, 'scan.oldest_first': true, 'scan.cursor': tailCursor });
      total.deleted += scan.deleted_count;
      total.dropped += Math.max(0, rows.length + page.length - ROWS_MAX);
      [rows, tailCursor] = [[...page.reverse(), ...rows].slice(0, ROWS_MAX), scan.cursor];
      // The end cursor lacks the position in a missing broker group, whose messages would be skipped without notice.
      if (requests === TAIL_REQUESTS_MAX && missing.length === 0) [total.skipped, tailCursor] = [total.skipped + scan.remaining_count, scan.end_cursor];
      if (requests === TAIL_REQUESTS_MAX || scan.remaining_count === 0) return;
    }
  };
  /** Returns a function that runs `load` unless a request is under way, renders the result, and returns any error. */
  const exclusively = (load) => async () => {
    // A row that is replaced while the mouse button is down would lose the click.
    if (element.ariaBusy === 'true' || isStopped || isTail && content.matches(':active')) return undefined;
    const isVisible = !last || !isTail;
    element.ariaBusy = String(isVisible);
    const error = await load().catch((thrown) => explainIfDeleted(thrown, topic)).catch((thrown) => thrown);
    const isLiteTopicNeeded = error?.status === 400 && !values.lite_topic && await isLite(topic);
    element.ariaBusy = 'false';
    if (isLiteTopicNeeded) onLiteTopicNeeded(Object.assign(error, { message: t('Enter a lite topic, or search by message ID or key.') }));
    render(error);
    return error;
  };
  if (isTail) poll(element, exclusively(() => (last ? loadNew() : loadPage())), TAIL_INTERVAL_MS);
  else exclusively(loadPage)();
  const stop = () => {
    isStopped = true;
    render();
  };
  return { element, stop };
}

/**
 * Creates the browser for `topic`. Returns its `elements`, and a function that repeats the `search`.
 *
 * `topicField` is a control that comes first in the form. `deadLetters` is set for a dead-letter topic: `selection(rows)` returns the
 * selection of the table, `toolbar` is shown above it, and `actions(row)` returns the buttons of the detail panel.
 */
export function messageBrowser(topic, query, { topicField, deadLetters }) {
  const searches = Object.entries(SEARCHES).filter(([name]) => name !== (deadLetters ? 'id' : 'origin'));
  const given = (name, options) => field(name, { value: query.get(name), optional: true, ...options });
  const extras = h('div', { class: 'toolbar', hidden: !['from', 'to', 'lite_topic'].some((name) => query.get(name)) && query.get('order') !== 'oldest' },
    given('from', { label: t('From'), type: 'datetime-local', step: 1 }),
    given('to', { label: t('Before'), type: 'datetime-local', step: 1 }),
    given('order', { label: t('Order'), options: { newest: t('Newest first'), oldest: t('Oldest first') } }),
    !deadLetters && given('lite_topic', { label: t('Lite topic') }));
  const showExtras = (isShown) => {
    extras.hidden = !isShown;
    extrasButton.ariaExpanded = String(isShown);
  };
  const extrasButton = button(t('Filters'), () => showExtras(extras.hidden), { icon: 'filter', 'aria-expanded': String(!extras.hidden) });
  const tailButton = button(t('Live tail'), () => (isTail ? stopTail() : form.reportValidity() && submit(true)), { icon: 'play' });
  const form = h('form', { class: 'message-search' },
    toolbar(topicField,
      given('by', { label: t('Search by'), options: Object.fromEntries(searches.map(([name, [label]]) => [name, label])) }),
      given('what', { label: t('Search for'), type: 'search', hideLabel: true, grow: true }),
      button(t('Search'), null, { kind: 'primary', type: 'submit' }), extrasButton, !deadLetters && tailButton),
    extras);
  const [list, commandLine] = [h('div'), commandBox()];
  const values = () => {
    const { topic: typed = topic, what, ...others } = Object.fromEntries(new FormData(form));
    // Spaces around a pasted name or ID are no part of it.
    return { ...others, topic: typed === topic ? topic : typed.trim(), what: others.by === 'body' ? what : what.trim() };
  };
  let [isTail, current] = [false, undefined];

  const update = () => {
    const { by, what } = values();
    Object.assign(form.elements.what, { placeholder: SEARCHES[by][1], pattern: by === 'property' ? '[^=]+=.+' : '.*', title: SEARCHES[by][1] });
    checkTimeRange(form);
    tailButton.disabled = by === 'id' && Boolean(what) && !isTail;
    tailButton.classList.toggle('live-on', isTail);
    fill(tailButton, isTail ? t('Stop') : [icon('play'), t('Live tail')]);
    commandLine.update(describe(values(), isTail).line);
  };
  const search = (tails) => {
    const { topic: chosen, by, what, order, ...range } = values();
    isTail = tails && !(by === 'id' && what);
    setQuery({ topic: topicField && chosen, by: what && by, what, order: order === 'oldest' ? order : '', ...range, tail: isTail ? 1 : '' });
    deadLetters?.selection([]);
    current = results(values(), isTail, { deadLetters, onLiteTopicNeeded: () => showExtras(true) });
    fill(list, current.element);
    update();
  };
  const submit = (tails) => {
    // Another topic is another page, because the header and the detail panel belong to it.
    if (values().topic !== topic) location.hash = href(['messages'], { ...values(), tail: tails ? 1 : '' });
    else search(tails);
  };
  const stopTail = () => {
    isTail = false;
    current.stop();
    setQuery({ tail: '' });
    update();
  };
  form.addEventListener('input', update);
  form.addEventListener('change', update);
  form.addEventListener('submit', (event) => {
    event.preventDefault();
    submit(isTail);
  });
  search(query.has('tail') && !deadLetters);
  const linked = linkedMessage(topic, query);
  if (linked && query.get('by') !== 'id') openMessage(linked, deadLetters?.actions);
  return { elements: [card({ flush: true }, form, deadLetters?.toolbar, list), commandLine], search: () => search(isTail), values };
}
