// The consumer group list and detail pages.

import { change, get, path } from './api.js';
import { action, ask, askToDelete, command, danger, duration, figures, h, link, live, lost, note, notPreviewed, number, option, pages, plots, queueName, rate, ROWS_MAX, table } from './view.js';
import { t } from './words.js';

function create() {
  ask({
    title: t('Create a consumer group'),
    fields: {
      name: { label: t('Name'), hint: t('Letters, digits and % | - _') },
      attempts: { label: t('Maximum delivery attempts before dead-lettering'), type: 'number', value: 17, min: 1, max: 1000 },
      fifo: { label: t('Deliver each message group in order'), type: 'checkbox' },
    },
    typed: ({ name, attempts, fifo }) => command('group', 'create', name || 'NAME', '--max-attempts', attempts, ...(fifo ? ['--fifo'] : [])),
    run: async ({ name, attempts, fifo }) => {
      await change('POST', 'v1/groups', { name, max_attempts: Number(attempts), fifo: fifo === 'on' });
      return `#/groups/${encodeURIComponent(name)}`;
    },
  });
}

function limits(group) {
  ask({
    title: t('Edit limits'),
    fields: {
      rate: { label: t('Receive rate limit in messages per second (0: unlimited)'), type: 'number', min: 0, value: group.receive_rate_max },
      attempts: { label: t('Maximum delivery attempts before dead-lettering'), type: 'number', min: 1, max: 1000, value: group.max_attempts },
    },
    typed: (values) => command('group', 'update', group.name, '--max-receive-rate', values.rate, '--max-attempts', values.attempts),
    run: async (values) => void await change('PATCH', path`v1/groups/${group.name}`, { receive_rate_max: Number(values.rate), max_attempts: Number(values.attempts) }),
  });
}

function setPaused(name, paused) {
  ask({
    title: paused ? t('Pause delivery') : t('Resume delivery'),
    typed: () => command('group', 'update', name, '--paused', String(paused)),
    run: async () => void await change('PATCH', path`v1/groups/${name}`, { paused }),
  });
}

function reset(group, topics) {
  const place = ({ to, at, offset }) => ({ first: 'earliest', last: 'latest', time: at && new Date(at).toISOString(), offset: `offset:${offset}` })[to];
  const fields = ({ topic, lite_topic, queue, to, at, offset }) => ({
    topic,
    lite_topic,
    queue_id: queue === '' ? undefined : Number(queue),
    ...(to === 'offset' ? { offset: Number(offset) }
      : { position: to === 'time' ? { kind: 'TIMESTAMP', timestamp_ms: new Date(at).getTime() } : { kind: to.toUpperCase() } }),
  });
  const send = async (values, execute) => {
    if ({ time: values.at, offset: values.offset }[values.to] === '') throw new Error(t('The time or offset is missing.'));
    return change('POST', path`v1/groups/${group}/offsets`, { ...fields(values), execute });
  };
  ask({
    title: t('Reset offsets'),
    about: t('The group resumes at the new offset. Earlier messages are skipped, and later messages are redelivered.'),
    fields: {
      topic: { label: t('Topic'), options: Object.fromEntries(topics.map((topic) => [topic, topic])) },
      lite_topic: { label: t('Lite topic (only for topics of type lite)'), optional: true },
      queue: { label: t('Queue (leave empty for all queues)'), type: 'number', min: 0, optional: true },
      to: { label: t('To'), options: { first: t('the first message'), last: t('the end'), time: t('a time'), offset: t('an offset') } },
      at: { label: t('Time (when resetting to a time)'), type: 'datetime-local', step: 1, optional: true },
      offset: { label: t('Offset (when resetting to an offset)'), type: 'number', min: 0, value: 0, optional: true },
    },
    typed: (values) => command('group', 'reset-offset', group, '--topic', values.topic, '--to', place(values) || 'TIME', ...option('--lite-topic', values.lite_topic), ...option('--queue', values.queue)),
    preview: async (values) => {
      const answer = await send(values, false);
      const { queues } = answer;
      const moved = (sign) => number(queues.reduce((sum, queue) => sum + Math.max(0, sign * (queue.to_offset - queue.from_offset)), 0));
      return [notPreviewed(answer), h('p', {}, t('Messages skipped: {0}. Messages delivered again: {1}.', moved(1), moved(-1))), table(t('Offsets'), [t('Queue'), `>${t('From')}`, `>${t('To')}`, `>${t('In flight, forgotten')}`],
        queues.map((queue) => [queueName(queue), number(queue.from_offset), number(queue.to_offset), number(queue.inflight_count)]), t('None.'))];
    },
    run: async (values) => void await send(values, true),
  });
}

const remove = (name) => askToDelete(t('Delete the consumer group'), name, command('group', 'delete', name, '--execute'), async () => {
  await change('DELETE', path`v1/groups/${name}`, { execute: true });
  return '#/groups';
}, async () => lost(await change('DELETE', path`v1/groups/${name}`), t('The offsets and pending retries of the consumer group will be deleted. This cannot be undone.')));

/** Returns the number of unconsumed messages in a queue. */
const behind = (queue) => queue.ready_count + queue.inflight_count + queue.held_count;

function one(name) {
  // Errors are ignored, because the summary reports them.
  const past = () => get(path`v1/groups/${name}/lag`).catch(() => ({ samples: [] }));
  const summary = ({ group, progress, clients, filters, refused, expired, unreadable_topics }) => {
    const topics = [...new Set(progress.map((queue) => queue.topic))];
    const several = filters.filter(({ expressions }) => expressions.length > 1);
    const total = progress.reduce((sum, queue) => sum + behind(queue), 0);
    return [
      refused && note(refused, 'bad'),
      group.paused && note(t('Delivery to this group is paused.'), 'bad'),
      unreadable_topics.map((topic) => note(t('The permission of {0} does not allow receiving.', topic), 'bad')),
      total > 0 && !clients.some((client) => client.alive) && note(t('Messages are waiting, but no consumer is connected.'), 'bad'),
      expired.map(({ topic, count, last_ms_ago }) => note([
        t('{0} messages of {1} expired before this group consumed them, most recently {2} ago.', number(count), topic, duration(last_ms_ago)), ' ',
        link(t('Increase the retention'), 'topics', topic)], 'bad')),
      several.map(({ topic, expressions }) => note(t('Members subscribe to {0} with different filters: {1}', topic, expressions.join(', ')))),
      h('p', { class: 'row' }, topics.length > 0 && danger(t('Reset offsets'), () => reset(name, topics)),
        action(group.paused ? t('Resume delivery') : t('Pause delivery'), () => setPaused(name, !group.paused)),
        action(t('Edit limits'), () => limits(group)), link(t('Dead letters'), 'dead-letters', name),
        danger(t('Delete the consumer group'), () => remove(name))),
      figures({
        [t('Lag')]: number(total),
        [t('Oldest message')]: duration(progress.reduce((most, queue) => Math.max(most, queue.lag_ms), 0)),
        [t('Delivery attempts')]: t('at most {0}', group.max_attempts),
        [t('Rate limit')]: group.receive_rate_max ? rate(group.receive_rate_max) : '–',
      }),
    ];
  };
  const details = ({ progress, clients }) => {
    // If the table will be truncated, it shows the queues with the highest lag.
    if (progress.length > ROWS_MAX) progress.sort((one, other) => behind(other) - behind(one));
    return [
      h('h2', {}, t('Members')),
      table(t('Members'), [t('Client'), t('Address'), t('Language'), t('Version'), t('Kind'), `>${t('In flight')}`, t('Last seen')],
        clients.map((client) => [client.client_id, client.address, client.language, client.version, client.client_type, number(client.kept_count),
          client.alive ? t('connected') : t('{0} ago', duration(client.last_seen_ms_ago))]),
        t('No consumer is connected. Start a consumer with this group.')),
      h('h2', {}, t('Queues')),
      table(t('Queues'), [t('Topic'), t('Queue'), `>${t('Next offset')}`, `>${t('Ready')}`, `>${t('In flight')}`, `>${t('Again')}`, `>${t('Held back')}`, `>${t('Oldest message')}`],
        progress.map((queue) => [link(queue.topic, 'topics', queue.topic), queue.lite_topic_count ? t('{0} lite topics', number(queue.lite_topic_count)) : queueName(queue),
          number(queue.next_offset), number(queue.ready_count), number(queue.inflight_count), number(queue.retry_count), number(queue.held_count), duration(queue.lag_ms)]),
        t('This group has not consumed from any topic yet.')),
    ];
  };
  // The summary and the details refresh at the same time, so they share one request.
  let asking;
  const load = () => (asking ??= get(path`v1/groups/${name}`).finally(() => { asking = undefined; }));
  return [
    h('h1', {}, name), live(load, summary).box,
    plots(past, [t('Lag'), 'count_svg', 'lag_count', number], [t('Oldest message'), 'age_svg', 'lag_ms', duration]),
    live(() => load().catch(() => null), (answer) => answer && details(answer)).box,
  ];
}

export function groups([name]) {
  if (name) return one(name);
  const row = (group) => [
    link(group.name, 'groups', group.name), group.paused ? t('paused') : t('active'), number(group.topic_count), number(group.lag_count), duration(group.lag_ms),
    number(group.inflight_count), number(group.received_per_second),
  ];
  const headings = [t('Group'), t('State'), `>${t('Topics')}`, `>${t('Lag')}`, `>${t('Oldest message')}`, `>${t('In flight')}`, `>${t('Received per second')}`];
  return [
    h('h1', {}, t('Consumer groups')), action(t('Create a consumer group'), create),
    pages({ NAME: t('Name'), COUNT: t('Lag'), RATE: t('Received per second') }, (wanted) => get('v1/groups', wanted),
      (answer) => table(t('Consumer groups'), headings, answer.groups.map(row), t('No group matches. Create one, or shorten the search.'))),
  ];
}
