// The Overview page: cluster health, topology, throughput and lag.

import { get, session } from './api.js';
import { throughputCard } from './chart.js';
import { classes, h, href, link } from './dom.js';
import { duration } from './format.js';
import { brokerGroupStatus, LAG_COLUMN, lagTone, nodesUp, problemList, ROLES } from './health.js';
import { t } from './i18n.js';
import { icon } from './icons.js';
import { movesSection } from './moves.js';
import { sitesCard } from './nodes.js';
import { figure, isPartial } from './partial.js';
import { may } from './permissions.js';
import { table } from './table.js';
import { createTopic } from './topics.js';
import { action, card, codeBlock, durationValue, livePage, pageHeader, rateValue, tiles, toneIcon } from './ui.js';

const REFRESH_MS = 2000;

/** Summarizes the cluster itself. Notices, which concern applications, do not change it. */
function verdict({ problems }) {
  const has = (severity) => problems.some((it) => it.severity === severity);
  if (has('CRITICAL')) return [t('Outage'), 'danger', t('Some messages cannot be sent or received.')];
  if (has('WARNING')) return [t('Needs attention'), 'warning', t('The cluster is serving clients.')];
  return [t('Healthy'), 'ok', t('Every broker group has a leader, and all replicas are available.')];
}

function health(overview) {
  const [title, tone, text] = verdict(overview);
  const { broker_groups: brokerGroups, name_servers: nameServers } = overview;
  // No name server may remember the nodes of a broker group that is down, and the total is then unknown.
  const nodes = brokerGroups.every((it) => it.nodes.length > 0)
    ? nodesUp(overview.up_node_count, overview.node_count) : t('Nodes up: {0} (total unknown)', overview.up_node_count);
  const count = (label, up, total) => total > 0 && h('div', { class: classes(up < total && (up ? 'warning' : 'danger')) },
    h('dt', {}, label), h('dd', {}, t('{0} of {1} up', up, total)));
  return h('section', { class: `card health ${tone}` },
    h('div', { class: 'headline' }, toneIcon(tone),
      h('div', { class: 'grow' }, h('h2', {}, h('span', {}, title), ' ', nodes), h('p', { class: 'muted' }, text)),
      h('dl', {},
        count(t('Broker groups'), brokerGroups.filter((it) => it.state !== 'DOWN').length, brokerGroups.length),
        count(t('Name servers'), nameServers.filter((it) => !it.unreachable).length, nameServers.length))),
    problemList(overview.problems, { linked: true }));
}

const latencyTile = ({ p50_ms, p99_ms, p999_ms } = {}) => ({
  label: `${t('Send latency')} p99`,
  value: figure(p99_ms, durationValue),
  hint: p99_ms ? `p50 ${duration(p50_ms)} · p99.9 ${duration(p999_ms)}` : t('Last minute'),
});

/** The overview of a user who sees only some topics and consumer groups. */
const ownOverview = (overview) => [
  overview.problems.length > 0 && h('section', { class: 'card health' }, problemList(overview.problems)),
  tiles([
    { label: t('Produced'), value: figure(overview.sent_per_second, rateValue) },
    { label: t('Consumed'), value: figure(overview.received_per_second, rateValue) },
    { label: t('Topics'), value: figure(overview.topic_count), href: '#/topics' },
    { label: t('Consumer groups'), value: figure(overview.group_count), href: '#/groups' },
  ]),
  highestLag(overview),
];

function figures(overview) {
  return tiles([
    { label: t('Produced'), value: figure(overview.sent_per_second, rateValue), hint: t('Last 10 seconds') },
    { label: t('Consumed'), value: figure(overview.received_per_second, rateValue), hint: t('Last 10 seconds') },
    latencyTile(overview.send_latency),
    { label: t('Dead letters'), value: figure(overview.dead_letter_count), hint: t('Last hour'), href: '#/dead-letters' },
    { label: t('Topics'), value: figure(overview.topic_count), hint: t('In the cluster'), href: '#/topics' },
    { label: t('Consumer groups'), value: figure(overview.group_count), hint: t('In the cluster'), href: '#/groups' },
  ]);
}

/** Renders a process in the topology. `state` is its class: 'leader', 'down' or 'unknown'. */
const server = (page, name, label, state) => h('a', { class: classes('server', state), href: page },
  icon(page === '#/name-servers' ? 'name-server' : state === 'leader' ? 'leader' : 'node'), h('strong', {}, name), h('span', {}, label));

/** Shows when the first disk is full at the current rate, unless retention prevents that. */
const diskForecast = ({ disk_full_after_ms: afterMs, disk_full_broker_group: brokerGroup, disk_full_node_id: nodeId, cluster }) => afterMs !== undefined
  && h('a', { class: 'small', href: '#/topics?order=SIZE' }, t('The disk of node {0} will be full in {1}', `${brokerGroup || cluster.broker_group}-${nodeId}`, duration(afterMs)));

function topology(overview) {
  const { name_servers: nameServers, broker_groups: brokerGroups } = overview;
  const members = (overview.cluster ? [overview.cluster, ...overview.cluster.other_broker_groups] : []).flatMap((it) => it.members);
  const node = (brokerGroup) => ({ name, is_up, role }) => {
    if (brokerGroup.state === 'UNKNOWN') return server('#/nodes', name, t('Unknown'), 'unknown');
    if (is_up && members.some((it) => it.is_standby && it.broker_name === name)) return server('#/nodes', name, t('Standby'));
    return is_up ? server('#/nodes', name, ROLES[role] ?? t('Up'), role === 'LEADER' && 'leader') : server('#/nodes', name, t('Down'), 'down');
  };
  const nameServer = ({ address, unreachable }) => server('#/name-servers', address, unreachable ? t('Down') : t('Up'), unreachable && 'down');
  return card({ title: t('Topology'), actions: diskForecast(overview) }, h('div', { class: 'topology' },
    nameServers.length > 0 && h('div', { class: 'tier name-servers' }, h('h3', {}, t('Name servers')), h('div', { class: 'servers' }, nameServers.map(nameServer))),
    h('ul', {}, brokerGroups.map((it) => h('li', {}, h('div', { class: 'tier' },
      h('div', { class: 'label' }, h('h3', {}, it.name), brokerGroupStatus(it)),
      h('div', { class: 'servers' }, it.nodes.length ? it.nodes.map(node(it)) : h('span', { class: 'muted' }, t('Its nodes are unknown.')))))))));
}

const highestLag = ({ lagging, group_count }) => card({ title: t('Consumer lag'), flush: true, actions: h('a', { class: 'small', href: href(['groups'], { order: 'AGE' }) }, t('View all')) }, table({
  label: t('Consumer lag'),
  rows: lagging.slice(0, 6),
  sort: { column: 2, descending: true },
  empty: group_count ? { icon: 'check', title: t('No lag'), text: t('All consumer groups are caught up.') } : { icon: 'group', title: t('No consumer groups yet') },
  columns: [
    { title: t('Consumer group'), class: 'truncate', cell: ({ name }) => link(name, 'groups', name) },
    { ...LAG_COLUMN, cell: (it) => figure(it.lag_count) },
    { title: t('Time lag'), numeric: true, cell: (it) => h('span', { class: classes('toned', lagTone(it)) }, it.lag_ms || !it.retry_count ? figure(it.lag_ms, duration) : t('Retrying')), sort: (it) => it.lag_ms },
  ],
}));

const firstSteps = ({ topic_count }) => topic_count === 0 && !isPartial() && card(
  { title: t('First steps'), actions: may('CreateTopic') && action(t('Create topic'), createTopic, { kind: 'primary', icon: 'plus' }) },
  h('p', {}, t('Create a topic named demo, then send it a message:')),
  codeBlock(`curl --data 'hello' ${location.origin}/v1/topics/demo/messages`));

export const overviewPage = (_, query) => livePage(() => get('v1/overview'), () => pageHeader({ title: t('Overview') }), (slot) => (session.sees_cluster ? [
  slot((overview) => [health(overview), firstSteps(overview), figures(overview), topology(overview), sitesCard(overview)]),
  movesSection(),
  h('div', { class: 'split' }, throughputCard((range) => get('v1/traffic', range), query), slot(highestLag)),
] : [slot(ownOverview), movesSection()]), REFRESH_MS);
