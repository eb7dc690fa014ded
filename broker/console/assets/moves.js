// The card that shows the unfinished topic moves and the draining broker groups, and the dialogs that start and cancel a move.

import { get, lookUp, path, send } from './api.js';
import { command, option } from './command.js';
import { formDialog, ifChanged, toast } from './dialog.js';
import { h, link, refill } from './dom.js';
import { bytes, NONE, number } from './format.js';
import { t } from './i18n.js';
import { missingFromPreview } from './partial.js';
import { may } from './permissions.js';
import { table } from './table.js';
import { action, badge, card, meter, notice, poll, prose, status } from './ui.js';

const MIB = 1 << 20;

/** Formats a rate in MiB per second as a size for the command line, which accepts no fractions. */
const rateOption = (mib) => mib && (Number.isInteger(Number(mib)) ? `${Number(mib)}MiB` : `${Math.ceil(mib * MIB)}B`);
const isSwitching = ({ phase }) => phase && !phase.endsWith('COPYING');

/** Renders the moves of a plan, and the effects that applications can notice. */
const planPreview = (plan) => [
  missingFromPreview(plan),
  plan.moves.length === 0 ? h('p', {}, t('The topic is already stored in these broker groups, so no data moves.')) : table({
    label: t('Planned moves'),
    rows: plan.moves,
    columns: [
      { title: t('From broker group'), cell: (it) => it.source || t('(new queues)') },
      { title: t('To broker group'), cell: (it) => it.target },
      { title: t('Size'), numeric: true, cell: (it) => bytes(it.bytes) },
    ],
  }),
  plan.moves.some((it) => it.may_reorder)
    && notice(t('The list of queues changes, which can reorder messages that a queue selector or a message group outside a FIFO topic keeps in order.'), 'warning'),
  plan.moves.some((it) => it.pulling_groups.length > 0)
    && notice(t('A pull consumer that keeps its first list of queues gets no message from the new queues until you restart it. Check these consumer groups: {0}',
      [...new Set(plan.moves.flatMap((it) => it.pulling_groups))].join(', ')), 'warning'),
  plan.moves.some((it) => it.source)
    && h('p', {}, t('Broadcasting remoting consumers have no offsets for moved queues. For 24 hours, they start at the oldest message and receive duplicates, and later they can skip their backlog.')),
];

export async function moveTopic({ name, broker_groups: placement, is_pinned: wasPinned }) {
  const cluster = await lookUp('v1/cluster/broker-groups').catch((error) => toast(error.message, 'danger'));
  if (!cluster) return;
  const available = cluster.broker_groups.filter((it) => !it.is_draining).map((it) => it.name);
  const pinChange = ({ pin }) => ifChanged(Boolean(pin), wasPinned);
  const call = (values, execute) => send('POST', path`v1/topics/${name}/move`, {
    targets: values.targets, bytes_per_second: values.rate && Math.ceil(values.rate * MIB), is_pinned: pinChange(values), execute,
  });
  formDialog({
    title: t('Move topic {0}', name),
    description: t('Clients keep running. Their requests pause during the switchover, and consumers can receive duplicates.'),
    submit: t('Start move'),
    fields: {
      targets: { label: t('Broker groups that store the topic afterwards'), choices: [...new Set([...placement, ...available])].sort(), value: placement },
      rate: { label: t('Copy rate limit (MiB/s)'), type: 'number', min: 0, step: 'any', optional: true, placeholder: '64', hint: t('0 means no limit.') },
      pin: { label: t('Pin the topic, so that a rebalance does not move it'), type: 'checkbox', value: wasPinned },
    },
    isValid: ({ targets }) => targets.length > 0,
    command: (values, execute) => command('topic move', [name], '--to', values.targets.join() || 'NAME', ...option('--rate', rateOption(values.rate)),
      { true: '--pin', false: '--unpin' }[pinChange(values)], execute),
    preview: async (values) => planPreview(await call(values, false)),
    success: ({ targets }) => (targets.join() === placement.join() ? t('Topic updated') : t('The move has started.')),
    run: async (values) => void await call(values, true),
  });
}

const cancelMove = (topic) => formDialog({
  title: t('Cancel the move of {0}', topic),
  description: t('The topic stays where it is, and the partial copy is deleted. A move that has started to switch over still completes.'),
  submit: t('Cancel move'),
  dismiss: t('Keep moving'),
  command: () => command('topic move', [topic], '--cancel'),
  success: t('The move is being cancelled.'),
  run: async () => {
    const plan = await send('POST', path`v1/topics/${topic}/move`, { cancel: true, execute: true });
    const { moves } = await get('v1/cluster/moves', { topic });
    if (plan.moves.length === 0 || moves.some(isSwitching)) throw new Error(t('It is too late to cancel this move. Move the topic back once the move has ended.'));
  },
});

function moveStatus({ phase, is_cancelled, error }) {
  if (error) return [status(t('Move failing'), 'danger'), h('p', { class: 'muted small' }, prose(error))];
  if (isSwitching({ phase })) return status(t('Switching over'), 'info');
  if (is_cancelled) return status(t('Cancelling'), 'warning');
  return phase ? status(t('Copying'), 'info') : status(t('Waiting to move'));
}

function progress({ copied_bytes: copied, bytes: total }) {
  return total ? meter(t('{0} of {1}', bytes(copied), bytes(total)), Math.min(copied, total), total) : NONE;
}

const movesCard = ({ moves, move_count }, draining) => card({
  title: [t('Topic moves'), badge(number(move_count))],
  actions: draining.map((name) => status(`${t('Draining')}: ${name}`, 'warning')),
  flush: true,
}, table({
  label: t('Topic moves'),
  rows: moves,
  pageSize: 10,
  empty: t('No topic is moving.'),
  columns: [
    { title: t('Topic'), class: 'truncate', cell: ({ topic }) => link(topic, 'topics', topic) },
    { title: t('Broker groups'), class: 'wide-only', cell: ({ source, target }) => `${source} → ${target}` },
    { title: t('Status'), cell: moveStatus },
    { title: t('Progress'), numeric: true, cell: progress },
    may('MoveTopic') && {
      class: 'actions',
      cell: (it) => !it.is_cancelled && !isSwitching(it) && action(t('Cancel move'), () => cancelMove(it.topic), { small: true, subject: it.topic }),
    },
  ],
}));

/**
 * Creates a section with the moves of `topic`, or with all moves and drains. It is empty if there are none.
 * It polls separately and shows no errors, so that the rest of the page works during an outage.
 */
export function movesSection(topic) {
  const element = h('div', { class: 'live' });
  poll(element, async () => {
    const listed = await get('v1/cluster/moves', { topic }).catch(() => ({ moves: [], draining_broker_groups: [] }));
    const draining = topic ? [] : listed.draining_broker_groups;
    refill(element, listed.moves.length + draining.length > 0 && movesCard(listed, draining));
  });
  return element;
}
