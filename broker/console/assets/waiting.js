// The Dead letters page, and the Pending page with delayed messages and transactions.

import { change, get, getMessages, path, within } from './api.js';
import { COUNT, COUNT_MAX, show } from './messages.js';
import { action, ask, command, commandIn, danger, duration, filters, growing, h, link, live, notPreviewed, number, option, table, time } from './view.js';
import { t } from './words.js';

const SECOND_MS = 1000;
/** The maximum number of dead letters scanned to fill one filtered page. */
const SEARCHED_MAX = 1000;

const VERBS = {
  redrive: { title: t('Redrive'), about: t('The dead letters return to their original topics. Every consumer group of those topics will receive them.') },
  purge: { title: t('Purge'), about: t('The dead letters will be deleted permanently.') },
};

/** Returns a group's dead-letter queue in each broker group in which a dead letter has created it. */
const queuesOf = (group) => get(path`v1/topics/${`%DLQ%${group}`}`).then(({ queues }) => queues, (error) => {
  if (error.status !== 404) throw error;
  return [];
});

/**
 * Returns whether a group may have dead letters. This avoids requesting a missing queue, which
 * browsers log as an error. Returns true if the list cannot be read, for example without
 * permission.
 */
const mayHaveAny = (group) => get('v1/dead-letters').then(({ queues }) => queues.some((queue) => queue.group === group), () => true);

/** Redrives or purges one page of dead letters. */
const move = (verb, group, { broker_group, ...fields }) => change('POST', within(path`v1/dead-letters/${group}/${verb}`, broker_group), fields).catch((error) => {
  if (verb === 'redrive' && error.status === 403) {
    error.message += `. ${t('Redriving requires the Update permission on the group and Pub on the topic. Without a topic filter, it requires Pub on all topics.')}`;
  }
  throw error;
});

/** Opens the dialog that redrives or purges all matching dead letters at a limited rate. */
function sweep(verb, group, query) {
  const call = ({ topic, tags }, others) => move(verb, group, { topic, filter: tags && { type: 'TAG', expression: tags }, ...others });
  ask({
    ...VERBS[verb],
    fields: {
      topic: { label: t('Filter by topic'), optional: true, value: query.get('topic') },
      tags: { label: t('Filter by tags, such as a || b'), optional: true, value: query.get('tags') },
      rate: { label: t('Messages per second'), type: 'number', min: 1, max: 1000, value: 100 },
    },
    typed: ({ topic, tags, rate }) => command('dlq', verb, group, ...option('--topic', topic), ...option('--filter', tags), '--rate', `${rate}/s`),
    preview: async (values) => {
      const answer = await call(values, { count: 1000 });
      const count = number(answer.done_count);
      return [notPreviewed(answer), answer.next_offset === undefined ? t('{0} messages', count) : t('{0} of the first 1000 messages, and all later ones', count)];
    },
    run: async (values, say) => {
      // The end offset is fixed now, so that messages that are dead-lettered again are not redriven
      // twice.
      let done = 0;
      for (const { broker_group, max_offset: end } of await queuesOf(group)) {
        for (let from = 0; from < end;) {
          const answer = await call(values, { broker_group, from_offset: from, to_offset: end, count: Number(values.rate), execute: true });
          done += answer.done_count;
          from = answer.next_offset;
          if (!say(t('{0} messages', number(done)))) return;
          if (from < end) await new Promise((resolve) => setTimeout(resolve, SECOND_MS));
        }
      }
    },
  });
}

/** Opens the dialog that redrives or purges one dead letter. */
function moveOne(verb, group, broker_group, { message_id, queue_offset: offset, dead_letter_queue: origin }) {
  ask({
    title: VERBS[verb].title,
    isDestructive: true,
    about: [message_id, h('br'), verb === 'purge' ? t('This cannot be undone.') : t('Every consumer group of {0} will receive the message.', origin?.topic)],
    typed: () => commandIn(broker_group, 'dlq', verb, group, ...option('--topic', origin?.topic), '--offset', offset, '--execute'),
    run: async () => {
      const { done_count } = await move(verb, group, { broker_group, topic: origin?.topic, from_offset: offset, to_offset: offset + 1, count: 1, execute: true });
      if (done_count === 0) throw new Error(t('Nothing was changed. The dead letter no longer exists, or its topic was deleted, has moved or is compacted.'));
    },
  });
}

function ofGroup(group, query) {
  const topic = `%DLQ%${group}`;
  const [origin, tags] = [query.get('topic'), (query.get('tags') ?? '').split('||').map((tag) => tag.trim()).filter((tag) => tag && tag !== '*')];
  const passes = ({ system_properties: it }) => (!origin || it.dead_letter_queue?.topic === origin) && (!tags.length || tags.includes(it.tag));
  const letter = (broker_group) => (message) => show(topic, message, { broker_group }, Object.entries(VERBS).map(
    ([verb, { title }]) => danger(title, () => moveOne(verb, group, broker_group, message.system_properties), message.system_properties.message_id)));
  /** The next offset to show, by broker group. */
  let offsets = new Map();
  const next = async () => {
    if (offsets.size === 0 && !await mayHaveAny(group)) return { elements: [] };
    const [found, reached] = [[], new Map(offsets)];
    let [read, isMore] = [0, false];
    for (const { broker_group, max_offset: end } of await queuesOf(group)) {
      let at = reached.get(broker_group) ?? 0;
      while (at < end && found.length < COUNT && read < SEARCHED_MAX) {
        const { messages } = await getMessages(path`v1/topics/${topic}/messages`, { broker_group, offset: at }, origin || tags.length ? COUNT_MAX : COUNT);
        found.push(...messages.filter(passes).map(letter(broker_group)));
        read += messages.length;
        at = messages.length ? messages.at(-1).system_properties.queue_offset + 1 : end;
      }
      reached.set(broker_group, at);
      isMore ||= at < end;
    }
    offsets = reached;
    if (!found.length && isMore) found.push(h('p', { class: 'quiet' }, t('No matches in {0} scanned messages.', number(read))));
    return { elements: found, isMore };
  };
  return [
    h('h1', {}, t('Dead letters of {0}', group)),
    h('p', { class: 'row' }, danger(t('Redrive all'), () => sweep('redrive', group, query)), danger(t('Purge all'), () => sweep('purge', group, query)),
      link(t('Consumer group'), 'groups', group)),
    filters({ topic: t('Filter by topic'), tags: t('Filter by tags, such as a || b') }, query),
    growing(next, t('None.')),
  ];
}

export function deadLetters([group], query) {
  if (group) return ofGroup(group, query);
  const row = (queue) => [link(queue.group, 'dead-letters', queue.group), number(queue.count), time(queue.oldest_stored_ms), time(queue.newest_stored_ms)];
  return [
    h('h1', {}, t('Dead letters')),
    live(() => get('v1/dead-letters'), ({ queues }) => table(t('Dead letters'), [t('Group'), `>${t('Messages')}`, t('The oldest'), t('The newest')], queues.map(row),
      t('None: no message has exhausted its delivery attempts.'))).box,
  ];
}

function recall(message) {
  ask({
    title: t('Recall the message'),
    about: t('The message will not be delivered.'),
    typed: () => command('message', 'recall', message.topic, message.recall_handle),
    run: async () => void await change('POST', within(path`v1/topics/${message.topic}/messages/recall`, message.broker_group), { recall_handle: message.recall_handle }),
  });
}

export function waiting(_, query) {
  const topic = query.get('topic') ?? '';
  const found = (name, id) => h('a', { href: `#/messages?${new URLSearchParams({ topic: name, by: 'id', what: id })}` }, id);
  /** The start cursors of the pages from the second one to the current one. */
  const starts = [];
  const turn = (text, may, step) => h('button', { type: 'button', disabled: !may, onclick: () => { step(); list.refresh(); } }, text);
  const delayed = ({ messages, next, stopped_at_ms: stopped }) => [
    table(t('Delayed messages'), [t('Topic'), t('Message'), `>${t('Age')}`, t('Due'), ''],
      messages.map((it) => [link(it.topic, 'topics', it.topic), found(it.topic, it.message_id), duration(Math.max(Date.now() - it.stored_ms, 0)), time(it.due_ms),
        action(t('Recall'), () => recall(it), it.message_id)]),
      t('None. The messages that are due next appear here.')),
    (next || starts.length > 0) && h('p', { class: 'row' },
      turn(t('Previous'), starts.length > 0, () => starts.pop()), turn(t('Next'), next, () => starts.at(-1) === next || starts.push(next)),
      next && h('span', { class: 'quiet' }, t('There may be more after this time:'), ' ', time(stopped))),
  ];
  const list = live(() => get('v1/delayed', { topic, after: starts.at(-1) }), delayed);
  const transactions = ({ transactions: oldest, total_count: total }) => [
    total > oldest.length && h('p', {}, t('The oldest {0} of {1}', number(oldest.length), number(total))),
    table(t('Transactions'), [t('Topic'), t('Transaction'), `>${t('Age')}`, `>${t('Checks')}`, t('Next check'), t('Producer')],
      oldest.map((it) => [link(it.topic, 'topics', it.topic), it.transaction_id, duration(it.pending_ms), it.checks, time(it.next_check_ms), it.born_host]),
      t('None: every producer has committed or rolled back.')),
  ];
  return [
    h('h1', {}, t('Pending')), filters({ topic: t('Filter by topic') }, query),
    h('h2', {}, t('Transactions')), live(() => get('v1/transactions', { topic }), transactions).box,
    h('h2', {}, t('Delayed messages')), list.box,
  ];
}
