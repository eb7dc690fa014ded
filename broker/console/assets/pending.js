// The Pending page: delayed messages and open transactions, which consumers cannot see yet.

import { get, inBrokerGroup, path, send } from './api.js';
import { command } from './command.js';
import { formDialog } from './dialog.js';
import { h, href, link, setQuery } from './dom.js';
import { duration, number, time, timeZone } from './format.js';
import { t } from './i18n.js';
import { figure } from './partial.js';
import { withMay } from './permissions.js';
import { pager, table, tableFooter } from './table.js';
import { action, card, field, live, menu, pageHeader } from './ui.js';

const topicColumn = { title: t('Topic'), cell: ({ topic }) => link(topic, 'topics', topic), sort: ({ topic }) => topic };
const timeColumn = (title, name) => ({ title: `${title} (${timeZone()})`, class: 'wide-only', cell: (it) => time(it[name], { zone: false }), sort: (it) => it[name] });
const messageLink = (topic, id) => h('a', { href: href(['messages'], { topic, by: 'id', what: id }) }, id);

export const recall = (message, onDone) => formDialog({
  title: t('Recall the message'),
  description: t('The message {0} will never be delivered. This cannot be undone.', message.message_id),
  destructive: true,
  submit: t('Recall'),
  success: t('The message was recalled.'),
  command: () => command('message recall', [message.topic, message.recall_handle]),
  run: async () => void await send('POST', inBrokerGroup(path`v1/topics/${message.topic}/messages/recall`, message.broker_group), { recall_handle: message.recall_handle }),
  onDone,
});

const resolve = ({ topic, transaction_id }, commits) => formDialog({
  title: commits ? t('Commit the transaction') : t('Roll back the transaction'),
  description: commits ? t('The consumers of {0} will receive the message of transaction {1}. This cannot be undone.', topic, transaction_id)
    : t('The consumers of {0} will never receive the message of transaction {1}. This cannot be undone.', topic, transaction_id),
  details: h('p', {}, t('You decide in place of the producer, so first check the outcome of its local transaction.')),
  tone: 'warning',
  destructive: true,
  submit: commits ? t('Commit') : t('Roll back'),
  success: commits ? t('Transaction committed') : t('Transaction rolled back'),
  command: () => command(commits ? 'transaction commit' : 'transaction rollback', [topic, transaction_id]),
  run: async () => void await send('POST', path`v1/topics/${topic}/transactions`, { transaction_id, resolution: commits ? 'COMMIT' : 'ROLLBACK' }),
});

const transactionMenu = (it) => it.may('ResolveTransaction') && menu(it.transaction_id, [
  { text: t('Commit'), icon: 'check', onclick: () => resolve(it, true) },
  { text: t('Roll back'), icon: 'redo', danger: true, onclick: () => resolve(it, false) },
]);

/** Returns a response with what the user may do in the topic of each item of its list `field`. */
const permitted = (field) => async (response) => ({ ...response, [field]: await withMay(response[field], ({ topic }) => ({ topic })) });

function transactionTable({ transactions: rows, total_count: total }) {
  const columns = [
    topicColumn,
    { title: t('Transaction ID'), class: 'mono id', cell: (it) => messageLink(it.topic, it.transaction_id) },
    { title: t('Open for'), numeric: true, cell: (it) => duration(it.pending_ms), sort: (it) => it.pending_ms },
    { title: t('Checks'), class: 'wide-only', numeric: true, cell: (it) => it.checks, sort: (it) => it.checks },
    { ...timeColumn(t('Next check'), 'next_check_ms'), cell: (it) => (it.is_expired && !it.next_check_ms ? t('None; waits for a decision') : [it.is_expired && `${t('Expired; kept until')} `, time(it.next_check_ms, { zone: false })]) },
    { title: t('Producer'), class: 'wide-only mono', cell: (it) => it.born_host, sort: (it) => it.born_host },
    { class: 'actions', cell: transactionMenu },
  ];
  return [
    table({ label: t('Open transactions'), columns, rows, sort: { column: 2, descending: true }, empty: { icon: 'check', text: t('Every producer has committed or rolled back.') } }),
    total > rows.length && tableFooter(t('The oldest {0} of {1}', number(rows.length), figure(total))),
  ];
}

export function pendingPage(_, query) {
  let topic = query.get('topic') ?? '';
  /** The start cursors of the pages of delayed messages, from the second one to the current one. */
  const starts = [];
  const turn = (step) => () => {
    step();
    delayed.refresh();
  };
  const columns = [
    topicColumn,
    { title: t('Message ID'), class: 'mono id', cell: (it) => messageLink(it.topic, it.message_id) },
    timeColumn(t('Stored at'), 'stored_ms'),
    timeColumn(t('Due'), 'due_ms'),
    { title: t('Due in'), numeric: true, cell: (it) => duration(Math.max(it.due_ms - Date.now(), 0)) },
    { class: 'actions', cell: (it) => it.may('RecallDelayed') && action(t('Recall'), () => recall(it, delayed.refresh), { kind: 'ghost danger', small: true, subject: it.message_id }) },
  ];
  const delayed = live(() => get('v1/delayed', { topic, after: starts.at(-1) }).then(permitted('messages')), ({ messages: rows, next, stopped_at_ms: stopped }) => [
    table({ label: t('Delayed messages'), columns, rows, pageSize: Infinity, sort: { column: 3 }, empty: { icon: 'clock', text: t('No delayed messages are waiting here.') } }),
    (Boolean(next) || starts.length > 0) && pager({
      text: next && [t('More messages may be due from'), ' ', time(stopped)],
      onPrevious: starts.length > 0 && turn(() => starts.pop()),
      onNext: Boolean(next) && turn(() => starts.at(-1) === next || starts.push(next)),
    }),
  ]);
  const transactions = live(() => get('v1/transactions', { topic }).then(permitted('transactions')), transactionTable);
  const onsubmit = (event) => {
    event.preventDefault();
    topic = filter.elements.topic.value.trim();
    setQuery({ topic });
    starts.length = 0;
    delayed.refresh();
    transactions.refresh();
  };
  const filter = h('form', { onsubmit, onsearch: onsubmit, class: 'toolbar' },
    field('topic', { label: t('Filter by topic'), placeholder: t('Filter by topic'), type: 'search', hideLabel: true, value: topic }));
  return [
    pageHeader({ title: t('Pending'), description: t('Messages that are stored, but that consumers cannot see yet.') }),
    card({ flush: true }, filter),
    card({ title: t('Open transactions'), description: t('Waiting for the producer to commit or roll back'), flush: true }, transactions.element),
    card({ title: t('Delayed messages'), description: t('Waiting for their delivery time'), flush: true }, delayed.element),
  ];
}
