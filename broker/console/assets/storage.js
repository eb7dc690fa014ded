// The card that shows why the log of each broker group is not shrinking.

import { get } from './api.js';
import { h, link, refill } from './dom.js';
import { bytes, NONE } from './format.js';
import { t } from './i18n.js';
import { table } from './table.js';
import { card, poll, status } from './ui.js';

// Each refresh makes the leaders measure all their topics.
const REFRESH_MS = 15_000;

const HOLDERS = {
  SUBSCRIPTION: t('Consumer group'),
  DEAD_LETTERS: t('Dead letters'),
  NO_SUBSCRIPTION: t('Its first subscription'),
  RETENTION: t('Its own retention'),
  PENDING: t('Delayed messages and open transactions'),
  COMPACTION: t('The latest message of each key'),
  MOVE: t('Its unfinished move'),
  DELETION: t('A restore after its deletion'),
  MISSING_BROKER_GROUP: t('A broker group that does not respond'),
};

function holder({ kind, consumer_group: group, bytes: size }, _, all) {
  const name = [HOLDERS[kind], group && [' ', link(group, kind === 'DEAD_LETTERS' ? 'dead-letters' : 'groups', group)]];
  return h('p', {}, name, all.length > 1 && h('span', { class: 'muted' }, ` (${bytes(size)})`));
}

const overlapNote = (holders) => holders.filter((it) => it.kind === 'SUBSCRIPTION').length > 1
  && h('p', { class: 'subtext' }, t('A message is freed only when all these groups are past it.'));

const storageCard = (storage) => card({
  title: [t('Disk usage of {0}', storage.broker_group), storage.block_reason && status(t('Sends are rejected'), 'danger')],
  actions: h('span', { class: 'caption' },
    t('Log: {0}, live: {1}, reclaimable: {2}', bytes(storage.log_bytes), bytes(storage.live_bytes), bytes(storage.reclaimable_bytes)),
    ' · ', t('State store: {0}, snapshots: {1}', bytes(storage.state_store_bytes), bytes(storage.snapshot_bytes))),
  flush: true,
}, table({
  label: t('Disk usage of {0}', storage.broker_group),
  rows: storage.topics,
  pageSize: 10,
  empty: t('No topic stores messages.'),
  isComplete: true,
  columns: [
    { title: t('Topic'), class: 'truncate', cell: ({ topic }) => link(topic, 'topics', topic) },
    { title: t('Live bytes'), help: t('These messages stay even if a disk is full.'), numeric: true, cell: (it) => bytes(it.live_bytes) },
    {
      title: t('Reclaimable bytes'),
      help: t('These messages are deleted after the retention time, or earlier if space is short.'),
      numeric: true,
      class: 'wide-only',
      cell: (it) => bytes(it.reclaimable_bytes),
    },
    { title: t('Kept for'), class: 'narrow-wrap', cell: ({ holders }) => (holders.length > 0 ? [holders.map(holder), overlapNote(holders)] : NONE) },
  ],
}));

/** Creates a section with one card per broker group. It shows no errors, so that its page works during an outage. */
export function storageSection() {
  const element = h('div', { class: 'live' });
  poll(element, async () => {
    const described = await get('v1/cluster/storage').catch(() => ({ broker_groups: [] }));
    refill(element, described.broker_groups.map(storageCard));
  }, REFRESH_MS);
  return element;
}
