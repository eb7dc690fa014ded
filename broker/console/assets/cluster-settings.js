// The Cluster settings page: the settings that all broker groups share, and the dialogs that pin and unpin them.

import { get, path, send, session } from './api.js';
import { command } from './command.js';
import { formDialog } from './dialog.js';
import { h } from './dom.js';
import { number } from './format.js';
import { t } from './i18n.js';
import { may } from './permissions.js';
import { COUNT, DURATION, DURATIONS, SIZE, SWITCH } from './setting-values.js';
import { table } from './table.js';
import { badge, card, live, menu, notice, pageHeader, prose } from './ui.js';

const URL = 'v1/cluster/settings';

/** @typedef {import('./setting-values.js').ValueType} ValueType */
/** @typedef {{ key: string, field: string, type: ValueType, text: string, source?: string, description?: string }} Row */
/** @typedef {Record<string, any>} Settings The message `ClusterSettings` of the API. */

/**
 * The field of the API and the type of each setting, by its name in the configuration file.
 * @type {Record<string, [string, ValueType]>}
 */
const SETTINGS = {
  retention: ['retention_ms', DURATION],
  retention_size: ['retention_bytes', SIZE],
  expire_unconsumed: ['expire_unconsumed', SWITCH],
  message_size_max: ['message_bytes_max', SIZE],
  auto_create_topics: ['auto_create_topics', SWITCH],
  auto_create_groups: ['auto_create_groups', SWITCH],
  delay_max: ['delay_max_ms', DURATION],
  delay_levels: ['delay_levels_ms', DURATIONS],
  transaction_timeout: ['transaction_timeout_ms', DURATION],
  transaction_check_interval: ['transaction_check_interval_ms', DURATION],
  transaction_check_max: ['transaction_check_max', COUNT],
  require_auth: ['require_auth', SWITCH],
  signature_age_max: ['signature_age_max_ms', DURATION],
  amqp_plaintext_passwords: ['amqp_plaintext_passwords', SWITCH],
};

/** @param {string} key */
export const isClusterWide = (key) => Object.hasOwn(SETTINGS, key);

/** @type {(previous: Settings, next: Settings) => (string | false)[]} */
function risks(previous, next) {
  // A limit of 0 means no limit.
  const shrinks = (/** @type {string} */ field) => (next[field] || Infinity) < (previous[field] || Infinity);
  const age = DURATION.format(next.retention_ms);
  const expiresMore = next.expire_unconsumed && !previous.expire_unconsumed && next.retention_ms > 0;
  const expired = next.expire_unconsumed
    ? t(
        'Messages and dead letters older than {0} will be deleted even if they are unconsumed, except in topics with their own retention.',
        age,
      )
    : t(
        'Consumed messages older than {0}, and those of topics without a subscription, will be deleted, except in topics with their own retention.',
        age,
      );
  return [
    (shrinks('retention_ms') || expiresMore) && expired,
    shrinks('retention_bytes') &&
      t('The oldest messages will be deleted wherever a log exceeds {0}.', SIZE.format(next.retention_bytes)),
    next.require_auth && !previous.require_auth && t('Clients without valid keys will be rejected.'),
    previous.require_auth && !next.require_auth && t('Users and policies will no longer be enforced.'),
  ];
}

/**
 * Renders the server's preview of a request.
 * @type {(row: Row, request: object) => Promise<unknown[]>}
 */
async function preview({ key, field, type }, request) {
  const { previous, settings, exposed_topic_count: exposed } = await send('PATCH', URL, request);
  const before = type.format(previous[field]);
  const after = type.format(settings[field]);
  const warnings = [
    ...risks(previous, settings),
    exposed > 0 && t('Topics that will lose their protection from retention_size: {0}', number(exposed)),
  ];
  return [
    h(
      'p',
      {},
      before === after ? t('{0} stays {1}.', key, after) : t('{0} changes from {1} to {2}.', key, before, after),
    ),
    warnings.map((text) => text && notice(text, 'danger')),
  ];
}

/** @param {Row} row */
function pin(row) {
  const { key, field, type, text } = row;
  /** @param {{ value: string }} values */
  const request = ({ value }) => ({ settings: { [field]: type.parse(value) } });
  /** @param {string} value */
  const check = (value) => type.parse(value) === undefined && type.input.hint;
  formDialog({
    title: t('Change {0}', key),
    description: t('The value applies to all broker groups, and overrides their configuration until you unpin it.'),
    details: h('p', {}, prose(row.description)),
    submit: t('Change and pin'),
    fields: { value: { label: t('Value'), value: text, check, ...type.input } },
    command: (/** @type {{ value: string }} */ { value }, /** @type {string | undefined} */ execute) =>
      command('config set', [key, check(value) ? 'VALUE' : type.format(type.parse(value))], execute),
    preview: (/** @type {{ value: string }} */ values) => preview(row, request(values)),
    success: t('The setting was changed.'),
    run: async (/** @type {{ value: string }} */ values) => {
      await send('PATCH', URL, { ...request(values), execute: true });
      // The session depends on whether access control is on.
      if (key === 'require_auth') location.reload();
    },
  });
}

/** @param {Row} row */
const unpin = (row) =>
  formDialog({
    title: t('Unpin {0}', row.key),
    description: t('The setting returns to the value that the founding broker group has last configured.'),
    submit: t('Unpin'),
    destructive: true,
    command: () => command('config unset', [row.key], '--execute'),
    impact: () => preview(row, { unset: [row.key] }),
    success: t('The setting was unpinned.'),
    run: async () => void (await send('PATCH', URL, { unset: [row.key], execute: true })),
  });

/** @param {Row} row */
const actions = (row) =>
  may('UpdateClusterSettings') &&
  menu(row.key, [
    { text: t('Change and pin'), icon: 'edit', onclick: () => pin(row) },
    row.source === 'PINNED' && { text: t('Unpin'), icon: 'redo', onclick: () => unpin(row) },
  ]);

/** @type {{ title?: string, class: string, cell: (row: Row) => unknown }[]} */
const COLUMNS = [
  {
    title: t('Setting'),
    class: 'wrap setting',
    cell: (row) => [h('span', { class: 'mono' }, row.key), h('span', { class: 'subtext' }, prose(row.description))],
  },
  {
    title: t('Value'),
    class: 'wrap setting',
    cell: (row) => [
      h('span', { class: 'mono' }, row.text),
      ' ',
      row.source === 'PINNED' && badge(t('Pinned'), 'accent'),
    ],
  },
  { class: 'actions', cell: actions },
];

/** @returns {Promise<Row[]>} */
async function load() {
  // Only the settings of a node have a source and a description.
  const [values, node] = await Promise.all([get(URL), get(path`v1/cluster/nodes/${session.node_id}/settings`)]);
  return Object.entries(SETTINGS).map(([key, [field, type]]) => {
    const { source, description } = node.settings.find((/** @type {Row} */ it) => it.key === key) ?? {};
    return { key, field, type, text: type.format(values[field]), source, description };
  });
}

/** @param {Row[]} rows */
const settingsTable = (rows) => table({ label: t('Cluster settings'), rows, columns: COLUMNS });

export const clusterSettingsPage = () => [
  pageHeader({
    title: t('Cluster settings'),
    description: t('The settings that all broker groups share. A change needs no restart, and survives one.'),
  }),
  card({ flush: true }, live(load, settingsTable).element),
];
