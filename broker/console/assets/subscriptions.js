// The Subscriptions page, and the actions on a subscription, which the page of its consumer group shares.

import { get, path, send } from './api.js';
import { command } from './command.js';
import { confirmDelete, formDialog } from './dialog.js';
import { h, link } from './dom.js';
import { bytes, duration, NONE } from './format.js';
import { LAG_COLUMN } from './health.js';
import { t } from './i18n.js';
import { impactPreview } from './impact.js';
import { figure, missingFromPreview, previewCount } from './partial.js';
import { may, withMay } from './permissions.js';
import { table } from './table.js';
import { card, live, menu, pageHeader } from './ui.js';

/**
 * @typedef {{ group: string, topic: string, client_id: string, is_retry: boolean, lag_count: number, lag_ms: number,
 *   may: import('./permissions.js').May }} Subscription
 */

/** @param {Subscription} subscription */
function deleteSubscription({ group, topic }) {
  const url = path`v1/groups/${group}/topics/${topic}`;
  confirmDelete({
    title: t('Delete the subscription to {0}', topic),
    submit: t('Delete subscription'),
    name: topic,
    command: command('subscription delete', [group], '--topic', topic, '--execute'),
    preview: async () => {
      const preview = await send('DELETE', url);
      const freed = t(
        'Messages that will no longer count for the size limit and retention: {0} ({1})',
        previewCount(preview.freed_count, preview),
        bytes(preview.freed_bytes),
      );
      const summary = t(
        'The offsets and pending retries in this topic will be deleted. A running consumer subscribes again.',
      );
      return [impactPreview(preview, summary), h('p', {}, freed)];
    },
    success: t('Subscription deleted'),
    run: async () => void (await send('DELETE', url, { execute: true })),
  });
}

/** @param {Subscription} subscription */
function forgetFilters({ group, topic }) {
  const url = path`v1/groups/${group}/topics/${topic}/forget-filters`;
  formDialog({
    title: t('Forget the unused filters of {0} in {1}', group, topic),
    description: t('Messages that match only a forgotten filter are skipped, instead of becoming dead letters.'),
    submit: t('Forget unused filters'),
    destructive: true,
    command: () => command('subscription forget-filters', [group], '--topic', topic, '--execute'),
    impact: async () => {
      const preview = await send('POST', url);
      /** @type {string[]} */
      const filters = preview.filters;
      return [
        missingFromPreview(preview),
        h('p', {}, t('Filters that will be forgotten: {0}', previewCount(filters.length, preview))),
        filters.map((filter) => h('code', {}, filter)),
      ];
    },
    success: t('Unused filters forgotten'),
    run: async () => void (await send('POST', url, { execute: true })),
  });
}

/**
 * Creates the menu of a subscription. The broker manages those of broadcasting members, retries, JMS queues and
 * temporary consumer groups, which therefore have none.
 * @param {Subscription} it
 */
export const subscriptionMenu = (it) =>
  !(it.client_id || it.is_retry || /^%(QUEUE|SUB|TMP)%/.test(it.group)) &&
  menu(it.topic, [
    it.may('ForgetFilters') && { text: t('Forget unused filters'), icon: 'filter', onclick: () => forgetFilters(it) },
    it.may('DeleteSubscription') && {
      text: t('Delete subscription'),
      icon: 'trash',
      danger: true,
      onclick: () => deleteSubscription(it),
    },
  ]);

/** @type {{ title?: string, class?: string, numeric?: boolean, cell: (it: Subscription) => unknown, sort?: (it: Subscription) => unknown }[]} */
const COLUMNS = [
  {
    title: t('Consumer group'),
    cell: (it) => [link(it.group, 'groups', it.group), it.client_id && h('code', { class: 'subtext' }, it.client_id)],
    sort: (it) => it.group,
  },
  {
    title: t('Topic'),
    cell: (it) => link(it.is_retry ? t('Retries') : it.topic, 'topics', it.topic),
    sort: (it) => it.topic,
  },
  { ...LAG_COLUMN, cell: (it) => figure(it.lag_count), sort: (it) => it.lag_count },
  {
    title: t('Time lag'),
    numeric: true,
    class: 'wide-only',
    cell: (it) => figure(it.lag_ms, (ms) => (ms ? duration(ms) : NONE)),
    sort: (it) => it.lag_ms,
  },
  { class: 'actions', cell: subscriptionMenu },
];

async function load() {
  /** @type {Subscription[]} */
  const rows = (await get('v1/subscriptions')).subscriptions;
  // A user who may change no subscription needs no request for each of them.
  return may('DeleteSubscription')
    ? withMay(rows, ({ topic, group }) => ({ topic, group }))
    : rows.map((row) => ({ ...row, may }));
}

/** @param {Subscription[]} rows */
const subscriptionTable = (rows) =>
  table({
    label: t('Subscriptions'),
    rows,
    columns: COLUMNS,
    sort: { column: 2, descending: true },
    empty: { icon: 'group', title: t('No subscriptions yet') },
  });

export const subscriptionsPage = () => [
  pageHeader({
    title: t('Subscriptions'),
    breadcrumbs: [link(t('Consumer groups'), 'groups')],
    description: t('The topics that each consumer group consumes, with their lag.'),
  }),
  card({ flush: true }, live(load, subscriptionTable).element),
];
