// The Dead letters page: the consumer groups that have any, and the browser that redrives and purges them.

import { get, inBrokerGroup, lookUp, path, reportChange, send } from './api.js';
import { command, option } from './command.js';
import { closeDrawer, formDialog } from './dialog.js';
import { fill, h, href, link, refill } from './dom.js';
import { number, SECOND_MS, time, timeZone } from './format.js';
import { t } from './i18n.js';
import { messageBrowser, rowKey } from './message-table.js';
import { figure, missingFromPreview, previewCount } from './partial.js';
import { mayOn } from './permissions.js';
import { table } from './table.js';
import { action, card, emptyState, errorNotice, linkButton, live, loading, notice, pageHeader } from './ui.js';

/** The maximum number of dead letters that one request examines. */
const PAGE_MAX = 1000;

const VERBS = {
  redrive: {
    url: (group) => path`v1/dead-letters/${group}/redrive`,
    title: (group) => t('Redrive dead letters of {0}', group),
    tone: 'info',
    submit: t('Redrive'),
    description: t('The dead letters return to their original topics. Only this consumer group receives them.'),
    planned: (count) => t('Dead letters that will be redriven: {0}', count),
    done: (count) => t('Dead letters redriven: {0}', count),
  },
  purge: {
    url: (group) => path`v1/dead-letters/${group}/purge`,
    title: (group) => t('Purge dead letters of {0}', group),
    tone: 'danger',
    submit: t('Purge'),
    description: t('The dead letters will be deleted permanently. This cannot be undone.'),
    planned: (count) => t('Dead letters that will be deleted permanently: {0}', count),
    done: (count) => t('Dead letters purged: {0}', count),
  },
};

/** Redrives or purges one page of dead letters, or previews that. */
const processPage = (verb, group, { broker_group, ...fields }) => send('POST', inBrokerGroup(VERBS[verb].url(group), broker_group), fields);

/** Says how many matching dead letters a redrive leaves in the queue. `count` is formatted. */
const undeliverableText = (count) => t('Dead letters that cannot be redriven, because their topic was deleted, has moved or is compacted: {0}', count);

/** Reports what a redrive or a purge has done, and what it has left. */
const resultText = (verb, { done, undeliverable }) => [VERBS[verb].done(number(done)), undeliverable > 0 && undeliverableText(number(undeliverable))].filter(Boolean).join(' · ');

/** Opens the dialog that redrives or purges all dead letters that match a filter, at a limited rate. */
function processAll(verb, group, { by, what, from, to }, onDone) {
  const call = ({ topic, tags }, others) => processPage(verb, group, { topic, filter: tags && { type: 'TAG', expression: tags }, ...others });
  const { planned, ...texts } = VERBS[verb];
  const sum = { done: 0, undeliverable: 0 };
  let plan;
  const report = () => resultText(verb, sum);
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
      plan = await call(values);
      const bounded = (value) => previewCount(value, plan, { isLower: plan.unscanned_count > 0 });
      return [missingFromPreview(plan), h('p', {}, planned(bounded(plan.done_count))),
        plan.undeliverable_count > 0 && h('p', {}, undeliverableText(bounded(plan.undeliverable_count))),
        plan.unscanned_count > 0 && h('p', {}, t('Up to {0} more were not examined. Those that match are included too.', number(plan.unscanned_count)))];
    },
    run: async (values, progress, closed) => {
      // A repeated run meets the undeliverable ones again.
      sum.undeliverable = 0;
      // The preview has fixed the end offsets, so that later dead letters are neither purged unseen nor redriven twice.
      for (const [broker_group, end] of Object.entries(plan.end_offsets)) {
        for (let from = 0; from < end;) {
          if (!progress(report())) return;
          const response = await call(values, { broker_group, from_offset: from, to_offset: end, count: Number(values.rate), execute: true });
          sum.done += response.done_count;
          sum.undeliverable += response.undeliverable_count;
          from = response.next_offset;
          progress(report());
          if (from < end) await Promise.race([closed, new Promise((resolve) => setTimeout(resolve, SECOND_MS))]);
        }
      }
      reportChange(plan.missing_broker_groups);
    },
    success: report,
    stopped: () => `${t('Stopped')} · ${report()}`,
    onDone,
  });
}

/** Opens the dialog that redrives or purges the dead letters in `rows`. */
function processRows(verb, group, rows, onDone) {
  /** Sends one request for each broker group and page, while `proceeds(sum)`. Returns the sum of their counts. */
  const call = async (execute, proceeds = () => true) => {
    const sum = { done: 0, undeliverable: 0 };
    for (const [broker_group, part] of Map.groupBy(rows, (row) => row.broker_group)) {
      for (let from = 0; from < part.length && proceeds(sum); from += PAGE_MAX) {
        const response = await processPage(verb, group, { broker_group, offsets: part.slice(from, from + PAGE_MAX).map((row) => row.offset), execute });
        sum.done += response.done_count;
        sum.undeliverable += response.undeliverable_count;
      }
    }
    return sum;
  };
  const { planned, ...texts } = VERBS[verb];
  const impact = async () => {
    const sum = await call(false);
    const gone = rows.length - sum.done - sum.undeliverable;
    return [h('p', {}, planned(number(sum.done))), sum.undeliverable > 0 && h('p', {}, undeliverableText(number(sum.undeliverable))),
      gone > 0 && h('p', {}, t('Dead letters that no longer exist: {0}', number(gone)))];
  };
  const offsets = rows.map(({ broker_group, offset }) => (broker_group ? `${broker_group}:${offset}` : offset)).join(',');
  let result;
  formDialog({
    ...texts,
    title: texts.title(group),
    impact,
    destructive: true,
    command: () => command(`dlq ${verb}`, [group], ...option('--offset', offsets), '--execute'),
    run: async (_, progress) => {
      result = resultText(verb, await call(true, (sum) => progress(resultText(verb, sum))));
    },
    success: () => result,
    stopped: () => `${t('Stopped')} · ${result}`,
    onDone,
  });
}

/** `blocked` is the reason why no dead letter can be redriven, if there is one. */
function browse(group, query, may, blocked) {
  const mayRedrive = may('RedriveDeadLetters');
  const mayPurge = may('PurgeDeadLetters');
  const [keys, toolbar] = [new Set(), h('div', { class: 'toolbar message-selection' })];
  let shown = [];
  const onDone = () => {
    closeDrawer();
    browser.search();
  };
  const buttons = (rows, [redrive, purge], options) => [
    mayRedrive && action(redrive, () => processRows('redrive', group, rows, onDone), { icon: 'send', blocked, ...options }),
    mayPurge && action(purge, () => processRows('purge', group, rows, onDone), { kind: 'danger', icon: 'trash', ...options }),
  ];
  const onChange = () => {
    const rows = shown.filter((row) => keys.has(rowKey(row)));
    const all = (verb) => () => processAll(verb, group, browser.values(), onDone);
    refill(toolbar,
      h('span', { class: rows.length ? 'grow' : 'grow muted wide-only', role: 'status' }, rows.length ? t('{0} selected', number(rows.length)) : t('Select dead letters to redrive or purge them.')),
      rows.length ? buttons(rows, [t('Redrive selected'), t('Purge selected')], { small: true }) : [
        mayRedrive && action(t('Redrive all'), all('redrive'), { icon: 'send', small: true, blocked }),
        mayPurge && action(t('Purge all'), all('purge'), { kind: 'danger', icon: 'trash', small: true }),
      ]);
    toolbar.classList.toggle('active', rows.length > 0);
  };
  /** Only rows of the table can be selected, so that an action never includes a message that the user cannot see. */
  const selection = (rows) => {
    shown = rows;
    const present = new Set(rows.map(rowKey));
    keys.forEach((key) => present.has(key) || keys.delete(key));
    onChange();
    return (mayRedrive || mayPurge) && { keys, onChange, label: (row) => row.system.message_id };
  };
  const browser = messageBrowser(`%DLQ%${group}`, query, { deadLetters: { selection, toolbar: (mayRedrive || mayPurge) && toolbar, actions: (row) => buttons([row], [t('Redrive'), t('Purge')]) } });
  return [blocked && notice(blocked, 'warning'), browser.elements];
}

function ofGroup(group, query) {
  const content = h('div', { class: 'stack' }, loading());
  // The dead-letter topic is created with the first dead letter. A user who may not list dead letters may still read the topic.
  const listed = lookUp('v1/dead-letters').then((it) => {
    const queue = it.queues.find((row) => row.group === group);
    return { mayExist: Boolean(queue) || it.missing_broker_groups.length > 0, isGroupDeleted: queue?.is_group_deleted };
  }, () => ({ mayExist: true, isGroupDeleted: false }));
  Promise.all([listed, mayOn({ group })]).then(([{ mayExist, isGroupDeleted }, may]) => content.isConnected && fill(content, mayExist
    ? browse(group, query, may, isGroupDeleted && t('This consumer group was deleted. To redrive its dead letters, create it again.'))
    : card({}, emptyState({ icon: 'dead-letter', title: t('No dead letters'), text: t('The dead-letter queue of this consumer group is empty.') }))),
  (error) => fill(content, errorNotice(error)));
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
    { title: t('Dead letters'), numeric: true, cell: (queue) => figure(queue.count), sort: (queue) => queue.count },
    { title: `${t('Oldest')} (${timeZone()})`, class: 'wide-only', cell: (queue) => time(queue.oldest_stored_ms, { zone: false }), sort: (queue) => queue.oldest_stored_ms },
    { title: `${t('Newest')} (${timeZone()})`, class: 'wide-only', cell: (queue) => time(queue.newest_stored_ms, { zone: false }), sort: (queue) => queue.newest_stored_ms },
  ];
  const empty = { icon: 'dead-letter', title: t('No dead letters'), text: t('A message appears here when a consumer group has used all its delivery attempts.') };
  return [
    pageHeader({ title: t('Dead letters'), description: t('Messages that a consumer group rejected, or did not acknowledge in its last attempt.') }),
    card({ flush: true }, live(() => get('v1/dead-letters'), ({ queues }) => table({ label: t('Dead letters'), columns, rows: queues, empty, sort: { column: 3, descending: true } })).element),
  ];
}
