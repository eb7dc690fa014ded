// The topic list and the page of a topic.

import { get, path, send } from './api.js';
import { throughputCard } from './chart.js';
import { command, option } from './command.js';
import { explainIfDeleted } from './deleted-topics.js';
import { confirmDelete, formDialog, ifChanged, splitList } from './dialog.js';
import { fill, h, href, link } from './dom.js';
import { byteRate, bytes, DAY_MS, duration, HOUR_MS, ifKnown, MINUTE_MS, NONE, number, rate, time } from './format.js';
import { groupStatus, LAG_COLUMN, lagScale, lagTone } from './health.js';
import { t } from './i18n.js';
import { impactPreview, undoText } from './impact.js';
import { liteTopicsCard } from './lite-topics.js';
import { movesSection, moveTopic } from './moves.js';
import { figure, isPartial, previewCount } from './partial.js';
import { may, mayOn } from './permissions.js';
import { destinationKind, queuesCard } from './queues.js';
import { sendButton } from './send-message.js';
import { remoteTable, table } from './table.js';
import { action, badge, bytesValue, card, durationValue, keyValues, linkButton, livePage, menu, meter, notice, pageHeader, prose, rateValue, tiles } from './ui.js';

/** The description, and the message types or the destination kind, for each value of the CLI's `--type` option. */
const TYPES = {
  normal: [t('Normal: unordered'), ['NORMAL']],
  fifo: [t('FIFO: ordered within a message group'), ['FIFO']],
  delay: [t('Delay: delivered at a later time'), ['DELAY']],
  transaction: [t('Transaction: delivered after a commit'), ['TRANSACTION']],
  priority: [t('Priority: higher priorities first'), ['PRIORITY']],
  lite: [t('Lite: contains lite topics'), ['LITE']],
  compacted: [t('Compacted: newest message per key'), ['NORMAL']],
  mixed: [t('Mixed: normal, FIFO, delay and transaction'), ['NORMAL', 'FIFO', 'DELAY', 'TRANSACTION']],
  'jms-queue': [t('JMS queue: one consumer receives each message'), null, 'DESTINATION_KIND_QUEUE'],
  'jms-topic': [t('JMS topic: every subscription receives each message'), null, 'DESTINATION_KIND_TOPIC'],
};
const TYPE_NAMES = { NORMAL: t('Normal'), FIFO: t('FIFO'), DELAY: t('Delay'), TRANSACTION: t('Transaction'), PRIORITY: t('Priority'), LITE: t('Lite') };

/** The label and the value of the CLI's `--permission` option for each topic permission. */
const PERMISSIONS = {
  READ_WRITE: [t('Read and write'), 'read-write'],
  READ_ONLY: [t('Read-only'), 'read-only'],
  WRITE_ONLY: [t('Write-only'), 'write-only'],
  NO_ACCESS: [t('No access'), 'none'],
};

const labels = (choices) => Object.fromEntries(Object.entries(choices).map(([value, [label]]) => [value, label]));

function typeBadge({ name, compacted, message_types: types, ...settings }) {
  if (destinationKind(settings)) return badge(destinationKind(settings), 'accent');
  if (name.startsWith('%DLQ%')) return badge(t('Dead letters'));
  if (compacted) return badge(t('Compacted'), 'accent');
  return types.length > 1 ? badge(t('Mixed'), 'accent') : badge(TYPE_NAMES[types[0]], types[0] !== 'NORMAL' && 'accent');
}

const permissionBadge = ({ permission }) => permission !== 'READ_WRITE' && badge(PERMISSIONS[permission][0], 'warning');

const createsDestination = ({ type }) => Boolean(TYPES[type][2]);

const UNTIL_CONSUMED = 'until-consumed';
/** The `retention_ms` of a topic whose messages never expire. */
const RETENTION_UNLIMITED_MS = 253_402_300_799_999;
const MIB = 1 << 20;

/** Returns the inputs `retention` and `unit` for the `settings` of a topic. They appear while `applies(values)`. */
function retentionFields({ retention_ms: ms = 0, until_consumed }, applies) {
  const isUnlimited = ms === RETENTION_UNLIMITED_MS;
  const unitMs = ms && !isUnlimited ? [DAY_MS, HOUR_MS].find((it) => ms % it === 0) ?? MINUTE_MS : HOUR_MS;
  return {
    retention: {
      label: t('Retention'), type: 'number', min: 0, step: 'any', value: isUnlimited ? '0' : ms / unitMs || '', optional: true, placeholder: t('Broker default'),
      hint: t('Messages then expire even if they are unconsumed. 0 means unlimited.'),
      half: true, when: (values) => applies(values) && values.unit !== UNTIL_CONSUMED,
    },
    unit: {
      label: t('Unit'), options: { [MINUTE_MS]: t('Minutes'), [HOUR_MS]: t('Hours'), [DAY_MS]: t('Days'), [UNTIL_CONSUMED]: t('Until consumed') },
      value: until_consumed ? UNTIL_CONSUMED : unitMs, half: true, when: applies,
    },
  };
}

/** Returns the `retention_ms` of these inputs, which is 0 for the broker's default. */
const retentionMs = (retention = '', unit) => (retention.trim() === '' ? 0 : Math.round(retention * unit) || RETENTION_UNLIMITED_MS);

/** Returns the value of the CLI's `--retention` option for these inputs, or undefined for the broker's default. */
function retentionText({ retention, unit }) {
  if (unit === UNTIL_CONSUMED) return UNTIL_CONSUMED;
  if (!retentionMs(retention, unit)) return undefined;
  const suffix = { [MINUTE_MS]: 'm', [HOUR_MS]: 'h', [DAY_MS]: 'd' }[unit];
  return Number.isInteger(Number(retention)) ? `${Number(retention)}${suffix}` : `${retentionMs(retention, unit)}ms`;
}

/** Returns the inputs `lite_max` and `lite_hours` for the `settings` of a LITE topic. They appear while `when(values)`. */
const liteFields = ({ lite_topics_max, lite_expiration_ms }, when) => ({
  lite_max: { label: t('Maximum number of lite topics'), type: 'number', min: 1, max: 10_000_000, value: lite_topics_max, half: true, when },
  lite_hours: {
    label: t('Lite topic expiration (hours)'), type: 'number', min: 0, step: 'any', value: lite_expiration_ms / HOUR_MS || '', optional: true, half: true, when,
    placeholder: t('As soon as it is empty'), hint: t('Counts from the last send, for a lite topic without subscribers.'),
  },
});

const LITE_DEFAULTS = { lite_topics_max: 200_000, lite_expiration_ms: 0 };

/** Returns the settings in which these inputs differ from `before`. */
const liteChanges = ({ lite_max, lite_hours }, before) => lite_max !== undefined && {
  lite_topics_max: ifChanged(Number(lite_max), before.lite_topics_max),
  lite_expiration_ms: ifChanged(Math.round(lite_hours * HOUR_MS), before.lite_expiration_ms),
};

const liteOptions = ({ lite_topics_max, lite_expiration_ms: ms }) => [
  ...option('--max-lite-topics', lite_topics_max), ...option('--lite-expiration', ms === undefined ? ms : ms % HOUR_MS ? `${ms}ms` : `${ms / HOUR_MS}h`),
];

export const createTopic = () => formDialog({
  title: t('Create topic'),
  fields: {
    name: { label: t('Name'), hint: t('Letters, digits, inner dots and % | - _. A JMS name may have any printable character except * and the comma.') },
    type: { label: t('Type'), options: labels(TYPES) },
    queues: {
      label: t('Queues'), type: 'number', value: 8, min: 1, max: 1024, hint: t('The number of queues in each broker group. It can only be increased later.'),
      when: (values) => !createsDestination(values),
    },
    ...retentionFields({}, (values) => !createsDestination(values) && values.type !== 'compacted'),
    ...liteFields(LITE_DEFAULTS, ({ type }) => type === 'lite'),
    placement: {
      label: t('Broker groups'), optional: true, placeholder: t('The least loaded one'), hint: t('For example: {0}', 'broker-a, broker-b'),
      when: (values) => !createsDestination(values),
    },
  },
  command: ({ name, type, queues, placement = '', ...values }) => command('topic create', [name || 'NAME'], '--type', type, ...option('--queues', queues),
    ...option('--retention', retentionText(values)), ...liteOptions(liteChanges(values, LITE_DEFAULTS)), ...option('--broker-groups', splitList(placement).join())),
  success: t('Topic created'),
  run: async ({ name, type, queues, retention, unit, placement = '', ...values }) => {
    const [, message_types, destination_kind] = TYPES[type];
    const keeps = unit === UNTIL_CONSUMED ? { until_consumed: true } : { retention_ms: retentionMs(retention, unit) || undefined };
    const settings = destination_kind ? { destination_kind } : { message_types, compacted: type === 'compacted', ...keeps, ...liteChanges(values, LITE_DEFAULTS) };
    await send('POST', 'v1/topics', { name, queue_count: queues && Number(queues), settings, broker_groups: splitList(placement) });
    return href(['topics', name]);
  },
});

/** Returns whether the broker manages a topic. */
const isInternal = (topic) => topic.broker_groups.length === 0;
const isLite = (topic) => topic.settings.message_types.includes('LITE');

function editTopic(topic, isMoving) {
  const isDestination = Boolean(destinationKind(topic.settings));
  const hasRetention = !topic.settings.compacted && !isDestination;
  const retentionChange = (retention, unit) => {
    if (!hasRetention) return {};
    if (unit === UNTIL_CONSUMED) return { until_consumed: ifChanged(true, topic.settings.until_consumed) };
    return { retention_ms: ifChanged(retentionMs(retention, unit), topic.settings.until_consumed ? null : topic.settings.retention_ms) };
  };
  const changes = ({ rate: limit, size, queues = topic.queue_count, retention, unit, permission, deduplication, ...values }) => ({
    deduplication_property: ifChanged(deduplication.trim(), topic.settings.deduplication_property ?? ''),
    permission: ifChanged(permission, topic.settings.permission),
    send_rate_max: ifChanged(Number(limit), topic.settings.send_rate_max),
    queue_count: ifChanged(Number(queues), topic.queue_count),
    unconsumed_bytes_max: ifChanged(Math.round(size * MIB), topic.settings.unconsumed_bytes_max),
    ...retentionChange(retention, unit),
    ...liteChanges(values, topic.settings),
  });
  const request = (values) => {
    const { queue_count, ...settings } = changes(values);
    return { queue_count, settings };
  };
  const hasFixedQueues = isMoving || isDestination || isInternal(topic) || isLite(topic);
  const isKeyed = topic.settings.compacted || topic.settings.message_types.join() === 'FIFO';
  const url = path`v1/topics/${topic.name}`;
  formDialog({
    title: t('Edit topic'),
    submit: t('Save'),
    fields: {
      ...retentionFields(topic.settings, () => hasRetention),
      ...liteFields(topic.settings, () => isLite(topic)),
      size: {
        label: t('Unconsumed size limit (MiB)'), type: 'number', min: 0, step: 'any', value: topic.settings.unconsumed_bytes_max / MIB || '', optional: true,
        placeholder: t('Unlimited'), hint: t('Applies to each broker group.'),
      },
      rate: {
        label: t('Send rate limit (messages/s)'), type: 'number', min: 0, value: topic.settings.send_rate_max || '', optional: true, placeholder: t('Unlimited'),
        hint: t('Applies to each broker group.'), half: true,
      },
      permission: { label: t('Permission'), value: topic.settings.permission, options: labels(PERMISSIONS), half: true },
      deduplication: {
        label: t('Deduplication property'), value: topic.settings.deduplication_property ?? '', optional: true,
        hint: t('Each value of this message property is stored only once within 10 minutes.'),
      },
      queues: {
        label: t('Queues'), type: 'number', min: topic.queue_count, max: 1024, value: topic.queue_count, when: () => !hasFixedQueues,
        hint: isKeyed ? t('Each new queue takes half of the message groups or keys of an older one. Double the number to spread them evenly.')
          : t('The number of queues in each broker group. It can only be increased.'),
      },
    },
    command: (values, execute) => {
      const { send_rate_max, queue_count, retention_ms, until_consumed, unconsumed_bytes_max: size, permission, deduplication_property: property } = changes(values);
      return command('topic update', [topic.name], ...option('--max-send-rate', send_rate_max), ...option('--queues', queue_count),
        ...option('--max-size', size && (size % MIB ? `${size}B` : `${size / MIB}MiB`)), ...option('--retention', until_consumed && UNTIL_CONSUMED),
        ...(retention_ms === undefined ? [] : ['--retention', retentionText(values) ?? 'default']), ...option('--permission', PERMISSIONS[permission]?.[1]),
        ...(property === '' ? ['--deduplicate-by='] : option('--deduplicate-by', property)), ...liteOptions(changes(values)), execute);
    },
    changes,
    needsPreview: (values) => changes(values).unconsumed_bytes_max === 0 || changes(values).lite_expiration_ms > 0
      || Object.values(retentionChange(values.retention, values.unit)).some((it) => it !== undefined),
    preview: async (values) => {
      const response = await send('PATCH', url, request(values));
      if (!response.impact) return t('The retention does not become shorter, so no message is lost.');
      return impactPreview(response, t('Messages that will expire immediately: {0}', previewCount(response.impact.message_count, response)));
    },
    success: t('Topic updated'),
    run: async (values) => void await send('PATCH', url, { ...request(values), execute: true }),
  });
}

const deletionText = (response) => `${t('Messages that will be deleted: {0}.', previewCount(response.impact.message_count, response))} ${undoText(response)}`;

const purgeTopic = (name) => confirmDelete({
  title: t('Purge topic {0}', name),
  description: t('The topic and its subscriptions remain.'),
  submit: t('Purge topic'),
  name,
  command: command('topic purge', [name], '--execute'),
  preview: async () => {
    const response = await send('POST', path`v1/topics/${name}/purge`);
    return impactPreview(response, deletionText(response));
  },
  success: t('Topic purged'),
  run: async () => void await send('POST', path`v1/topics/${name}/purge`, { execute: true }),
});

const MOVING = t('The topic is moving. Wait for the move, or cancel it.');

/** Returns the reason why a topic cannot be purged, if there is one. */
function purgeProblem(topic) {
  if (topic.name.startsWith('%DLQ%')) return t('Purge dead letters on the Dead letters page.');
  if (isInternal(topic)) return t('The broker manages this topic.');
  return topic.settings.compacted && t('The topic is compacted. Send a tombstone to delete a key.');
}

const deleteTopic = (name) => confirmDelete({
  title: t('Delete topic {0}', name),
  submit: t('Delete topic'),
  name,
  command: command('topic delete', [name], '--execute'),
  preview: async () => {
    const response = await send('DELETE', path`v1/topics/${name}`);
    return impactPreview(response, deletionText(response));
  },
  success: t('Topic deleted'),
  run: async () => {
    await send('DELETE', path`v1/topics/${name}`, { execute: true });
    return '#/topics';
  },
});

function figures([{ topic, queues, block_reason, is_full, unconsumed_bytes, sent_bytes_per_second, received_bytes_per_second }, stats]) {
  const source = { BROKER: t('Broker default'), TOPIC: t('Set for this topic'), COMPACTED: t('Newest message per key'), UNTIL_CONSUMED: t('Then until consumed'), DEAD_LETTERS: t('Until redriven or purged') }[stats.retention_source];
  const [mostLagging] = stats.groups;
  const lastMinute = (value) => figure(value, (it) => t('{0}/s in the last minute', bytes(it)));
  return [block_reason && notice(prose(block_reason), 'danger'), is_full && notice(t('The topic has reached its size limit, and rejects sends until its consumers catch up.'), 'warning'), tiles([
    // The queues of a LITE topic do not include the messages of its lite topics.
    isLite(topic) ? { label: t('Lite topics'), value: figure(topic.lite_topic_count) }
      : { label: t('Messages'), value: figure(queues.reduce((sum, queue) => sum + queue.message_count, 0)), hint: t('Currently stored') },
    { label: t('Size'), value: figure(topic.stored_bytes, bytesValue), hint: figure(unconsumed_bytes, (it) => t('{0} unconsumed', bytes(it))), tone: is_full && 'warning' },
    { label: t('Produced'), value: figure(stats.sent_per_second, rateValue), hint: lastMinute(sent_bytes_per_second) },
    { label: t('Consumed'), value: figure(stats.received_per_second, rateValue), hint: lastMinute(received_bytes_per_second) },
    { label: t('Highest lag'), value: figure(mostLagging?.lag_count, (it) => ifKnown(it, number)), hint: mostLagging?.lag_count > 0 && mostLagging.name, tone: mostLagging && lagTone(mostLagging) },
    { label: t('Retention'), value: stats.retention_ms ? durationValue(stats.retention_ms) : t('Unlimited'), hint: source },
  ])];
}

/** Formats the number of queues. After a merge, a broker group has more than `queue_count`. */
function queueCount({ queue_count: each, total_queue_count: total, broker_groups: placement }) {
  if (isPartial()) return figure(total);
  const isEven = placement.length === 0 || total === each * placement.length;
  return isEven && total > each ? t('{0} ({1} per broker group)', total, each) : total;
}

/** Links to the consumer group of a JMS queue. It is looked up, because the broker shortens a long name with a hash. */
function redelivery({ groups }) {
  const group = groups.find((it) => it.name.startsWith('%QUEUE%'));
  return group && [t('Redelivery'), link(t('Settings of the consumer group'), 'groups', group.name)];
}

const configuration = ([{ topic }, stats]) => card({ title: t('Configuration') }, keyValues([
  [t('Type'), destinationKind(topic.settings) ?? (topic.settings.compacted ? t('Compacted') : topic.settings.message_types.map((it) => TYPE_NAMES[it]).join(', '))],
  redelivery(stats),
  [t('Permission'), PERMISSIONS[topic.settings.permission][0]],
  topic.broker_groups.length > 0 && [t('Broker groups'), [topic.broker_groups.join(', '), ' ', topic.is_pinned && badge(t('Pinned'))]],
  !destinationKind(topic.settings) && [t('Queues'), queueCount(topic)],
  isLite(topic) && [t('Lite topics'), t('{0} of at most {1}', figure(topic.lite_topic_count), number(topic.settings.lite_topics_max))],
  [t('Send rate limit'), topic.settings.send_rate_max ? t('{0} per broker group', rate(topic.settings.send_rate_max)) : t('Unlimited')],
  [t('Unconsumed size limit'), topic.settings.unconsumed_bytes_max ? t('{0} per broker group', bytes(topic.settings.unconsumed_bytes_max)) : t('Unlimited')],
  Boolean(topic.settings.deduplication_property) && [t('Deduplication property'), topic.settings.deduplication_property],
  [t('Log size limit'), stats.retention_bytes ? t('{0} for all topics of a broker group', bytes(stats.retention_bytes)) : t('Unlimited')],
  [t('Created'), time(topic.created_ms)],
]));

function consumerGroups([, { groups }]) {
  const most = lagScale(groups[0]?.lag_count);
  return card({ title: t('Consumer groups'), flush: true }, table({
    label: t('Consumer groups'),
    rows: groups,
    sort: { column: 2, descending: true },
    pageSize: 10,
    empty: { icon: 'group', text: t('No consumer group has consumed from this topic.') },
    columns: [
      { title: t('Name'), cell: ({ name }) => link(name, 'groups', name), sort: (it) => it.name },
      { title: t('Status'), cell: groupStatus },
      { ...LAG_COLUMN, cell: (it) => meter(figure(it.lag_count), it.lag_count, most, lagTone(it)), sort: (it) => it.lag_count },
      { title: t('Time lag'), help: t('The age of the oldest unconsumed message'), numeric: true, cell: (it) => figure(it.lag_ms, (ms) => (it.lag_count ? duration(ms) : NONE)), sort: (it) => it.lag_ms },
      { title: t('In flight'), numeric: true, class: 'wide-only', cell: (it) => figure(it.inflight_count), sort: (it) => it.inflight_count },
    ],
  }));
}

const queueTable = ([{ topic, queues }]) => queuesCard(queues, {
  isDestination: Boolean(destinationKind(topic.settings)),
  sort: { column: 0 },
  columns: (place) => [place, { title: t('Messages'), numeric: true, cell: (it) => number(it.message_count), sort: (it) => it.message_count }],
  offsets: [
    { title: t('First offset'), numeric: true, class: 'wide-only', cell: (it) => number(it.min_offset), sort: (it) => it.min_offset },
    { title: t('Next offset'), numeric: true, cell: (it) => number(it.max_offset), sort: (it) => it.max_offset },
  ],
});

/** Renders the number of queues of a listed topic, and the broker groups that store them. */
const placedQueues = ({ queue_count, broker_groups: names }) => [figure(queue_count), names.length > 0
  && h('span', { class: 'subtext', title: names.join(', ') }, names.slice(0, 2).join(', '), names.length > 2 && ` +${names.length - 2}`)];

/** Renders the number of messages of a listed topic, which does not include those of lite topics. */
export const messageCount = (it) => (it.lite_topic_count > 0 ? t('{0} lite topics', figure(it.lite_topic_count)) : figure(it.message_count));

function topicPage(name, query) {
  const header = ([{ topic, block_reason, is_full, is_moving }, , mayOnTopic] = [{}]) => pageHeader({
    title: name,
    breadcrumbs: [link(t('Topics'), 'topics')],
    badges: topic && [topic.settings.message_types.join() === 'NORMAL' && !topic.settings.compacted ? null : typeBadge({ name, ...topic.settings }), permissionBadge(topic.settings)],
    actions: topic && [
      sendButton({ topic, block_reason, is_full }, mayOnTopic, { kind: 'primary' }),
      mayOnTopic('FindMessages') && linkButton(t('View messages'), href(['messages'], { topic: name }), { icon: 'message' }),
      // A temporary topic ends with the connection of its client.
      !name.startsWith('%TMP%') && menu(name, [
        mayOnTopic('UpdateTopic') && { text: t('Edit'), icon: 'edit', onclick: () => editTopic(topic, is_moving) },
        may('MoveTopic') && !isInternal(topic) && { text: t('Move'), icon: 'node', blocked: is_moving && MOVING, onclick: () => moveTopic(topic) },
        mayOnTopic('PurgeMessages') && { text: t('Purge'), icon: 'trash', danger: true, blocked: purgeProblem(topic) || is_moving && MOVING, onclick: () => purgeTopic(name) },
        mayOnTopic('DeleteTopic') && { text: t('Delete'), icon: 'trash', danger: true, blocked: is_moving && MOVING, onclick: () => deleteTopic(name) },
      ], { small: false }),
    ],
  });
  const liteTopics = h('div', { class: 'live' });
  const load = async () => {
    const data = await Promise.all([get(path`v1/topics/${name}`), get(path`v1/topics/${name}/stats`), mayOn({ topic: name })]).catch((error) => explainIfDeleted(error, name));
    // The card refreshes itself, and keeps its page.
    if (isLite(data[0].topic) && !liteTopics.hasChildNodes()) fill(liteTopics, liteTopicsCard(name));
    return data;
  };
  return livePage(load, header, (slot) => [
    slot(figures),
    movesSection(name),
    throughputCard((range) => get(path`v1/topics/${name}/traffic`, range), query),
    slot((data) => [h('div', { class: 'split' }, consumerGroups(data), configuration(data)), !isLite(data[0].topic) && queueTable(data)]),
    liteTopics,
  ]);
}

export const topicsPage = ([name], query) => (name ? topicPage(name, query) : [
  pageHeader({ title: t('Topics'), actions: [
    linkButton(t('Deleted topics'), '#/deleted-topics', { icon: 'trash' }),
    may('CreateTopic') && action(t('Create topic'), createTopic, { kind: 'primary', icon: 'plus' }),
  ] }),
  remoteTable({
    label: t('Topics'),
    query,
    filter: { name: 'internal', label: t('Type'), options: { '': t('Application'), true: t('Internal') } },
    load: (parameters) => get('v1/topics', parameters).then((page) => ({ rows: page.topics, total: page.total_count })),
    empty: { icon: 'topic', title: t('No topics yet'), text: t('Create a topic, so that producers can send messages to it.') },
    columns: [
      { title: t('Name'), cell: (it) => link(it.name, 'topics', it.name), sort: 'NAME' },
      { title: t('Type'), class: 'wide-only', cell: (it) => [typeBadge(it), ' ', permissionBadge(it)] },
      { title: t('Queues'), numeric: true, class: 'wide-only', cell: placedQueues, sort: 'QUEUES' },
      { title: t('Consumer groups'), numeric: true, class: 'wide-only', cell: (it) => figure(it.group_count), sort: 'GROUPS' },
      { title: t('Messages'), numeric: true, class: 'wide-only', cell: (it) => messageCount(it), sort: 'COUNT' },
      { title: t('Size'), numeric: true, cell: (it) => figure(it.stored_bytes, bytes), sort: 'SIZE' },
      { title: t('Produced'), help: t('The average of up to the last 70 seconds'), numeric: true, cell: (it) => figure(it.sent_per_second, rate), sort: 'RATE' },
      { title: t('Bytes in'), help: t('Average, last minute'), numeric: true, class: 'wide-only', cell: (it) => figure(it.sent_bytes_per_second, (value) => ifKnown(value, byteRate)), sort: 'BYTE_RATE' },
    ],
  }),
]);
