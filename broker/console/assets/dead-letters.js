// The Dead letters page: the consumer groups that have any, and the browser that redrives and purges them.

import { get, inBrokerGroup, path, reportChange, send, session } from './api.js';
import { command, option } from './command.js';
import { closeDrawer, formDialog, missingFromPreview } from './dialog.js';
import { fill, h, href, link, refill } from './dom.js';
import { number, SECOND_MS, time, timeZone } from './format.js';
import { t } from './i18n.js';
import { messageBrowser, rowKey } from './message-table.js';
import { table } from './table.js';
import { action, card, emptyState, linkButton, live, loading, pageHeader } from './ui.js';

/** The maximum number of dead letters that one request examines. */
const PAGE_MAX = 1000;

const VERBS = {
  redrive: {
    title: (group) => t('Redrive dead letters of {0}', group),
    tone: 'info',
    submit: t('Redrive'),
    description: t('The dead letters return to their original topics. Only this consumer group receives them.'),
    planned: (count) => t('Dead letters that will be redriven: {0}', count),
    done: (count) => t('Dead letters redriven: {0}', count),
  },
  purge: {
    title: (group) => t('Purge dead letters of {0}', group),
    tone: 'danger',
    submit: t('Purge'),
    description: t('The dead letters will be deleted permanently. This cannot be undone.'),
    planned: (count) => t('Dead letters that will be deleted permanently: {0}', count),
    done: (count) => t('Dead letters purged: {0}', count),
  },
};

/** Redrives or purges one page of dead letters, or previews that. */
const processPage = (verb, group, { broker_group, ...fields }) => send('POST', inBrokerGroup(path`v1/dead-letters/${group}/${verb}`, broker_group), fields);

/** Opens the dialog that redrives or purges all dead letters that match a filter, at a limited rate. */
function processAll(verb, group, { by, what, from, to }, onDone) {
  const call = ({ topic, tags }, others) => processPage(verb, group, { topic, filter: tags && { type: 'TAG', expression: tags }, ...others });
  const { planned, done, ...texts } = VERBS[verb];
  let [count, letters] = [0];
  formDialog({
    ...texts,
    title: texts.title(group),
    // The dialog must not appear to apply a search that it cannot express.
    details: (from || to || what && !['origin', 'tag'].includes(by)) && h('p', {}, h('strong', {}, t('The search of the table does not apply here. To process only its results, select them.'))),
    fields: {
      topic: { label: t('Only from this topic'), optional: true, half: true, placeholder: t('All topics'), value: by === 'origin' ? what : '' },
      tags: { label: t('Only with these tags'), optional: true, half: true, placeholder: t('All tags'), hint: t('For example: {0}', 'a || b'), value: by === 'tag' ? what : '' },
      rate: { label: t('Messages per second'), type: 'number', min: 1, max: PAGE_MAX, value: 100 },
    },
    command: ({ topic, tags, rate }, execute) => command(`dlq ${verb}`, [group], ...option('--topic', topic), ...option('--filter', tags), '--rate', `${rate}/s`, execute),
    preview: async (values) => {
      // The preview fixes the end offsets, so that later dead letters are neither purged unseen nor redriven twice.
      letters = await get(path`v1/topics/${`%DLQ%${group}`}`);
      const response = await call(values, { count: PAGE_MAX });
      const isPartial = response.next_offset !== undefined;
      return [missingFromPreview(response), h('p', {}, planned(number(response.done_count))),
        isPartial && h('p', {}, t('This counts only the first {0} of each broker group. All later ones that match are included too.', number(PAGE_MAX)))];
    },
    run: async (values, progress) => {
      for (const { broker_group, max_offset: end } of letters.queues) {
        for (let from = 0; from < end;) {
          const response = await call(values, { broker_group, from_offset: from, to_offset: end, count: Number(values.rate), execute: true });
          count += response.done_count;
          from = response.next_offset;
          if (!progress(done(number(count)))) return;
          if (from < end) await new Promise((resolve) => setTimeout(resolve, SECOND_MS));
        }
      }
      reportChange(letters.missing_broker_groups);
    },
    success: () => done(number(count)),
    onDone,
  });
}

/** Opens the dialog that redrives or purges the dead letters in `rows`. */
function processRows(verb, group, rows, onDone) {
  /** Sends one request for each broker group. Returns the number of messages. */
  const call = async (execute) => {
    let count = 0;
    for (const [broker_group, part] of Map.groupBy(rows, (row) => row.broker_group)) {
      const fields = { broker_group, offsets: part.map((row) => row.offset), execute };
      count += (await processPage(verb, group, fields)).done_count;
    }
    return count;
  };
  const { planned, done, ...texts } = VERBS[verb];
  const impact = async () => {
    const count = await call(false);
    return [h('p', {}, planned(number(count))),
      count < rows.length && h('p', {}, t('Skipped: {0}. They no longer exist, or their topic was deleted, has moved or is compacted.', number(rows.length - count)))];
  };
  const offsets = rows.map(({ broker_group, offset }) => (broker_group ? `${broker_group}:${offset}` : offset)).join(',');
  let count;
  formDialog({
    ...texts,
    title: texts.title(group),
    impact,
    destructive: true,
    command: () => command(`dlq ${verb}`, [group], ...option('--offset', offsets), '--execute'),
    run: async () => {
      count = await call(true);
    },
    success: () => done(number(count)),
    onDone,
  });
}

function browse(group, query) {
  const [keys, toolbar] = [new Set(), h('div', { class: 'toolbar message-selection' })];
  let shown = [];
  const onDone = () => {
    closeDrawer();
    browser.search();
  };
  const buttons = (rows, [redrive, purge], options) => [
    action(redrive, () => processRows('redrive', group, rows, onDone), { icon: 'send', ...options }),
    action(purge, () => processRows('purge', group, rows, onDone), { kind: 'danger', icon: 'trash', ...options }),
  ];
  const onChange = () => {
    const rows = shown.filter((row) => keys.has(rowKey(row)));
    const all = (verb) => () => processAll(verb, group, browser.values(), onDone);
    refill(toolbar,
      h('span', { class: rows.length ? 'grow' : 'grow muted wide-only', role: 'status' }, rows.length ? t('{0} selected', number(rows.length)) : t('Select dead letters to redrive or purge them.')),
      rows.length ? buttons(rows, [t('Redrive selected'), t('Purge selected')], { small: true }) : [
        action(t('Redrive all'), all('redrive'), { icon: 'send', small: true }), action(t('Purge all'), all('purge'), { kind: 'danger', icon: 'trash', small: true }),
      ]);
    toolbar.classList.toggle('active', rows.length > 0);
  };
  /** Only rows of the table can be selected, so that an action never includes a message that the user cannot see. */
  const selection = (rows) => {
    shown = rows;
    const present = new Set(rows.map(rowKey));
    keys.forEach((key) => present.has(key) || keys.delete(key));
    onChange();
    return session.may_change && { keys, onChange, label: (row) => row.system.message_id };
  };
  const browser = messageBrowser(`%DLQ%${group}`, query, { deadLetters: { selection, toolbar, actions: (row) => buttons([row], [t('Redrive'), t('Purge')]) } });
  return browser.elements;
}

function ofGroup(group, query) {
  const content = h('div', { class: 'stack' }, loading());
  // The dead-letter topic is created with the first dead letter. A user who may not list dead letters may still read the topic.
  const mayHaveAny = get('v1/dead-letters').then((it) => it.missing_broker_groups.length > 0 || it.queues.some((queue) => queue.group === group), () => true);
  mayHaveAny.then((isPossible) => content.isConnected && fill(content, isPossible ? browse(group, query)
    : card({}, emptyState({ icon: 'dead-letter', title: t('No dead letters'), text: t('The dead-letter queue of this consumer group is empty.') }))));
  return [
    pageHeader({
      title: group,
      breadcrumbs: [link(t('Dead letters'), 'dead-letters')],
      description: t('Messages that this consumer group rejected, or did not acknowledge in its last attempt.'),
      actions: linkButton(t('Consumer group'), href(['groups', group]), { icon: 'group' }),
    }),
    content,
  ];
}

export function deadLettersPage([group], query) {
  if (group) return ofGroup(group, query);
  const columns = [
    { title: t('Consumer group'), cell: (queue) => link(queue.group, 'dead-letters', queue.group), sort: (queue) => queue.group },
    { title: t('Dead letters'), numeric: true, cell: (queue) => number(queue.count), sort: (queue) => queue.count },
    { title: `${t('Oldest')} (${timeZone()})`, class: 'wide-only', cell: (queue) => time(queue.oldest_stored_ms, { zone: false }), sort: (queue) => queue.oldest_stored_ms },
    { title: `${t('Newest')} (${timeZone()})`, class: 'wide-only', cell: (queue) => time(queue.newest_stored_ms, { zone: false }), sort: (queue) => queue.newest_stored_ms },
  ];
  const empty = { icon: 'dead-letter', title: t('No dead letters'), text: t('A message appears here when a consumer group has used all its delivery attempts.') };
  return [
    pageHeader({ title: t('Dead letters'), description: t('Messages that a consumer group rejected, or did not acknowledge in its last attempt.') }),
    card({ flush: true }, live(() => get('v1/dead-letters'), ({ queues }) => table({ label: t('Dead letters'), columns, rows: queues, empty, sort: { column: 3, descending: true } })).element),
  ];
}
