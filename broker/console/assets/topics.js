// The topic list and detail pages.

import { change, get, path, request } from './api.js';
import { action, ask, askToDelete, command, danger, duration, figures, h, link, live, lost, note, number, option, pages, queueName, rate, table, time } from './view.js';
import { t } from './words.js';

const MINUTE_MS = 60_000;

/** The message types for each value of the CLI's `--type` option. */
const TYPES = {
  normal: ['NORMAL'],
  fifo: ['FIFO'],
  delay: ['DELAY'],
  transaction: ['TRANSACTION'],
  priority: ['PRIORITY'],
  lite: ['LITE'],
  compacted: ['NORMAL'],
  mixed: ['NORMAL', 'FIFO', 'DELAY', 'TRANSACTION'],
};

const TYPE_NAMES = { NORMAL: t('normal'), FIFO: t('FIFO'), DELAY: t('delay'), TRANSACTION: t('transaction'), PRIORITY: t('priority'), LITE: t('lite') };
const typeOf = (topic) => (topic.compacted ? t('compacted') : topic.message_types.map((type) => TYPE_NAMES[type] ?? type).join(', '));

/** The value of the CLI's `--permission` option and the label for each topic permission. */
const PERMISSIONS = {
  READ_WRITE: ['read-write', t('read and write')],
  READ_ONLY: ['read-only', t('read-only')],
  WRITE_ONLY: ['write-only', t('write-only')],
  NO_ACCESS: ['none', t('no access')],
};
const permissionOf = (topic) => PERMISSIONS[topic.permission]?.[1] ?? topic.permission;

export function createTopic() {
  ask({
    title: t('Create a topic'),
    fields: {
      name: { label: t('Name'), hint: t('Letters, digits and % | - _') },
      type: {
        label: t('Messages'),
        options: {
          normal: t('normal (unordered)'), fifo: t('FIFO (ordered within a message group)'), delay: t('delayed'), transaction: t('transactional'),
          priority: t('prioritized'), lite: t('lite (for lite topics)'), compacted: t('compacted (newest message per key)'),
          mixed: t('mixed (normal, FIFO, delayed and transactional)'),
        },
      },
      queues: { label: t('Queues'), type: 'number', value: 8, min: 1, max: 1024 },
    },
    typed: ({ name, type, queues }) => command('topic', 'create', name || 'NAME', '--type', type, '--queues', queues),
    run: async ({ name, type, queues }) => {
      await change('POST', 'v1/topics', { name, message_types: TYPES[type], queue_count: Number(queues), compacted: type === 'compacted' });
      return `#/topics/${encodeURIComponent(name)}`;
    },
  });
}

function sendMessage({ name: topic, message_types: types }) {
  const split = (text, by) => text.split(by).filter(Boolean);
  const query = ({ tag, keys, properties, delay_s, message_group, priority, lite_topic }) => [
    ...Object.entries({ tag, message_group, priority, lite_topic, delay_ms: delay_s && 1000 * delay_s }).filter(([, value]) => value),
    ...split(keys, ' ').map((key) => ['keys', key]),
    ...split(properties, /\r?\n/).map((line) => line.split('=')).map(([name, ...value]) => [`properties.${name}`, value.join('=')]),
  ];
  /** Returns a type-specific form field, if the topic accepts that message type. */
  const forType = (type, name, field) => types.includes(type) && { [name]: { ...field, optional: types.length > 1 } };
  ask({
    title: t('Send a message'),
    fields: {
      body: { label: t('Body'), type: 'textarea' },
      tag: { label: t('Tag'), optional: true },
      keys: { label: t('Keys (space-separated)'), optional: true },
      properties: { label: t('Properties (one name=value per line)'), type: 'textarea', rows: 2, optional: true },
      ...forType('FIFO', 'message_group', { label: t('Message group') }),
      ...forType('DELAY', 'delay_s', { label: t('Delay in seconds'), type: 'number', min: 1 }),
      ...forType('PRIORITY', 'priority', { label: t('Priority'), type: 'number', min: 0 }),
      ...forType('LITE', 'lite_topic', { label: t('Lite topic') }),
    },
    typed: ({ body, tag, keys, properties, message_group, priority, lite_topic, delay_s }) => command('message', 'send', ...option('--tag', tag),
      ...split(keys, ' ').flatMap((it) => option('--key', it)), ...split(properties, /\r?\n/).flatMap((it) => option('--property', it)),
      ...option('--message-group', message_group), ...option('--priority', priority), ...option('--lite-topic', lite_topic),
      ...option('--delay', delay_s && `${delay_s}s`), ...(body.startsWith('-') ? ['--'] : []), topic, body),
    run: async (values) => {
      const sent = await request('POST', `${path`v1/topics/${topic}/messages`}?${new URLSearchParams(query(values))}`, values.body);
      return `#/messages?${new URLSearchParams({ topic, by: 'id', what: sent.message_id })}`;
    },
  });
}

function update(topic) {
  // Only changed values are sent, because lite and dead-letter topics reject a queue count, and
  // compacted topics reject a retention time.
  const unlike = (value, before) => (value === before ? undefined : value);
  const changed = ({ rate: most, queues, minutes, permission }) => ({
    permission: unlike(permission, topic.permission),
    send_rate_max: Number(most),
    queue_count: unlike(Number(queues), topic.queue_count),
    retention_ms: unlike(Math.round(minutes * MINUTE_MS), topic.retention_ms),
  });
  const isSplit = topic.compacted || topic.message_types.join() === 'FIFO';
  ask({
    title: t('Edit the topic'),
    fields: {
      rate: { label: t('Send rate limit in messages per second (0: unlimited)'), type: 'number', min: 0, value: topic.send_rate_max },
      queues: {
        label: t('Queues (can only be increased)'), type: 'number', min: topic.queue_count, max: 1024, value: topic.queue_count,
        hint: isSplit && t('Each new queue takes half of the message groups or keys of an older one. Double the number to spread them evenly.'),
      },
      minutes: {
        label: t('Retention in minutes (0: use the broker setting)'), type: 'number', min: 0, step: 'any', value: topic.retention_ms / MINUTE_MS,
      },
      permission: {
        label: t('Permission'), value: topic.permission,
        options: Object.fromEntries(Object.entries(PERMISSIONS).map(([key, [, label]]) => [key, label])),
      },
    },
    typed: (values) => {
      const { send_rate_max: most, queue_count: queues, retention_ms: kept_ms, permission } = changed(values);
      const kept = kept_ms === undefined ? undefined : `${kept_ms}ms`;
      return command('topic', 'update', topic.name, '--max-send-rate', most, ...option('--queues', queues), ...option('--retention', kept),
        ...option('--permission', PERMISSIONS[permission]?.[0]));
    },
    needsPreview: (values) => changed(values).retention_ms > 0,
    preview: async (values) => {
      const answer = await change('PATCH', path`v1/topics/${topic.name}`, changed(values));
      if (!answer.impact) return t('The retention does not become shorter, so no message is lost.');
      return lost(answer, t('Messages that will expire immediately: {0}', number(answer.impact.message_count)));
    },
    run: async (values) => void await change('PATCH', path`v1/topics/${topic.name}`, { ...changed(values), execute: true }),
  });
}

const remove = (name) => askToDelete(t('Delete the topic'), name, command('topic', 'delete', name, '--execute'), async () => {
  await change('DELETE', path`v1/topics/${name}`, { execute: true });
  return '#/topics';
}, async () => {
  const answer = await change('DELETE', path`v1/topics/${name}`);
  return lost(answer, t('Messages that will be deleted: {0}. The command raftmq topic undelete restores the topic within 24 hours.', number(answer.impact.message_count)));
});

function one(name) {
  const draw = ([{ topic, queues, groups, refused }, listed]) => [
    refused && note(refused, 'bad'),
    h('p', { class: 'row' }, action(t('Send a message'), () => sendMessage(topic)),
      h('a', { href: `#/messages?topic=${encodeURIComponent(name)}` }, t('View messages')),
      action(t('Edit the topic'), () => update(topic)), danger(t('Delete the topic'), () => remove(name))),
    figures({
      [t('Messages')]: number(queues.reduce((sum, queue) => sum + (queue.message_count ?? queue.max_offset - queue.min_offset), 0)),
      [t('Sent')]: listed ? rate(listed.sent_per_second) : '–',
      [t('Type')]: typeOf(topic),
      [t('Permission')]: permissionOf(topic),
      [t('Retention')]: topic.retention_ms ? duration(topic.retention_ms) : '–',
      [t('Rate limit')]: topic.send_rate_max ? rate(topic.send_rate_max) : '–',
      [t('Created')]: time(topic.created_ms),
    }),
    h('h2', {}, t('Consumer groups')),
    groups.length ? h('ul', {}, groups.map((group) => h('li', {}, link(group, 'groups', group)))) : h('p', { class: 'quiet' }, t('No consumer group has consumed from this topic.')),
    h('h2', {}, t('Queues')),
    table(t('Queues'), [t('Queue'), `>${t('First offset')}`, `>${t('Next offset')}`],
      queues.map((queue) => [queueName(queue), number(queue.min_offset), number(queue.max_offset)]), t('None.')),
  ];
  // Only the topic list includes rates, and the user may lack permission to read it.
  const row = () => get('v1/topics', { search: name, after: name.slice(0, -1) }).then((page) => page.topics.find((it) => it.name === name), () => null);
  return [h('h1', {}, name), live(() => Promise.all([get(path`v1/topics/${name}`), row()]), draw).box];
}

export function topics([name]) {
  if (name) return one(name);
  const row = (topic) => [
    link(topic.name, 'topics', topic.name), typeOf(topic), permissionOf(topic), number(topic.queue_count), number(topic.message_count),
    number(topic.sent_per_second), number(topic.group_count),
  ];
  const headings = [t('Topic'), t('Type'), t('Permission'), `>${t('Queues')}`, `>${t('Messages')}`, `>${t('Sent per second')}`, `>${t('Consumer groups')}`];
  return [
    h('h1', {}, t('Topics')), action(t('Create a topic'), createTopic),
    pages({ NAME: t('Name'), COUNT: t('Messages'), RATE: t('Sent per second') }, (wanted) => get('v1/topics', wanted),
      (answer) => table(t('Topics'), headings, answer.topics.map(row), t('No topic matches. Create one, or shorten the search.'))),
  ];
}
