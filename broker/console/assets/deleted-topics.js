// The Deleted topics page, and the dialog that restores a topic.

import { get, lookUp, path, send } from './api.js';
import { command, option } from './command.js';
import { formDialog, ifChanged, toast } from './dialog.js';
import { href, link } from './dom.js';
import { bytes, time } from './format.js';
import { t } from './i18n.js';
import { figure } from './partial.js';
import { mayOn, withMay } from './permissions.js';
import { table } from './table.js';
import { action, card, live, pageHeader } from './ui.js';

/** @typedef {{ name: string, deleted_ms: number, purged_ms: number, stored_bytes: number }} DeletedTopic */
/** @typedef {DeletedTopic & { may: import('./permissions.js').May, isNewest: boolean }} Row */

/** @param {string} name */
async function exists(name) {
  // The page starts just before the name, so that other names that contain it cannot displace it.
  const { topics } = await lookUp('v1/topics', { search: name, after: name.slice(0, -1), count: 100 });
  return topics.some((/** @type {{ name: string }} */ topic) => topic.name === name);
}

/**
 * @param {string} deleted The name that the topic had.
 * @param {boolean} isTaken Whether another topic has that name now.
 */
function restoreDialog(deleted, isTaken) {
  const isDeadLetters = deleted.startsWith('%DLQ%');
  const name = {
    label: t('Restore as'),
    value: isTaken ? '' : deleted,
    hint: isTaken && t('The name {0} is in use again, so the topic needs another one.', deleted),
  };
  formDialog({
    title: t('Restore topic {0}', deleted),
    description: isDeadLetters
      ? t('The dead letters return to the dead-letter queue of their consumer group, after any newer ones.')
      : t('The topic returns with the messages that retention has kept, and the offsets of its consumer groups.'),
    submit: t('Restore'),
    fields: isDeadLetters ? {} : { name },
    isValid: ({ name = deleted }) => !isTaken || name !== deleted,
    command: ({ name = deleted }) =>
      command('topic undelete', [deleted], ...option('--as', ifChanged(name || 'NAME', deleted))),
    success: t('Topic restored'),
    run: async ({ name = deleted }) => {
      await send('POST', path`v1/topics/${name}/undelete`, { deleted_name: deleted });
      return href(['topics', name]);
    },
  });
}

/** @type {(name: string, blocked?: string | false) => HTMLElement} */
function restoreButton(name, blocked) {
  const open = () =>
    exists(name).then(
      (isTaken) => restoreDialog(name, isTaken),
      (error) => toast(error.message, 'danger'),
    );
  return action(t('Restore'), open, { icon: 'redo', small: true, subject: name, blocked });
}

/**
 * Throws `error`. If it says that the topic `name` does not exist, and that topic can be restored, it says this instead.
 * @type {(error: Error & { status?: number }, name: string) => Promise<never>}
 */
export async function explainIfDeleted(error, name) {
  /** @type {DeletedTopic[]} */
  const topics = error.status === 404 ? (await lookUp('v1/deleted-topics')).topics : [];
  if (!topics.some((it) => it.name === name)) throw error;
  const may = await mayOn({ topic: name });
  throw Object.assign(error, {
    message: t('The topic {0} was deleted, and can still be restored.', name),
    remedy: may('UndeleteTopic') && restoreButton(name),
  });
}

/** @type {{ title?: string, class?: string, numeric?: boolean, cell: (it: Row) => unknown, sort?: (it: Row) => unknown }[]} */
const COLUMNS = [
  { title: t('Name'), class: 'name', cell: (it) => it.name, sort: (it) => it.name },
  { title: t('Deleted at'), class: 'wide-only', cell: (it) => time(it.deleted_ms), sort: (it) => it.deleted_ms },
  {
    title: t('Restorable until'),
    class: 'wide-only',
    cell: (it) => (it.purged_ms ? time(it.purged_ms) : t('Quarantined, without a time limit')),
  },
  { title: t('Size'), numeric: true, cell: (it) => figure(it.stored_bytes, bytes), sort: (it) => it.stored_bytes },
  {
    class: 'actions',
    cell: (it) =>
      it.may('UndeleteTopic') &&
      restoreButton(it.name, !it.isNewest && t('Restore the topic of this name that was deleted later first.')),
  },
];

async function load() {
  /** @type {DeletedTopic[]} */
  const topics = (await get('v1/deleted-topics')).topics;
  const byName = Map.groupBy(topics, (it) => it.name);
  const rows = topics.map((it) => ({ ...it, isNewest: byName.get(it.name)?.[0] === it }));
  return withMay(rows, (it) => ({ topic: it.name }));
}

/** @param {Row[]} rows */
const deletedTable = (rows) =>
  table({
    label: t('Deleted topics'),
    rows,
    columns: COLUMNS,
    sort: { column: 1, descending: true },
    empty: { icon: 'trash', title: t('No deleted topics') },
  });

export const deletedTopicsPage = () => [
  pageHeader({
    title: t('Deleted topics'),
    breadcrumbs: [link(t('Topics'), 'topics')],
    description: t('A deleted topic can be restored until the broker purges it.'),
  }),
  card({ flush: true }, live(load, deletedTable).element),
];
