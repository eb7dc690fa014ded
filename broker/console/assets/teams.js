// The Teams page: the prefix and the administrators of each team, and what it uses of its limits.

import { get, path, send } from './api.js';
import { command, option, repeatedOption } from './command.js';
import { confirmDelete, formDialog, ifChanged, splitList } from './dialog.js';
import { h } from './dom.js';
import { byteRate, bytes, duration, HOUR_MS, NONE, number } from './format.js';
import { t } from './i18n.js';
import { figure } from './partial.js';
import { may } from './permissions.js';
import { table } from './table.js';
import { action, card, live, menu, meter, pageHeader } from './ui.js';

/** @typedef {Record<string, any>} Team The message `Team` of the API, or some of its fields. */
/** @typedef {{ team: Team, topic_count: number, queue_count: number, stored_bytes: number }} TeamStatus */
/** @typedef {Record<string, string>} Values The inputs of a dialog. */

/** The share of a limit from which its meter warns. */
const WARNING_SHARE = 0.8;

/** The limits of a team. One `unit` of the dialog and the CLI equals `size` of the API's `base` unit. */
const LIMITS = [
  { key: 'topics_max', flag: '--max-topics', label: t('Topics') },
  { key: 'queues_max', flag: '--max-queues', label: t('Queues') },
  {
    key: 'stored_bytes_max',
    flag: '--max-stored-bytes',
    label: t('Stored size (GiB)'),
    size: 2 ** 30,
    unit: 'GiB',
    base: 'B',
  },
  {
    key: 'send_bytes_rate_max',
    flag: '--max-send-bytes-rate',
    label: t('Send rate (MiB/s)'),
    size: 2 ** 20,
    unit: 'MiB',
    base: 'B',
  },
  {
    key: 'retention_max_ms',
    flag: '--max-retention',
    label: t('Longest retention (hours)'),
    size: HOUR_MS,
    unit: 'h',
    base: 'ms',
  },
];

/** @param {Team} team */
const teamFields = (team) => ({
  prefix: {
    label: t('Prefix'),
    value: team.prefix,
    optional: !team.name,
    hint: t(
      'The team owns the topics, consumer groups and users whose names start with this. By default, it is the name followed by a hyphen.',
    ),
  },
  administrators: {
    label: t('Administrators'),
    value: team.administrators.join(', '),
    optional: true,
    hint: t('For example: {0}', 'ann, person:bob, group:shop'),
  },
  ...Object.fromEntries(
    LIMITS.map(({ key, label, size }) => [
      key,
      {
        label,
        type: 'number',
        min: 0,
        step: size ? 'any' : 1,
        value: team[key] / (size ?? 1) || '',
        optional: true,
        placeholder: t('Unlimited'),
        half: true,
      },
    ]),
  ),
});

/**
 * Returns the fields in which the inputs differ from `team`. The others are undefined.
 * @type {(team: Team, values: Values) => Team}
 */
function teamChanges(team, values) {
  const administrators = splitList(values.administrators);
  // A limit that is too small for the base unit must not become 0, which means no limit.
  const amount = (value = 0) => value && Math.max(1, Math.round(value));
  return {
    prefix: ifChanged(values.prefix, team.prefix),
    administrators: administrators.join() === team.administrators.join() ? undefined : administrators,
    ...Object.fromEntries(
      LIMITS.map(({ key, size = 1 }) => [key, ifChanged(amount(Number(values[key]) * size), team[key] ?? 0)]),
    ),
  };
}

/** @param {Team} changes */
const teamOptions = (changes) => [
  ...option('--prefix', changes.prefix),
  ...repeatedOption('--administrator', changes.administrators),
  ...LIMITS.flatMap(({ key, flag, size = 1, unit = '', base }) => {
    const value = changes[key];
    return option(flag, value && (value % size ? `${value}${base}` : `${value / size}${unit}`));
  }),
];

const limitsHint = () =>
  t('The limits on the stored size and the send rate apply in each broker group. The team cannot raise its limits.');

const NEW_TEAM = { prefix: '', administrators: [] };

const createTeam = () =>
  formDialog({
    title: t('Create team'),
    description: limitsHint(),
    fields: { name: { label: t('Name') }, ...teamFields(NEW_TEAM) },
    command: (/** @type {Values} */ values) =>
      command('team create', [values.name || 'NAME'], ...teamOptions(teamChanges(NEW_TEAM, values))),
    success: t('Team created'),
    run: async (/** @type {Values} */ values) => {
      await send('POST', 'v1/teams', {
        ...teamChanges(NEW_TEAM, values),
        name: values.name,
        prefix: values.prefix || `${values.name}-`,
      });
    },
  });

/** @param {Team} team */
const editTeam = (team) =>
  formDialog({
    title: t('Edit team {0}', team.name),
    description: limitsHint(),
    submit: t('Save'),
    fields: teamFields(team),
    changes: (/** @type {Values} */ values) => teamChanges(team, values),
    command: (/** @type {Values} */ values) =>
      command('team update', [team.name], ...teamOptions(teamChanges(team, values))),
    success: t('Team updated'),
    run: async (/** @type {Values} */ values) => {
      // The request replaces the whole team, so it starts from the current one, to undo no concurrent change.
      const current = (await listTeams()).find((it) => it.team.name === team.name)?.team ?? team;
      const changed = Object.entries(teamChanges(team, values)).filter(([, value]) => value !== undefined);
      await send('PUT', path`v1/teams/${team.name}`, { ...current, ...Object.fromEntries(changed) });
    },
  });

/** @param {Team} team */
const deleteTeam = ({ name }) =>
  confirmDelete({
    title: t('Delete team {0}', name),
    submit: t('Delete team'),
    name,
    preview: async () =>
      t('Its topics, consumer groups and users remain, without limits. Its administrators can no longer manage them.'),
    command: command('team delete', [name]),
    success: t('Team deleted'),
    run: async () => void (await send('DELETE', path`v1/teams/${name}`)),
  });

/** @type {() => Promise<TeamStatus[]>} */
const listTeams = async () => (await get('v1/teams')).teams;

/** @type {(title: string, used: Exclude<keyof TeamStatus, 'team'>, limit: string, format: (value: number) => string) => object} */
const usageColumn = (title, used, limit, format) => ({
  title,
  numeric: true,
  sort: (/** @type {TeamStatus} */ it) => it[used],
  cell: (/** @type {TeamStatus} */ it) => {
    const [value, max] = [it[used], it.team[limit]];
    const tone = value >= max ? 'danger' : value >= WARNING_SHARE * max && 'warning';
    // The catalog has all topics, but each broker group reports its own size.
    const shown = used === 'stored_bytes' ? figure(value, format) : format(value);
    return max ? meter(t('{0} of {1}', shown, format(max)), value, max, tone) : shown;
  },
});

/** @type {(title: string, limit: string, format: (value: number) => string) => object} */
const limitColumn = (title, limit, format) => ({
  title,
  numeric: true,
  cell: (/** @type {TeamStatus} */ { team }) =>
    team[limit] ? format(team[limit]) : h('span', { class: 'muted' }, t('Unlimited')),
});

/** @param {TeamStatus} status */
const teamCell = ({ team }) => [h('strong', {}, team.name), h('code', { class: 'subtext' }, `${team.prefix}*`)];

/** @param {TeamStatus} status */
const administratorsCell = ({ team }) =>
  team.administrators.length
    ? team.administrators.map((/** @type {string} */ name) => h('div', {}, h('code', {}, name)))
    : NONE;

/** @param {TeamStatus} status */
const teamActions = ({ team }) =>
  menu(team.name, [
    may('UpdateTeam') && { text: t('Edit'), icon: 'edit', onclick: () => editTeam(team) },
    may('DeleteTeam') && { text: t('Delete'), icon: 'trash', danger: true, onclick: () => deleteTeam(team) },
  ]);

/** @param {TeamStatus[]} rows */
const teamTable = (rows) =>
  table({
    label: t('Teams'),
    rows,
    sort: { column: 0 },
    isComplete: true,
    empty: may('CreateTeam')
      ? { icon: 'team', title: t('No teams yet'), action: action(t('Create team'), createTeam, { icon: 'plus' }) }
      : { icon: 'team', title: t('You belong to no team') },
    columns: [
      { title: t('Team and prefix'), cell: teamCell, sort: (/** @type {TeamStatus} */ it) => it.team.name },
      { title: t('Administrators'), cell: administratorsCell },
      usageColumn(t('Topics'), 'topic_count', 'topics_max', number),
      usageColumn(t('Queues'), 'queue_count', 'queues_max', number),
      {
        ...usageColumn(t('Stored'), 'stored_bytes', 'stored_bytes_max', bytes),
        help: t('In the broker group that stores the most'),
      },
      limitColumn(t('Max. send rate'), 'send_bytes_rate_max', byteRate),
      limitColumn(t('Max. retention'), 'retention_max_ms', duration),
      may('UpdateTeam') && { class: 'actions', cell: teamActions },
    ],
  });

export const teamsPage = () => [
  pageHeader({
    title: t('Teams'),
    description: t('A team manages the names that start with its prefix, within the limits that a super user sets.'),
    actions: may('CreateTeam') && action(t('Create team'), createTeam, { kind: 'primary', icon: 'plus' }),
  }),
  card({ flush: true }, live(listTeams, teamTable).element),
];
