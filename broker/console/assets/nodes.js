// The Nodes page: the sites and members of each broker group, and changes of leadership and membership.

import { get, inBrokerGroup, path, send } from './api.js';
import { commandIn } from './command.js';
import { confirmDelete, drawer, formDialog } from './dialog.js';
import { h, href, rerender } from './dom.js';
import { ago, bytes, duration, ifKnown, NONE, number, rate, time } from './format.js';
import { brokerGroupStatus, nodesUp, problemList, ROLES } from './health.js';
import { t } from './i18n.js';
import { movesSection } from './moves.js';
import { may } from './permissions.js';
import { switchButtons } from './site-switch.js';
import { ownNode } from './stale.js';
import { storageSection } from './storage.js';
import { table } from './table.js';
import { badge, card, keyValues, linkButton, live, menu, meter, pageHeader, prose, status } from './ui.js';

const POLL_MS = 500;
const REMOVAL_TIMEOUT_MS = 60_000;
const sleep = () => new Promise((resolve) => setTimeout(resolve, POLL_MS));

const transferLeader = (brokerGroup, member) => formDialog({
  title: t('Transfer leadership'),
  description: t('{0} will become the leader. Sends pause briefly.', member.broker_name),
  command: () => commandIn(brokerGroup, 'cluster transfer-leader', [], '--to', member.node_id),
  success: t('Leadership transferred'),
  run: async () => void await send('POST', inBrokerGroup('v1/cluster/leader', brokerGroup), { to_node_id: member.node_id }),
});

function removeNode(brokerGroup, { node_id, broker_name }) {
  const url = inBrokerGroup(path`v1/cluster/nodes/${node_id}`, brokerGroup);
  const isOwn = broker_name === ownNode();
  // The node that serves this console lists itself even after it has left the broker group.
  const isListed = ({ members }) => members.some((it) => it.node_id === node_id && it.peer_address && it.status?.membership !== 'NONE');
  const isMember = () => get('v1/cluster', { broker_group: brokerGroup }).then(isListed, (error) => {
    // With access control, a node that has left can no longer check a session.
    if (isOwn && error.status === 503) return false;
    throw error;
  });
  confirmDelete({
    title: t('Remove node {0}', broker_name),
    submit: t('Remove node'),
    name: broker_name,
    command: commandIn(brokerGroup, 'cluster remove-node', [node_id], '--execute'),
    preview: async () => t('Nodes that keep a copy of the data: {0}. This cannot be undone.', (await send('DELETE', url)).remaining_node_ids.join(', ') || NONE),
    success: t('Node removed'),
    onDone: () => (isOwn ? dispatchEvent(new Event('own-node-removed')) : rerender()),
    run: async (progress) => {
      await send('DELETE', url, { execute: true });
      const deadline = Date.now() + REMOVAL_TIMEOUT_MS;
      while (progress(t('Removing the node. The operation continues if you leave this page.')) && await isMember()) {
        if (Date.now() > deadline) throw new Error(t('The node has not left yet. The removal continues in the background; check the node list.'));
        await sleep();
      }
    },
  });
}

function nodeStatus(member) {
  if (!member.status) return member.is_up ? status(t('Up'), 'ok') : status(t('Down'), 'danger');
  if (member.status.successor) return status(t('Replaced'), 'warning');
  if (member.status.membership === 'NONE') return status(t('Not a member'));
  if (member.leaving) return status(t('Leaving'), 'warning');
  return member.status.not_ready ? status(t('Not ready'), 'warning') : status(t('Up'), 'ok');
}

function roleBadge({ role, is_standby }) {
  if (is_standby) return badge(t('Standby'));
  return ROLES[role] ? badge(ROLES[role], role === 'LEADER' && 'accent') : NONE;
}

const diskUsed = ({ status: it }) => (it ? it.disk_total_bytes - it.disk_free_bytes : 0);
const ifUp = (render) => (member) => (member.status ? render(member.status, member) : NONE);

function diskTone({ status: it, disk_reserve_bytes: reserve }) {
  if (it.disk_free_bytes < reserve) return 'danger';
  return it.problems.some(({ kind }) => kind === 'DISK_LOW') ? 'warning' : undefined;
}

const disk = ifUp(({ disk_total_bytes: total }, member) => (total
  ? meter(t('{0}% of {1}', Math.round(100 * diskUsed(member) / total), bytes(total)), diskUsed(member), total, diskTone(member)) : NONE));

/** Creates a column for a field of the nodes' load. */
const loadColumn = (title, field, format, help) => ({
  title, help, numeric: true, class: 'wide-only', cell: (it) => ifKnown(it.load?.[field], format), sort: (it) => it.load?.[field] ?? 0,
});

const LOAD_COLUMNS = [
  loadColumn('CPU', 'cpu_cores', (cores) => `${number(100 * cores)}%`, t('100% is one core')),
  loadColumn(t('Memory'), 'memory_bytes', bytes),
  loadColumn(t('Produced'), 'sent_per_second', rate, t('Counted on the leader')),
  loadColumn(t('Consumed'), 'received_per_second', rate, t('Counted on the leader')),
];

function showNode(brokerGroup, member) {
  const code = (text) => (text ? h('code', {}, text) : NONE);
  const node = member.status;
  drawer({
    title: member.broker_name,
    subtitle: [t('As of'), ' ', time(Date.now())],
    actions: node && linkButton(t('Node settings'), href(['settings'], { broker_group: brokerGroup, node: member.node_id }), { icon: 'settings' }),
  }, keyValues([
    [t('Status'), nodeStatus(member)], member.unreachable && [t('Error'), prose(member.unreachable)], [t('Role'), roleBadge(member)],
    [t('Client address'), code(member.client_address)], [t('Peer address'), code(member.peer_address)],
    ...(node ? [
      node.zone && [t('Zone'), node.zone], ...LOAD_COLUMNS.map(({ title, cell }) => [title, cell(member)]),
      [t('Version'), node.version], [t('Data directory'), code(node.data_dir)], [t('Disk used'), disk(member)], [t('Log size'), bytes(node.log_bytes)],
      [t('Raft term'), number(node.term)], [t('Last log index'), number(node.last_log_index)],
      [t('Commit index'), number(node.commit_index)], [t('Applied index'), number(node.applied_index)],
      node.certificate_ends_ms > 0 && [t('Certificate expires'), time(node.certificate_ends_ms)],
    ] : []),
  ]));
}

/** Shows the revision of a broker group's catalog, and whether it is the owner or lags behind. */
function catalogBadges(name, cluster) {
  const all = [cluster, ...cluster.other_broker_groups];
  const own = all.find((it) => it.broker_group === name)?.catalog;
  const [newest] = all.map((it) => it.catalog).filter((it) => it?.is_member).sort((a, b) => b.epoch - a.epoch || b.revision - a.revision);
  if (own && !own.is_member) return [badge(t('Not a member'), 'warning')];
  return [
    newest?.owner === name && badge(t('Catalog owner'), 'accent'),
    own && badge(t('Catalog revision {0}', number(own.revision)), own.revision < newest.revision && 'warning'),
  ];
}

function leaderZone({ members }) {
  const zone = members.map((it) => !it.is_standby && it.status?.settings.leader_zone).find((it) => it && it !== 'none');
  return zone && badge(t('Leader zone: {0}', zone));
}

const lastBackup = ({ backup_begun_ms: begun }) => badge(begun ? t('Last backup: {0}', ago(Math.max(0, Date.now() - begun))) : t('No backup'));

/** The overview has no `cluster` for a user without the permission to see the nodes. */
function brokerGroupCard(summary, { cluster = { other_broker_groups: [] }, problems }) {
  const { name } = summary;
  // A broker group that did not respond has only the summary.
  const details = [cluster, ...cluster.other_broker_groups].find((it) => it.broker_group === name);
  const members = summary.nodes.map((node) => ({ ...node, broker_name: node.name, ...details?.members.find((it) => it.node_id === node.node_id) }));
  const leaderless = !details?.leader_id && t('The broker group has no leader.');
  const isLastVoter = (member) => details.voter_count === 1 && member.node_id === details.leader_id && t('A broker group cannot lose its last voter.');
  const actions = (member) => details && menu(member.broker_name, [
    may('TransferLeader') && member.role !== 'LEADER' && member.status?.membership === 'VOTER' && !member.leaving
      && { text: t('Make leader'), icon: 'leader', blocked: leaderless, onclick: () => transferLeader(name, member) },
    may('RemoveNode') && member.status?.membership !== 'NONE'
      && { text: t('Remove'), icon: 'trash', danger: true, blocked: leaderless || isLastVoter(member), onclick: () => removeNode(name, member) },
  ]);
  // Only a leader knows how far the other nodes are.
  const entriesBehind = (member) => (leaderless ? t('Unknown') : member.role === 'LEADER' ? NONE : number(member.lag_entries));
  // A problem can concern a node that is no longer a member.
  const isOwnProblem = ({ subject }) => subject.startsWith(name) && /^(-\d+|@.*)?$/.test(subject.slice(name.length));
  return card({
    title: [name, brokerGroupStatus(summary), members.length > 0 && h('span', { class: 'caption wide-only' }, nodesUp(members.filter((it) => it.is_up).length, members.length)),
      ...catalogBadges(name, cluster)],
    actions: details && [leaderZone(details), lastBackup(details)],
    flush: true,
  }, table({
    label: t('Nodes of {0}', name),
    rows: members,
    sort: { column: 0 },
    key: (it) => it.broker_name,
    onOpen: (it) => showNode(name, it),
    empty: t('Its nodes are unknown.'),
    isComplete: true,
    columns: [
      { title: t('Node'), cell: (it) => h('span', { class: 'link' }, it.broker_name), sort: (it) => it.node_id },
      { title: t('Status'), cell: nodeStatus },
      { title: t('Role'), cell: roleBadge },
      members.some((it) => it.is_standby) && { title: t('Site'), class: 'wide-only', cell: (it) => it.site || NONE },
      members.some((it) => it.status?.zone) && { title: t('Zone'), class: 'wide-only', cell: (it) => it.status?.zone || NONE },
      problems.some((it) => it.kind === 'VERSIONS_DIFFER') && { title: t('Version'), class: 'wide-only', cell: (it) => it.version || NONE },
      ...LOAD_COLUMNS,
      { title: t('Entries behind'), numeric: true, class: 'wide-only', cell: entriesBehind, sort: (it) => it.lag_entries },
      { title: t('Disk used'), numeric: true, class: 'wide-only', cell: disk, sort: diskUsed },
      { class: 'actions', cell: actions },
    ],
  }), problemList(problems.filter((problem) => isOwnProblem(problem))));
}

/** Returns a row for each site of a broker group. Only its leader knows the progress of a standby. */
function sitesOf({ broker_group, members, leader_id }) {
  const standbys = members.find((it) => it.node_id === leader_id)?.status?.standby_sites;
  return [...Map.groupBy(members, (it) => it.site)].map(([site, nodes]) => ({ broker_group, site, nodes, ...standbys?.find((it) => it.site === site) }));
}

function siteRole({ nodes, is_down, is_fetching }) {
  if (!nodes[0].is_standby) return badge(t('Active site'), 'accent');
  if (is_down) return status(t('Standby, down'), 'warning');
  return is_fetching ? status(t('Standby, copying'), 'warning') : badge(t('Standby'));
}

/** Shows the sites of the overview, if one of them is a standby. */
export function sitesCard({ cluster, broker_groups }) {
  const rows = (cluster ? [cluster, ...cluster.other_broker_groups] : []).flatMap(sitesOf);
  const lag = (field, format) => (it) => (it.nodes[0].is_standby && it[field] === undefined ? t('Unknown') : ifKnown(it[field], format));
  return rows.some((it) => it.nodes[0].is_standby) && card({ title: t('Sites'), actions: switchButtons(rows, broker_groups.map((it) => it.name)), flush: true }, table({
    label: t('Sites'),
    rows,
    sort: { column: 0 },
    columns: [
      { title: t('Site'), cell: (it) => it.site, sort: (it) => `${it.site} ${it.broker_group}` },
      { title: t('Broker group'), cell: (it) => it.broker_group },
      { title: t('Role'), cell: siteRole },
      { title: t('Nodes'), class: 'wide-only', cell: ({ nodes }) => t('{0} of {1} up', nodes.filter((it) => it.status).length, nodes.length) },
      { title: t('Time behind'), numeric: true, cell: lag('lag_ms', duration) },
      { title: t('Entries behind'), numeric: true, class: 'wide-only', cell: lag('lag_entries', number) },
    ],
  }));
}

export const nodesPage = () => [
  pageHeader({ title: t('Nodes'), description: t('The nodes of a broker group replicate one log. The broker group is available while a majority of them is up.') }),
  movesSection(),
  live(() => get('v1/overview'), (overview) => [sitesCard(overview), overview.broker_groups.map((it) => brokerGroupCard(it, overview))]).element,
  storageSection(),
];
