// The Messages page: search by id, key or time, and show message bodies and histories.

import { get, getMessages, path } from './api.js';
import { command, copyable, growing, h, link, note, number, option, problem, queueName, time } from './view.js';
import { t } from './words.js';

export const COUNT = 20;
/** The maximum number of messages in one response. */
export const COUNT_MAX = 100;
/** The number of body bytes shown initially. Browsers take seconds to render several megabytes. */
const SHOWN_MAX = 50_000;
/** The maximum JSON indentation depth. Without a limit, 10 KB of brackets would expand to 50 MB. */
const DEPTH_MAX = 20;

const decode = (text) => Uint8Array.from(atob(text), (character) => character.charCodeAt(0));

async function unpacked(message) {
  const packed = decode(message.body);
  if (message.system_properties.body_encoding !== 'GZIP') return packed;
  const plain = new Blob([packed]).stream().pipeThrough(new DecompressionStream('gzip'));
  return new Uint8Array(await new Response(plain).arrayBuffer());
}

function hex(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const part = [...bytes.subarray(at, at + 16)];
    const digits = part.map((byte) => byte.toString(16).padStart(2, '0')).join(' ');
    const letters = part.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : '.')).join('');
    lines.push(`${at.toString(16).padStart(6, '0')}  ${digits.padEnd(47)}  ${letters}`);
  }
  return lines.join('\n');
}

/** Pretty-prints JSON without parsing it, because JavaScript numbers would lose precision. */
export function layOut(json) {
  let [depth, isQuoted] = [0, false];
  const line = () => `\n${'  '.repeat(Math.min(depth, DEPTH_MAX))}`;
  return json.replace(/\\.|\[\s*\]|\{\s*\}|["[\]{},:]|\s+/g, (part) => {
    if (part === '"') isQuoted = !isQuoted;
    if (isQuoted) return part;
    switch (part) {
      case '[': case '{': depth += 1; return part + line();
      case ']': case '}': depth -= 1; return line() + part;
      case ',': return part + line();
      case ':': return ': ';
      default: return part.trim();
    }
  });
}

/** Returns the applicable views of a body (JSON, text, hex) as `[label, render]` pairs, best first. */
function readings(bytes) {
  const found = [];
  const text = (count) => new TextDecoder().decode(bytes.subarray(0, count), { stream: true });
  try {
    const whole = new TextDecoder('utf-8', { fatal: true }).decode(bytes);
    found.push([t('Text'), text]);
    const value = JSON.parse(whole);
    if (value !== null && typeof value === 'object') found.unshift(['JSON', (count) => layOut(text(count))]);
  } catch {
    // The body is not valid UTF-8, or not JSON.
  }
  return [...found, [t('Bytes'), (count) => hex(bytes.subarray(0, count))]];
}

/** Renders a message body, with buttons that switch between its views. */
function body(message) {
  const shown = h('pre', { tabindex: 0 });
  const buttons = h('div', { class: 'row' });
  unpacked(message).then((bytes) => {
    const ways = readings(bytes);
    const show = (way, count = SHOWN_MAX) => {
      const rest = () => h('button', { type: 'button', onclick: () => show(way, bytes.length) }, t('Show all'));
      shown.replaceChildren(way[1](count), ...(bytes.length > count ? ['\n', rest()] : []));
    };
    buttons.append(...ways.map((way) => h('button', { type: 'button', onclick: () => show(way) }, way[0])), `${number(bytes.length)} B`);
    show(ways[0]);
  }).catch((error) => shown.replaceChildren(problem(error)));
  return [buttons, shown];
}

const place = ({ topic, queue_id, offset }) => (offset > Number.MAX_SAFE_INTEGER ? topic : t('{0}, queue {1}, offset {2}', topic, queue_id, number(offset)));

const EVENTS = {
  STORED: t('stored'),
  DUE: t('due'),
  COMMITTED: t('committed'),
  HANDED_OUT: t('delivered'),
  REPEATED: t('delivered again for a retried request'),
  HELD_BACK: t('deferred'),
  PASSED_OVER: t('skipped: no filter matches'),
  ACKED: t('acknowledged'),
  INVISIBLE_CHANGED: t('invisible time changed'),
  RENEWED: t('renewed'),
  RELEASED: t('released: client disconnected'),
  TOO_LATE: t('receipt handle expired'),
  DEAD_LETTERED: t('dead-lettered'),
  BECAME_DEAD_LETTER: t('stored as a dead letter'),
  REDRIVEN: t('redriven from the dead-letter queue'),
  OFFSET_RESET: t('offsets reset'),
};

/** Explanations for the last event before dead-lettering. Consumers do not report an error text. */
const ENDS = {
  INVISIBLE_CHANGED: t('The consumer requested a retry or an extension, but no attempts were left.'),
  RELEASED: t('The consumer disconnected without responding.'),
  TOO_LATE: t('The consumer responded too late.'),
};

/** Explains why a consumer group dead-lettered a message. `at` is the index of that event. */
function reason(events, at) {
  const own = events.slice(0, at).filter((event) => event.group === events[at].group);
  const last = own.findLast((event) => event.kind === 'HANDED_OUT');
  if (!last) return t('{0} dead-lettered the message. The log contains no delivery to that group.', events[at].group);
  const isTimedOut = events[at].time_ms >= own.at(-1).until_ms;
  const end = ENDS[own.at(-1).kind] ?? (isTimedOut ? t('The consumer did not acknowledge it in time.') : t('The consumer rejected it.'));
  return `${t('{0} dead-lettered the message at attempt {1}, which was delivered to {2}.', last.group, last.attempt, last.client_id)} ${end}`;
}

function history({ events, cut }) {
  const line = (event) => h('li', {},
    event.time_ms ? time(event.time_ms) : '…', ' ', h('strong', {}, EVENTS[event.kind]),
    event.attempt > 0 && t(', attempt {0}', event.attempt), event.group && [' ', link(event.group, 'groups', event.group)],
    event.client_id && ` ${event.client_id}`, event.until_ms > 0 && [' ', t('until'), ' ', time(event.until_ms)],
    event.place && h('small', {}, place(event.place)));
  const reasons = events.flatMap((event, at) => (event.kind === 'DEAD_LETTERED' ? [note(reason(events, at), 'bad')] : []));
  return [...reasons, h('ul', { class: 'history' }, events.map(line)), cut && h('p', { class: 'quiet' }, t('Only a part of the log was searched: later events may be missing.'))];
}

const STATES = { NOT_REACHED: t('not reached'), IN_FLIGHT: t('in flight'), HELD_BACK: t('deferred'), CONSUMED: t('consumed, skipped or dead-lettered') };
const PLACES = {
  DELAYED: t('delayed'), HALF: t('in a pending transaction'), RECALLED: t('recalled'), ROLLED_BACK: t('rolled back'),
  GIVEN_UP: t('rolled back: producer did not respond'), GONE: t('deleted'),
};

/** Renders a message. `found` is its search result, if any, and `actions` are extra buttons. */
export function show(topic, message, found = {}, actions = []) {
  if (!message) return h('div', { class: 'message' }, PLACES[found.whereabouts], ' ', time(found.since_ms));
  const system = message.system_properties;
  const at = { queue_id: system.queue_id, offset: system.queue_offset, broker_group: found.broker_group };
  const told = h('div', { 'aria-live': 'polite' });
  const tell = async () => {
    told.replaceChildren('…');
    const answer = await get(path`v1/topics/${topic}/messages/history`, at).then(history, problem);
    told.replaceChildren(...[answer].flat().filter(Boolean));
  };
  const properties = Object.entries(message.user_properties).map(([name, value]) => `${name}=${value}`);
  const labels = [
    system.tag && `${t('Tag')} ${system.tag}`, system.keys.length && `${t('Key')} ${system.keys.join(', ')}`,
    system.message_group && `${t('Message group')} ${system.message_group}`, ...properties,
  ];
  return h('div', { class: 'message' },
    h('strong', {}, system.message_id), ' ', system.store_timestamp && time(system.store_timestamp),
    h('div', { class: 'quiet' }, [
      at.offset === undefined ? PLACES[found.whereabouts] : t('queue {0}, offset {1}', queueName(at), number(at.offset)),
      system.dead_letter_queue && t('sent to {0}', system.dead_letter_queue.topic), system.born_host && t('by {0}', system.born_host), ...labels,
    ].filter(Boolean).join(' · ')),
    body(message),
    (found.groups ?? []).map((group) => h('div', {}, link(group.group, 'groups', group.group), `: ${STATES[group.state]}`,
      group.state === 'IN_FLIGHT' && [t(', attempt {0}', group.attempt), ' ', t('until'), ' ', time(group.until_ms)])),
    (found.copies ?? []).map((copy) => h('div', {}, t('also in {0}', place(copy)))),
    at.offset !== undefined && h('p', { class: 'row' },
      h('button', { type: 'button', onclick: tell }, system.dead_letter_queue ? t('Show the reason') : t('Show history')), actions),
    told);
}

const storedMs = (message) => Date.parse(message.system_properties.store_timestamp);

/**
 * Returns a pager that reads backwards from the end of each queue. The queues share each page, and
 * are read round-robin if there are more queues than messages on a page.
 */
function newest({ topic, lite_topic }) {
  /** The queues that still have messages before their `end` offset, which is initially undefined. */
  let queues;
  const read = async (queue, count) => {
    const { broker_group, queue_id, min_offset, end } = queue;
    const offset = end && Math.max(end - count, min_offset);
    try {
      const { messages } = await get(path`v1/topics/${topic}/messages`, { broker_group, lite_topic, queue_id, offset, count: end ? end - offset : count });
      const older = messages.filter((message) => !(message.system_properties.queue_offset >= end));
      return { ...queue, older, end: offset ?? older[0]?.system_properties.queue_offset ?? 0 };
    } catch (error) {
      // Status 429 means that the messages are too large for one response.
      if (error.status !== 429 || count === 1) throw error;
      return read(queue, 1);
    }
  };
  return async () => {
    if (!queues && lite_topic) {
      // Several broker groups may have the lite topic, each with its own offsets.
      const { broker_groups: names } = await get(path`v1/topics/${topic}/messages`, { lite_topic, count: 1 });
      queues = (names.length ? names : ['']).map((broker_group) => ({ broker_group, min_offset: 0 }));
    }
    if (!queues) {
      const described = await get(path`v1/topics/${topic}`);
      if (described.topic.message_types.includes('LITE')) throw Object.assign(new Error(t('Enter a lite topic, or search by id or key.')), { status: 400 });
      queues = described.queues.filter((queue) => queue.max_offset > queue.min_offset);
    }
    const parts = await Promise.all(queues.slice(0, COUNT).map((queue) => read(queue, Math.ceil(COUNT / queues.length))));
    queues = [...queues.slice(COUNT), ...parts.filter((queue) => queue.end > queue.min_offset)];
    const found = parts.flatMap((part) => part.older.reverse().map((message) => [message, part])).sort(([one], [other]) => storedMs(other) - storedMs(one));
    return { elements: found.map(([message, { broker_group }]) => show(topic, message, { broker_group })), isMore: queues.length > 0 };
  };
}

/** Returns a pager that reads forwards, continuing from the store time of the last message shown. */
function since({ topic, lite_topic, from }) {
  /** `shown` is the number of messages stored at `from_ms` that are already on the page. */
  let [from_ms, shown] = [new Date(from).getTime(), 0];
  return async () => {
    const asked = Math.min(shown + COUNT, COUNT_MAX);
    const { messages, count } = await getMessages(path`v1/topics/${topic}/messages/find`, { lite_topic, 'stored.from_ms': from_ms }, asked);
    const elements = messages.slice(shown).map((one) => show(topic, one.message, one));
    if (messages.length < count) return { elements };
    if (elements.length) {
      from_ms = storedMs(messages.at(-1).message);
      shown = messages.filter((one) => storedMs(one.message) === from_ms).length;
    } else {
      elements.push(note(t('More messages may have been stored in this millisecond. Search for them by id or key.')));
      [from_ms, shown] = [from_ms + 1, 0];
    }
    return { elements, isMore: true };
  };
}

/** Returns a pager for a search by id or key. It loads one page, then up to `COUNT_MAX` results. */
function named({ topic, lite_topic, by, what }) {
  let shown = 0;
  return async () => {
    const wanted = { lite_topic, [by === 'id' ? 'message_id' : 'key']: what };
    const { messages, count, cut } = await getMessages(path`v1/topics/${topic}/messages/find`, wanted, shown ? COUNT_MAX : COUNT);
    const elements = messages.slice(shown).map((one) => show(topic, one.message, one));
    const isMore = !shown && messages.length === COUNT;
    if (!isMore && (cut || messages.length === count)) elements.push(note(t('There may be older messages. Search for them by time.')));
    shown = messages.length;
    return { elements, isMore };
  };
}

export function messages(_, query) {
  const results = h('div', {}, h('p', { class: 'quiet' }, t('Enter a topic, or choose one:'), ' ', link(t('Topics'), 'topics')));
  const typed = copyable();
  const select = h('select', { id: 'by', name: 'by' }, Object.entries({ newest: t('the newest of each queue'), id: t('id'), key: t('key'), time: t('time') }).map(
    ([value, text]) => h('option', { value, selected: value === query.get('by') }, text)));
  const what = h('div', { class: 'grow' }, h('label', { for: 'what' }, t('Id or key')), h('input', { id: 'what', name: 'what', value: query.get('what') }));
  const from = h('div', {}, h('label', { for: 'from' }, t('Stored since')), h('input', { id: 'from', name: 'from', type: 'datetime-local', step: 1, value: query.get('from') }));
  const form = h('form', { class: 'row' },
    h('div', { class: 'grow' }, h('label', { for: 'topic' }, t('Topic')), h('input', { id: 'topic', name: 'topic', required: true, value: query.get('topic') })),
    h('div', {}, h('label', { for: 'lite_topic' }, t('Lite topic')), h('input', { id: 'lite_topic', name: 'lite_topic', value: query.get('lite_topic') })),
    h('div', {}, h('label', { for: 'by' }, t('Search by')), select), what, from, h('button', { class: 'main' }, t('Find')));
  const update = () => {
    const values = Object.fromEntries(new FormData(form));
    const need = (field, isNeeded) => {
      field.hidden = !isNeeded;
      field.querySelector('input').required = isNeeded;
    };
    need(what, ['id', 'key'].includes(values.by));
    need(from, values.by === 'time');
    const topic = values.topic || 'TOPIC';
    const lite = option('--lite-topic', values.lite_topic);
    typed.line.textContent = values.by === 'newest' ? command('message', 'peek', topic, ...lite) : command('message', 'find', topic, ...lite,
      ...(values.by === 'time' ? option('--from', values.from && new Date(values.from).toISOString()) : [`--${values.by}`, values.what]), '--history');
    return values;
  };
  const search = () => {
    const values = update();
    const next = { newest, time: since, id: named, key: named }[values.by](values);
    results.replaceChildren(growing(next, t('No messages found. You can send one from the topic page.')));
  };
  form.addEventListener('input', update);
  select.addEventListener('change', update);
  form.addEventListener('submit', (event) => {
    event.preventDefault();
    // Stores the search in the URL, so that it can be shared.
    window.history.replaceState(null, '', `#/messages?${new URLSearchParams(new FormData(form))}`);
    search();
  });
  if (query.get('topic')) search();
  else update();
  return [h('h1', {}, t('Messages')), h('p', { class: 'quiet' }, t('Viewing messages does not consume them.')), form, typed.box, results];
}
