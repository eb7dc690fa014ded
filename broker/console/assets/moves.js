// The card that shows the unfinished topic moves and the draining broker groups.

import { get } from './api.js';
import { h, link, refill } from './dom.js';
import { bytes, NONE, number } from './format.js';
import { t } from './i18n.js';
import { table } from './table.js';
import { badge, card, meter, poll, status } from './ui.js';

function moveStatus({ phase, is_cancelled, error }) {
  if (error) return [status(t('Move failing'), 'danger'), h('p', { class: 'muted small' }, error)];
  if (phase && !phase.endsWith('COPYING')) return status(t('Switching over'), 'info');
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
