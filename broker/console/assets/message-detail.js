// The panel with the body, properties and history of one message.

import { get, path } from './api.js';
import { commandBox, commandIn, option } from './command.js';
import { deadLetterButton } from './dead-letter-message.js';
import { drawer } from './dialog.js';
import { fill, h, link, setQuery } from './dom.js';
import { NONE, queueName, time } from './format.js';
import { t } from './i18n.js';
import { bodySection } from './message-body.js';
import { history, outcomeBadges } from './message-history.js';
import { recall } from './pending.js';
import { mayOn, withMay } from './permissions.js';
import { action, badge, button, copyButton, errorNotice, keyValues, loading, notice, tabs } from './ui.js';

/** The text, tone and explanation for a message that is in no queue. */
export const MESSAGE_STATES = {
  DELAYED: [t('Delayed'), 'info', t('The message enters a queue when it is due.')],
  HALF: [t('In a transaction'), 'info', t('The message enters a queue if its transaction commits.')],
  RECALLED: [t('Recalled'), 'warning', t('The message was recalled before it was due, and was never delivered.')],
  ROLLED_BACK: [t('Rolled back'), 'warning', t('The transaction was rolled back, so the message was never delivered.')],
  CHECKS_EXHAUSTED: [t('Rolled back'), 'warning', t('The transaction was rolled back, because no producer responded to its checks.')],
  GONE: [t('Deleted'), 'warning', t('The message was replaced by compaction, removed by an operator, or lost.')],
  EXPIRED: [t('Expired'), 'warning', t('Retention has deleted the message and its history.')],
};

/** The tab that the user last chose, which the next message opens with. */
let selectedTab = 'body';

const mono = (text) => h('span', { class: 'mono' }, text);

/** Returns the position that `openMessage` has stored in a URL, if there is one. */
export function linkedMessage(topic, query) {
  const [, broker_group, queue_id, offset] = /^(?:(.*):)?(\d+):(\d+)$/.exec(query.get('open') ?? '') ?? [];
  return offset && { topic, broker_group, queue_id: Number(queue_id), offset: Number(offset), lite_topic: query.get('open_lite') ?? '', message_state: 'IN_QUEUE' };
}

/** Reads the message of a row, which keeps no body. */
async function read({ topic, broker_group, queue_id, offset, lite_topic }) {
  const { messages: [message], attributes } = await get(path`v1/topics/${topic}/messages`, { broker_group, lite_topic, queue_id, offset, count: 1 });
  return message?.system_properties.queue_offset === offset ? { ...message, attributes: attributes?.[0] } : undefined;
}

/** Loads the history of a message. Returns its `element`, and the `summary` of its outcomes. */
function historySection(row) {
  const { topic, broker_group, queue_id, offset } = row;
  const [content, summary] = [h('div', { class: 'message-section' }), h('div')];
  const load = async () => {
    fill(content, loading());
    summary.ariaBusy = 'true';
    try {
      const response = await get(path`v1/topics/${topic}/messages/history`, { broker_group, queue_id, offset });
      const current = await withMay(response.current, ({ group }) => ({ topic, group }));
      fill(content, history({ ...response, current }, broker_group, (outcome) => deadLetterButton(row, outcome, load)));
      fill(summary, outcomeBadges(response) || NONE);
    } catch (error) {
      fill(content, errorNotice(error));
      fill(summary, NONE);
    }
    summary.ariaBusy = 'false';
  };
  load();
  return { summary, element: h('section', { class: 'message-section message-history' }, content, h('div', {}, button(t('Refresh'), load, { icon: 'refresh', small: true }))) };
}

/** Renders the properties of a message, with the type of each one that is not a string. */
function propertyList(properties, attributes) {
  const types = new Map(Object.entries(attributes?.property_types ?? {}));
  const type = (name) => types.has(name) && [' ', badge(String(types.get(name)).replace('PROPERTY_TYPE_', '').toLowerCase())];
  return keyValues(properties.map(([name, value]) => [mono(name), [mono(value), type(name)]]));
}

async function details(row, message) {
  const { system_properties: system, user_properties, attributes } = message;
  const [origin, properties] = [system.dead_letter_queue?.topic, Object.entries(user_properties).sort()];
  const [body, trace] = [await bodySection(message), row.message_state === 'IN_QUEUE' && historySection(row)];
  return [
    keyValues([
      trace && [t('Outcome'), trace.summary],
      [t('Message ID'), h('span', { class: 'message-id' }, mono(system.message_id), copyButton(system.message_id))],
      [origin ? t('Dead-lettered at') : t('Stored at'), time(system.store_timestamp, { millis: true })],
      row.message_state === 'DELAYED' && [t('Due'), time(row.next_ms)],
      attributes?.expires_at_ms > 0 && [t('Expires at'), time(attributes.expires_at_ms)],
      origin && [t('Original topic'), link(origin, 'topics', origin)],
      system.tag && [t('Tag'), badge(system.tag)],
      system.keys.length > 0 && [t('Keys'), mono(system.keys.join(', '))],
      system.message_group && [t('Message group'), mono(system.message_group)],
      system.lite_topic && [t('Lite topic'), mono(system.lite_topic)],
      system.priority !== undefined && [t('Priority'), system.priority],
      system.born_host && [t('Producer'), mono(system.born_host)],
      system.trace_context && [t('Trace context'), mono(system.trace_context)],
    ]),
    // The first question about a dead letter is why it became one.
    tabs(t('Message'), [
      { id: 'body', label: t('Body'), render: () => body },
      properties.length > 0 && { id: 'properties', label: t('Properties'), count: properties.length, render: () => propertyList(properties, attributes) },
      trace && { id: 'history', label: t('History'), render: () => trace.element },
    ], { selected: origin ? 'history' : selectedTab, onSelect: (id) => { selectedTab = id; } }),
    commandBox(commandIn(row.broker_group, 'message find', [origin ?? row.topic], ...option('--id', system.message_id), '--history')),
  ];
}

/** Opens the panel for a row of the message table, and links to it in the URL. `actions(row)` returns its buttons. */
export async function openMessage(row, actions) {
  const isQueued = row.message_state === 'IN_QUEUE';
  const [content, footer] = [h('div', { class: 'stack message-detail' }, loading()), h('div', { class: 'row' })];
  const url = () => location.href;
  drawer({
    title: t('Message'),
    subtitle: row.offset === undefined ? row.topic : t('{0}, queue {1}, offset {2}', row.topic, row.lite_topic || queueName(row), row.offset),
    actions: [h('span', { class: 'grow message-link' }, copyButton(url), h('span', { class: 'muted small' }, t('Link to this message'))), footer],
    onClose: () => setQuery({ open: '', open_lite: '' }),
  }, content);
  if (isQueued) setQuery({ open: `${queueName(row)}:${row.offset}`, open_lite: row.lite_topic });
  try {
    const message = isQueued ? await read(row) : row.message;
    const [, tone, explanation] = MESSAGE_STATES[row.message_state] ?? [];
    const missing = isQueued && !message && notice(t('This message no longer exists. It has expired, or was redriven, purged or replaced.'), 'warning');
    fill(content, explanation && notice(explanation, tone), missing, message && await details(row, message));
    const mayRecall = row.message_state === 'DELAYED' && (await mayOn({ topic: row.topic }))('RecallDelayed');
    // The page is rendered again afterwards, so that its row no longer offers the recall.
    const recallButton = mayRecall && action(t('Recall'), () => recall({ ...row, message_id: message.system_properties.message_id }), {
      kind: 'danger', blocked: row.next_ms <= Date.now() && t('The message is already due.'),
    });
    fill(footer, message && [recallButton, actions?.({ ...row, system: message.system_properties })]);
  } catch (error) {
    fill(content, errorNotice(error));
  }
}
