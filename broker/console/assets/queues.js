// The card with the queues of a topic or consumer group. It starts with one subtotal for each broker group.

import { fill, h, setQuery } from './dom.js';
import { number, queueName } from './format.js';
import { t } from './i18n.js';
import { table } from './table.js';
import { card, segmented } from './ui.js';

const DESTINATION_KINDS = { DESTINATION_KIND_QUEUE: t('JMS queue'), DESTINATION_KIND_TOPIC: t('JMS topic') };

/** Returns the label of a JMS destination's kind, or undefined for the settings of any other topic. */
export const destinationKind = (settings) => DESTINATION_KINDS[settings.destination_kind];

/** Combines the queues of each topic and broker group. It adds up their counts, and keeps the highest time lag. */
function subtotals(queues) {
  const totals = new Map();
  for (const { topic, broker_group, client_id, lag_ms = 0, ...fields } of queues) {
    const key = JSON.stringify([topic, broker_group, client_id]);
    const total = totals.get(key) ?? { topic, broker_group, client_id, lag_ms, queue_count: 0 };
    for (const name of Object.keys(fields).filter((it) => it.endsWith('_count'))) total[name] = (total[name] ?? 0) + fields[name];
    total.queue_count += fields.lite_topic_count || 1;
    total.lag_ms = Math.max(total.lag_ms, lag_ms);
    totals.set(key, total);
  }
  return [...totals.values()];
}

const QUEUE = { title: t('Queue'), cell: (it) => (it.lite_topic_count ? t('{0} lite topics', number(it.lite_topic_count)) : queueName(it)), sort: queueName };
const PRIORITY = { title: t('Priority'), cell: (it) => it.queue_id, sort: (it) => it.queue_id };
const SUBTOTAL = { title: t('Broker group'), cell: (it) => it.broker_group || t('All queues'), sort: (it) => it.broker_group };
const QUEUE_COUNT = { title: t('Queues'), numeric: true, cell: (it) => number(it.queue_count), sort: (it) => it.queue_count };

/**
 * Creates the card. `columns(place, rows)` returns the columns of both views, including `place`, which names the queue or broker group.
 * Only single queues have the columns in `offsets`. The view is stored in the URL.
 * The queues of a JMS destination are its priorities, and need no subtotals, because it has one broker group.
 */
export function queuesCard(queues, { columns, offsets, sort, empty, isDestination }) {
  if (isDestination) {
    const label = t('Priorities');
    const description = t('Each priority has its own queue. Higher priorities are delivered first.');
    return card({ title: label, description, flush: true }, table({ label, rows: queues, columns: [...columns(PRIORITY, queues), ...offsets], sort, empty }));
  }
  const body = h('div');
  const show = (view) => {
    const rows = view ? queues : subtotals(queues);
    const all = view ? [...columns(QUEUE, rows), ...offsets] : [...columns(SUBTOTAL, rows), QUEUE_COUNT];
    fill(body, table({ label: view ? t('Queues') : t('Subtotals'), rows, columns: all, sort, empty, pageSize: 16 }));
  };
  const selected = new URLSearchParams(location.hash.split('?')[1]).get('queues') ?? '';
  const views = segmented(t('Level of detail'), { '': t('Subtotals'), each: t('Each queue') }, selected, (view) => {
    setQuery({ queues: view });
    show(view);
  });
  show(selected);
  return card({ title: t('Queues'), actions: queues.length > 0 && views, flush: true }, body);
}
