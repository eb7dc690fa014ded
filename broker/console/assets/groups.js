// The consumer group list and the page of a consumer group.

import { get, inBrokerGroup, lookUp, path, send } from './api.js';
import { COUNT, DURATION, historyCard } from './chart.js';
import { command, commandIn, option } from './command.js';
import { confirmDelete, formDialog, ifChanged } from './dialog.js';
import { h, href, link, refill } from './dom.js';
import { ago, duration, ifKnown, NONE, number, queueName, rate, SECOND_MS, time } from './format.js';
import { groupStatus, LAG_COLUMN, lagScale, lagTone } from './health.js';
import { t } from './i18n.js';
import { impactPreview } from './impact.js';
import { figure, isPartial, missingFromPreview, previewCount } from './partial.js';
import { may, mayOn, withMay } from './permissions.js';
import { destinationKind, queuesCard } from './queues.js';
import { subscriptionMenu } from './subscriptions.js';
import { remoteTable, table } from './table.js';
import { action, badge, card, durationValue, keyValues, linkButton, livePage, menu, meter, notice, pageHeader, poll, prose, status, tiles } from './ui.js';

const CLIENT_TYPES = {
  PUSH_CONSUMER: t('Push consumer'), SIMPLE_CONSUMER: t('Simple consumer'), PULL_CONSUMER: t('Pull consumer'), REMOTING: t('Remoting client'),
  JSON_API: 'HTTP API',
};

const attemptsField = (value) => ({
  label: t('Maximum delivery attempts'), type: 'number', value, min: 1, max: 1000, hint: t('A message becomes a dead letter after its last attempt fails.'),
});

const MODES = { clustering: t('Clustering'), broadcasting: t('Broadcasting') };
const modeOf = ({ broadcasts }) => (broadcasts ? 'broadcasting' : 'clustering');
const modeField = (value) => ({ label: t('Mode'), options: MODES, value, hint: t('With broadcasting, each gRPC consumer receives every message.') });

/** Returns whether the group exists only while its clients are connected. Such a group cannot be changed. */
const isTemporary = (name) => name.startsWith('%TMP%');

/** Returns whether the progress in a queue belongs to the whole group, instead of to a broadcasting member. */
const isShared = (queue) => !queue.client_id;

const createGroup = () => formDialog({
  title: t('Create consumer group'),
  fields: {
    name: { label: t('Name'), hint: t('Letters, digits and % | - _') },
    attempts: attemptsField(17),
    mode: modeField('clustering'),
    fifo: { label: t('Deliver each message group in order'), type: 'checkbox' },
  },
  command: ({ name, attempts, mode, fifo }) => command('group create', [name || 'NAME'], '--max-attempts', attempts, fifo && '--fifo',
    ...option('--mode', ifChanged(mode, 'clustering'))),
  success: t('Consumer group created'),
  run: async ({ name, attempts, mode, fifo }) => {
    await send('POST', 'v1/groups', { name, settings: { max_attempts: Number(attempts), fifo: Boolean(fifo), broadcasts: mode === 'broadcasting' } });
    return href(['groups', name]);
  },
});

const delaysText = ({ backoff }) => (backoff?.delays_ms ?? []).map((ms) => ms / SECOND_MS).join(', ');

/** Describes the backoff of a group. By default, a JMS consumer has none, and other clients use their own. */
function backoffText({ backoff, binding }) {
  if (!backoff) return binding ? t('None') : t('Default');
  return backoff.delays_ms.map(duration).join(', ') || t('Exponential, from {0} to {1}', duration(backoff.initial_ms), duration(backoff.max_ms));
}

const groupChanges = (group, values) => ({
  backoff: values.delays === delaysText(group.settings) ? undefined : { delays_ms: (values.delays.match(/\d+(\.\d+)?/g) ?? []).map((it) => Math.round(it * SECOND_MS)) },
  receive_rate_max: ifChanged(Number(values.rate), group.settings.receive_rate_max),
  max_attempts: ifChanged(Number(values.attempts), group.settings.max_attempts),
  broadcasts: ifChanged(values.mode === 'broadcasting', Boolean(group.settings.broadcasts)),
});

const editGroup = (group) => formDialog({
  title: t('Edit consumer group'),
  submit: t('Save'),
  fields: {
    rate: {
      label: t('Receive rate limit (messages/s)'), type: 'number', min: 0, value: group.settings.receive_rate_max || '', optional: true, placeholder: t('Unlimited'),
      hint: t('Applies to each broker group.'),
    },
    attempts: attemptsField(group.settings.max_attempts),
    delays: {
      label: t('Retry backoff (seconds)'), value: delaysText(group.settings), optional: true, pattern: '(\\d+(\\.\\d+)?(, *|$))*',
      placeholder: backoffText(delaysText(group.settings) ? { binding: group.settings.binding } : group.settings),
      hint: t('The delay before each retry, such as 1, 5, 30. The last one repeats.'),
    },
    ...(!group.settings.binding && { mode: modeField(modeOf(group.settings)) }),
  },
  changes: (values) => groupChanges(group, values),
  command: (values) => {
    const { receive_rate_max, max_attempts, backoff } = groupChanges(group, values);
    const delays = backoff?.delays_ms.map((ms) => (ms % SECOND_MS ? `${ms}ms` : `${ms / SECOND_MS}s`)).join();
    return command('group update', [group.name], ...option('--max-receive-rate', receive_rate_max), ...option('--max-attempts', max_attempts),
      ...option('--backoff', backoff && (delays || 'default')), ...option('--mode', ifChanged(values.mode, modeOf(group.settings))));
  },
  success: t('Consumer group updated'),
  run: async (values) => void await send('PATCH', path`v1/groups/${group.name}`, { settings: groupChanges(group, values) }),
});

const setPaused = (name, paused) => formDialog({
  title: paused ? t('Pause delivery') : t('Resume delivery'),
  description: paused ? t('The consumers of {0} receive no messages until you resume delivery.', name) : t('The consumers of {0} continue where they stopped.', name),
  command: () => command('group update', [name], '--paused', paused),
  success: paused ? t('Delivery paused') : t('Delivery resumed'),
  run: async () => void await send('PATCH', path`v1/groups/${name}`, { settings: { paused } }),
});

function resetPreview(response) {
  const count = (value) => previewCount(value, response, { isUpper: response.is_upper_bound });
  return [missingFromPreview(response), h('p', {}, t('Messages skipped: {0}. Messages delivered again: {1}.', count(response.skipped_count), count(response.replayed_count))), response.discarded_retry_count > 0 && h('p', {}, t('Waiting retries discarded: {0}.', previewCount(response.discarded_retry_count, response))), table({
    label: t('Offsets'),
    rows: response.queues,
    pageSize: 8,
    empty: t('No offset changes.'),
    columns: [
      { title: t('Queue'), cell: queueName },
      { title: t('Current offset'), numeric: true, cell: (it) => number(it.from_offset) },
      { title: t('New offset'), numeric: true, cell: (it) => number(it.to_offset) },
      { title: t('Deliveries canceled'), numeric: true, class: 'wide-only', cell: (it) => number(it.inflight_count) },
    ],
  })];
}

function resetOffsets(name, progress) {
  const isLite = ({ topic }) => progress.some((it) => it.topic === topic && it.lite_topic_count > 0);
  const target = ({ to, at, offset, source_group }) => ({ time: at ? new Date(at).toISOString() : 'TIME', offset: `offset:${offset}`, group: `group:${source_group || 'NAME'}` })[to] ?? to;
  const queueKey = (it) => `queue ${queueName(it)}`;
  const queues = new Map(progress.filter((it) => !it.lite_topic_count).map((it) => [queueKey(it), it]));
  const brokerGroups = [...new Set(progress.map((it) => it.broker_group).filter(Boolean))];
  const scope = ({ queue, broker_group }) => queues.get(queue)?.broker_group ?? broker_group;
  const reset = ({ topic, lite_topic, to, at, offset, source_group, ...place }, execute) => send('POST', inBrokerGroup(path`v1/groups/${name}/offsets`, scope(place)), {
    topic,
    lite_topic,
    queue_id: queues.get(place.queue)?.queue_id,
    ...(to === 'offset' ? { offset: Number(offset) } : to === 'group' ? { source_group }
      : { position: to === 'time' ? { kind: 'TIMESTAMP', timestamp_ms: new Date(at).getTime() } : { kind: to.toUpperCase() } }),
    execute,
  });
  formDialog({
    title: t('Reset the offsets of {0}', name),
    submit: t('Reset offsets'),
    tone: 'warning',
    description: t('The consumer group resumes at the new position. It skips earlier messages, and receives later ones again.'),
    fields: {
      topic: { label: t('Topic'), options: Object.fromEntries(progress.map(({ topic }) => [topic, topic])), half: true },
      lite_topic: { label: t('Lite topic'), optional: true, half: true, when: isLite },
      queue: {
        label: t('Queue'), options: { '': t('All queues'), ...Object.fromEntries([...queues].map(([key, it]) => [key, queueName(it)])) }, optional: true,
        half: true, when: (values) => !isLite(values),
        hasOption: (key, { topic }) => !key || progress.some((it) => it.topic === topic && queueKey(it) === key),
      },
      to: { label: t('Reset to'), options: { earliest: t('Earliest message'), latest: t('Latest (skip the backlog)'), time: t('Point in time'), offset: t('Specific offset'), group: t('The offsets of another group') }, half: true },
      at: { label: t('Time'), type: 'datetime-local', step: 1, half: true, when: ({ to }) => to === 'time' },
      offset: { label: t('Offset'), type: 'number', min: 0, max: Number.MAX_SAFE_INTEGER, value: 0, half: true, when: ({ to }) => to === 'offset' },
      source_group: { label: t('Consumer group'), half: true, when: ({ to }) => to === 'group' },
      // An offset is specific to a broker group, which a selected queue already names.
      broker_group: {
        label: t('Broker group'), options: Object.fromEntries(brokerGroups.map((it) => [it, it])), half: true,
        when: (values) => values.to === 'offset' && (isLite(values) || !values.queue) && brokerGroups.length > 0,
        hasOption: (key, { topic }) => progress.some((it) => it.topic === topic && it.broker_group === key),
      },
    },
    command: (values, execute) => commandIn(scope(values), 'group reset-offset', [name], ...option('--topic', values.topic), '--to', target(values),
      ...option('--lite-topic', values.lite_topic), ...option('--queue', queues.get(values.queue)?.queue_id), execute),
    preview: async (values) => resetPreview(await reset(values, false)),
    success: t('Offsets reset'),
    run: async (values) => void await reset(values, true),
  });
}

const deleteGroup = (name) => confirmDelete({
  title: t('Delete consumer group {0}', name),
  submit: t('Delete consumer group'),
  name,
  command: command('group delete', [name], '--execute'),
  preview: async () => impactPreview(await send('DELETE', path`v1/groups/${name}`), t('The offsets and pending retries of the consumer group will be deleted. This cannot be undone.')),
  success: t('Consumer group deleted'),
  run: async () => {
    await send('DELETE', path`v1/groups/${name}`, { execute: true });
    return '#/groups';
  },
});

function createSubscription(name) {
  const position = ({ start, at }) => (start === 'time' ? at ? new Date(at).toISOString() : 'TIME' : start || undefined);
  formDialog({
    title: t('Create subscription'),
    description: t('The lag of the consumer group counts from the start position, even before a consumer runs.'),
    fields: {
      topic: { label: t('Topic') },
      start: {
        label: t('Start position'), optional: true, half: true,
        options: { '': t('That of the consumer group'), earliest: t('Earliest message'), latest: t('Latest (skip the backlog)'), time: t('Point in time') },
      },
      at: { label: t('Time'), type: 'datetime-local', step: 1, half: true, when: ({ start }) => start === 'time' },
    },
    command: (values) => command('subscription create', [name], '--topic', values.topic || 'TOPIC', ...option('--start', position(values))),
    success: t('Subscription created'),
    run: async ({ topic, start, at }) => void await send('POST', path`v1/groups/${name}/topics/${topic}`, start ? {
      start: start === 'time' ? { kind: 'TIMESTAMP', timestamp_ms: new Date(at).getTime() } : { kind: start.toUpperCase() },
    } : {}),
  });
}

/** Returns the number of unconsumed messages in a queue. */
const queueLag = (queue) => queue.ready_count + queue.inflight_count + queue.retry_count + queue.held_count;
const sum = (items, value) => items.reduce((total, it) => total + value(it), 0);
const highest = (items, value) => items.reduce((most, it) => Math.max(most, value(it)), 0);
const lagOf = (progress) => ({ lag_count: sum(progress, queueLag), retry_count: sum(progress, (it) => it.retry_count), lag_ms: highest(progress, (it) => it.lag_ms) });
const memberCount = (clients) => clients.filter((it) => it.alive).length;
const oldest = ({ lag_ms }) => figure(lag_ms, (ms) => (ms ? duration(ms) : NONE));

/** Returns whether a row describes a retry topic, which holds what remoting consumers have sent back. */
const isRetries = ({ topic }) => topic.startsWith('%RETRY%');
const topicCell = (it) => link(isRetries(it) ? t('Retries') : it.topic, 'topics', it.topic);

/** Shows why the group lags, with the evidence if that covers all broker groups. The broker samples it twice, so this part is loaded separately. */
function diagnosis(name) {
  const element = h('div', { class: 'live' });
  const show = ({ cause, evidence, next, is_healthy }) => refill(element, !is_healthy && notice([
    h('strong', { class: 'title' }, t('Diagnosis')), prose(cause), !isPartial() && evidence.map((it) => h('p', { class: 'subtext' }, prose(it))), h('p', {}, h('code', {}, next))], 'warning'));
  poll(element, () => get(path`v1/groups/${name}/diagnosis`).then(show).then(() => undefined, (error) => (refill(element), error)));
  return element;
}

function summary({ group, total: lag, clients, filters, block_reason, expired }) {
  return [
    block_reason && notice(prose(block_reason), 'danger'),
    expired.map(({ topic, count, last_ms_ago }) => notice([
      t('Messages of {0} that retention or a purge deleted before this group consumed them: {1}, most recently {2}.', topic, number(count), ago(last_ms_ago)), ' ',
      link(t('Check the retention'), 'topics', topic)], 'danger')),
    filters.filter((it) => !group.settings.binding && it.expressions.length > 1).map(({ topic, expressions }) => notice(
      t('Members subscribe to {0} with different filters: {1}', topic, expressions.join(', ')), 'warning')),
    tiles([
      { label: t('Lag'), value: figure(lag.lag_count), hint: t('Unconsumed messages, including those to skip'), tone: lagTone(lag) },
      { label: t('Time lag'), value: figure(lag.lag_ms, durationValue), hint: t('Oldest unconsumed message'), tone: lagTone(lag) },
      { label: t('In flight'), value: figure(lag.inflight_count), hint: t('Not yet acknowledged') },
      { label: t('Retrying'), value: figure(lag.retry_count), hint: t('Waiting for a retry') },
      { label: t('Members'), value: figure(memberCount(clients)), hint: t('Connected now') },
    ]),
  ];
}

const bindingRows = ({ topic, keeps_unmatched, name, selector, user, client_id }) => [
  [keeps_unmatched ? t('Queue') : t('Subscribed topic'), link(topic, 'topics', topic)],
  name && [t('Subscription'), name],
  selector && [t('Selector'), h('code', {}, selector)],
  user && [t('User'), user],
  client_id && [t('Client ID'), client_id],
];

const configuration = ({ group, progress }) => card({ title: t('Configuration') }, keyValues([
  !group.settings.binding && [t('Topics'), progress.length ? h('span', { class: 'row' }, [...new Set(progress.filter((it) => !isRetries(it)).map((it) => it.topic))].slice(0, 20).map((it) => link(it, 'topics', it))) : isPartial() ? t('Unknown') : NONE],
  ...(group.settings.binding ? bindingRows(group.settings.binding) : [[t('Mode'), MODES[modeOf(group.settings)]]]),
  [t('Delivery order'), group.settings.fifo ? t('In order within a message group') : group.settings.concurrent ? t('Unordered') : t('In order in FIFO topics')],
  [t('Maximum attempts'), group.settings.max_attempts],
  [t('Retry backoff'), backoffText(group.settings)],
  [t('Receive rate limit'), group.settings.receive_rate_max ? t('{0} per broker group', rate(group.settings.receive_rate_max)) : t('Unlimited')],
  [t('Created'), time(group.created_ms)],
]));

const isPush = (client) => client.client_type.includes('PUSH');

const members = ({ clients }) => card({ title: t('Members'), flush: true }, table({
  label: t('Members'),
  rows: clients,
  sort: { column: 0 },
  pageSize: 10,
  empty: { icon: 'client', text: t('No consumer is connected. Start a consumer with this group.') },
  columns: [
    { title: t('Client'), class: 'mono', cell: (it) => it.client_id, sort: (it) => it.client_id },
    { title: t('Status'), cell: (it) => (it.alive ? status(t('Connected'), 'ok') : status(t('Last seen {0}', ago(it.last_seen_ms_ago)))) },
    { title: t('Address'), class: 'mono', cell: (it) => it.address || NONE, sort: (it) => it.address },
    { title: t('Type'), cell: (it) => CLIENT_TYPES[it.client_type] ?? it.client_type, sort: (it) => it.client_type },
    { title: t('SDK version'), cell: (it) => `${it.language === 'OTHER' ? '' : it.language} ${it.version}`.trim() || NONE, sort: (it) => `${it.language} ${it.version}` },
    clients.some(isPush) && { title: t('In flight'), help: t('Counted only for push consumers'), numeric: true, cell: (it) => (isPush(it) ? number(it.kept_count) : NONE) },
  ],
}));

function subscriptions({ group, progress }) {
  const byKey = new Map();
  for (const queue of progress) {
    const key = JSON.stringify([queue.topic, queue.client_id]);
    if (!byKey.has(key)) byKey.set(key, []);
    byKey.get(key).push(queue);
  }
  const rows = [...byKey.values()].map((all) => ({ topic: all[0].topic, client_id: all[0].client_id, may: all[0].may, ...lagOf(all) }));
  return rows.length > 0 && !group.settings.binding && card({ title: t('Subscriptions'), flush: true }, table({
    label: t('Subscriptions'),
    rows,
    sort: { column: 0 },
    pageSize: 10,
    columns: [
      { title: t('Topic'), cell: topicCell, sort: (it) => it.topic },
      !rows.every(isShared) && { title: t('Client'), class: 'mono', cell: (it) => it.client_id || NONE, sort: (it) => it.client_id },
      { ...LAG_COLUMN, cell: (it) => figure(it.lag_count), sort: (it) => it.lag_count },
      { title: t('Time lag'), numeric: true, cell: oldest, sort: (it) => it.lag_ms },
      { class: 'actions', cell: (it) => subscriptionMenu({ ...it, group: group.name, is_retry: isRetries(it) }) },
    ],
  }));
}

function queues({ progress, isDestination }) {
  const count = (title, field) => ({ title, numeric: true, class: 'wide-only', cell: (it) => number(it[field]), sort: (it) => it[field] });
  const lag = (most) => ({ ...LAG_COLUMN, cell: (it) => meter(number(queueLag(it)), queueLag(it), most, lagTone(it)), sort: queueLag });
  return queuesCard(progress, {
    isDestination,
    // The first page of a long table shows the queues that matter.
    sort: progress.length > 16 ? { column: progress.every(isShared) ? 2 : 3, descending: true } : { column: 0 },
    empty: t('This group has not consumed from any topic yet.'),
    columns: (place, rows) => [
      !isDestination && { title: t('Topic'), cell: topicCell, sort: (it) => `${it.topic} ${place.sort(it)}` },
      place,
      !rows.every(isShared) && { title: t('Client'), class: 'mono', cell: (it) => it.client_id || NONE, sort: (it) => it.client_id },
      lag(lagScale(highest(rows, queueLag))),
      { title: t('Time lag'), help: t('The age of the oldest unconsumed message'), numeric: true, cell: (it) => (it.lag_ms ? duration(it.lag_ms) : NONE), sort: (it) => it.lag_ms },
      count(t('Ready'), 'ready_count'), count(t('In flight'), 'inflight_count'), count(t('Retrying'), 'retry_count'), count(t('Deferred'), 'held_count'),
    ],
    offsets: [count(t('Next offset'), 'next_offset')],
  });
}

function groupPage(name, query) {
  const mayReset = (queue) => isShared(queue) && queue.may('ResetOffset');
  const header = ({ group, progress, total, clients, mayOnGroup } = {}) => pageHeader({
    title: name,
    breadcrumbs: [link(t('Consumer groups'), 'groups')],
    badges: group && [groupStatus({ ...group.settings, ...total, topic_count: progress.length, member_count: memberCount(clients) }), group.settings.fifo && badge(t('FIFO'), 'accent')],
    actions: group && !isTemporary(name) && [
      linkButton(t('Dead letters'), href(['dead-letters', name]), { icon: 'dead-letter' }),
      mayOnGroup('UpdateGroup') && action(group.settings.paused ? t('Resume') : t('Pause'), () => setPaused(name, !group.settings.paused), { icon: group.settings.paused ? 'play' : 'pause' }),
      progress.some(mayReset) && action(t('Reset offsets'), () => resetOffsets(name, progress.filter(mayReset)), { kind: 'danger', icon: 'redo' }),
      menu(name, [
        mayOnGroup('UpdateGroup') && { text: t('Edit'), icon: 'edit', onclick: () => editGroup(group) },
        mayOnGroup('CreateSubscription') && !group.settings.binding && !group.settings.broadcasts && { text: t('Create subscription'), icon: 'plus', onclick: () => createSubscription(name) },
        mayOnGroup('DeleteGroup') && {
          text: t('Delete'), icon: 'trash', danger: true, onclick: () => deleteGroup(name),
          blocked: isDestination && group.settings.binding.keeps_unmatched && t('The consumer group belongs to a JMS queue. Purge or delete that queue.'),
        },
      ], { small: false }),
    ],
  });
  const charts = [
    { kind: COUNT, series: [{ field: 'lag_count', label: t('Lag'), color: 1 }] },
    { kind: DURATION, series: [{ field: 'lag_ms', label: t('Time lag'), color: 3 }] },
  ];
  let isDestination;
  const load = async () => {
    const described = await get(path`v1/groups/${name}`);
    const topic = described.group.settings.binding?.topic;
    // The kind is immutable, so it is read once. The topic may be deleted, or hidden from the user.
    isDestination ??= Boolean(topic && await lookUp(path`v1/topics/${topic}`).then((it) => destinationKind(it.topic.settings), () => false));
    const progress = await withMay(described.progress.filter((it) => !isRetries(it) || queueLag(it) > 0), (it) => ({ topic: it.topic, group: name }));
    return { ...described, progress, isDestination, mayOnGroup: await mayOn({ group: name }) };
  };
  return livePage(load, header, (slot) => [
    diagnosis(name),
    slot(summary),
    h('div', { class: 'split' }, historyCard({ title: t('Lag'), charts, query, load: (range) => get(path`v1/groups/${name}/lag`, range) }), slot(configuration)),
    slot((data) => [members(data), subscriptions(data), queues(data)]),
  ]);
}

async function loadGroups(parameters) {
  // The user may lack the permission to list dead letters.
  const [page, { queues: deadLetters }] = await Promise.all([get('v1/groups', parameters), get('v1/dead-letters').catch(() => ({}))]);
  const count = ({ name }) => deadLetters && sum(deadLetters.filter((it) => it.group === name), (it) => it.count);
  return { rows: page.groups.map((it) => ({ ...it, dead_letter_count: count(it) })), total: page.total_count };
}

const deadLetterCount = ({ name, dead_letter_count: count }) => (count ? h('a', { href: href(['dead-letters', name]) }, badge(figure(count), 'warning')) : ifKnown(count, figure));

export const groupsPage = ([name], query) => (name ? groupPage(name, query) : [
  pageHeader({ title: t('Consumer groups'), actions: [
    linkButton(t('Subscriptions'), '#/subscriptions', { icon: 'topic' }),
    may('CreateGroup') && action(t('Create consumer group'), createGroup, { kind: 'primary', icon: 'plus' }),
  ] }),
  remoteTable({
    label: t('Consumer groups'),
    query,
    load: loadGroups,
    empty: { icon: 'group', title: t('No consumer groups yet'), text: t('A consumer group records which messages an application has consumed.') },
    columns: [
      { title: t('Name'), cell: (it) => link(it.name, 'groups', it.name), sort: 'NAME' },
      { title: t('Status'), cell: groupStatus },
      { title: t('Members'), help: t('The highest number in any broker group'), numeric: true, class: 'wide-only', cell: (it) => ifKnown(it.member_count, figure), sort: 'MEMBERS' },
      { title: t('Topics'), numeric: true, class: 'wide-only', cell: (it) => figure(it.topic_count), sort: 'TOPICS' },
      { ...LAG_COLUMN, cell: (it) => figure(it.lag_count), sort: 'COUNT' },
      { title: t('Time lag'), help: t('The age of the oldest unconsumed message'), numeric: true, cell: oldest, sort: 'AGE' },
      { title: t('In flight'), numeric: true, class: 'wide-only', cell: (it) => figure(it.inflight_count), sort: 'INFLIGHT' },
      { title: t('Retrying'), numeric: true, class: 'wide-only', cell: (it) => figure(it.retry_count) },
      { title: t('Dead letters'), numeric: true, class: 'wide-only', cell: deadLetterCount },
      { title: t('Consumed'), help: t('The average of up to the last 70 seconds'), numeric: true, class: 'wide-only', cell: (it) => figure(it.received_per_second, rate), sort: 'RATE' },
    ],
  }),
]);
