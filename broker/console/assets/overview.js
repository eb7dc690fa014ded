// The Overview page: cluster health, traffic and problems.

import { get } from './api.js';
import { createTopic } from './topics.js';
import { action, duration, figures, h, link, live, number, plots, rate, table, time } from './view.js';
import { t } from './words.js';

const DAY_MS = 86_400_000;
const LATE_MS = 300_000;
/** These thresholds follow `raftmq doctor`. The nodes' clock readings can be up to a second apart. */
const RENEWAL_MS = 14 * DAY_MS;
const CLOCK_TOLERANCE_MS = 3000;

const statuses = ({ members }) => members.flatMap(({ status }) => status ?? []);

/** Returns the leader of the highest term. A partitioned node may still claim to lead an older term. */
export function leader(cluster) {
  const term = Math.max(...statuses(cluster).map((status) => status.term));
  return cluster.members.find(({ status }) => status?.role === 'leader' && status.term === term);
}

/** Returns the status of each broker group that responded. */
export const brokerGroups = (cluster) => [cluster, ...cluster.other_broker_groups];

/** Returns whether the broker group is available, and how many of its nodes are up. */
export function health(cluster) {
  const voters = statuses(cluster).filter((status) => status.membership === 'voter');
  const majority = Math.floor(cluster.voter_count / 2) + 1;
  if (voters.length < majority) return { isDown: true, text: t('no quorum') };
  if (!leader(cluster)) return { isDown: true, text: t('no leader') };
  const up = voters.filter((status) => !status.not_ready).length;
  return { isWhole: up === cluster.voter_count, text: t('{0} of {1} nodes up', up, cluster.voter_count) };
}

/** Returns the problems of a node as `[description, remedy]` pairs. */
export function nodeWarnings({ unreachable, status, disk_reserve_bytes: reserve }, cluster) {
  if (!status) return [[t('unreachable'), [t('Restart the node, or replace it if its disk is lost.'), ' ', unreachable]]];
  const { warnings, not_ready, certificate, certificate_ends_ms: ends_ms, clock_ms } = status;
  const clocks = statuses(cluster).map((it) => it.clock_ms).filter(Boolean).sort((one, other) => one - other);
  const off_ms = Math.abs(clock_ms - clocks[Math.floor(clocks.length / 2)]);
  const left_ms = ends_ms - clock_ms;
  return [
    warnings && [warnings, t('Check the node log, and run raftmq doctor.')],
    not_ready && not_ready !== warnings && [t('not ready: {0}', not_ready), t('Do not stop another node until this node is ready.')],
    status.disk_total_bytes > 0 && status.disk_free_bytes < 1.25 * reserve
      && [t('disk is nearly full'), t('Expand the disk or reduce the retention time.')],
    ends_ms > 0 && left_ms < RENEWAL_MS && [left_ms > 0 ? t('certificate expires in {0}', duration(left_ms)) : t('certificate has expired'),
      t('Replace {0}. The node reloads the file within a minute.', certificate)],
    clock_ms > 0 && off_ms > CLOCK_TOLERANCE_MS && [t('clock differs from the other nodes by {0}', duration(off_ms)), t('Synchronize the clocks with NTP.')],
  ].filter(Boolean);
}

/** Returns the cluster's problems, each as a link to the page where it can be fixed. */
function problems({ cluster, lagging, dead_letter_count: dead, disk_full_after_ms: full, disk_full_node_id: nodeId, disk_full_broker_group: fullIn, missing_broker_groups: missing }) {
  const [all, fullNode] = [brokerGroups(cluster), fullIn ? `${fullIn}-${nodeId}` : nodeId];
  return [
    ...missing.map(({ name, reason }) => link(t('Broker group {0} is down: {1}', name, reason), 'nodes')),
    ...all.flatMap((it) => [
      !leader(it) && link(`${it.broker_group}: ${t('There is no leader. Messages cannot be sent or received until a quorum of nodes is running.')}`, 'nodes'),
      ...it.members.flatMap((member) => nodeWarnings(member, it).map(([text]) => link(`${member.broker_name}: ${text}`, 'nodes'))),
    ]),
    full < 7 * DAY_MS && h('a', { href: '#/topics?order=COUNT' },
      t('At the current rate, the disk of node {0} will be full in {1}. Reduce the retention of large topics.', fullNode, duration(full))),
    new Set(all.flatMap(statuses).map((status) => status.version)).size > 1 && link(t('The nodes have different versions'), 'nodes'),
    ...lagging.filter(({ lag_ms }) => lag_ms > LATE_MS).map(({ name, lag_ms }) => link(t('Consumer group {0} lags by {1}', name, duration(lag_ms)), 'groups', name)),
    dead > 0 && link(t('{0} messages became dead letters in the last hour', number(dead)), 'dead-letters'),
  ].filter(Boolean);
}

function draw(now) {
  const [all, wrong] = [brokerGroups(now.cluster), problems(now)];
  const states = [
    ...all.map((it) => ({ name: it.broker_group, ...health(it) })),
    ...now.missing_broker_groups.map(({ name }) => ({ name, isDown: true, text: t('unreachable') })),
  ];
  const [isWell, isDown] = [states.every((it) => it.isWhole) && wrong.length === 0, states.every((it) => it.isDown)];
  const leaders = all.flatMap((it) => leader(it)?.broker_name ?? []);
  const known = (value, show) => (value === undefined ? '–' : show(value));
  return [
    figures({
      [t('Health')]: [h('span', { class: isWell ? 'good' : 'bad' }, isWell ? t('Healthy') : isDown ? t('Down') : t('Needs attention')),
        ...states.map(({ name, text }) => h('small', {}, states.length > 1 ? `${name}: ${text}` : text))],
      [t('Leader')]: leaders.length ? [leaders.join(', '), all.length === 1 && now.leader_since_ms > 0 && h('small', {}, t('since'), ' ', time(now.leader_since_ms))] : '–',
      [t('Sent')]: known(now.sent_per_second, rate),
      [t('Received')]: known(now.received_per_second, rate),
      [t('Send latency')]: now.send_ms ? duration(now.send_ms) : '–',
      [t('Disk full')]: now.disk_full_after_ms === undefined ? t('not at the current rate') : t('in {0}', duration(now.disk_full_after_ms)),
      [t('Topics')]: link(number(now.topic_count), 'topics'),
      [t('Consumer groups')]: link(number(now.group_count), 'groups'),
    }),
    h('h2', {}, t('Problems')),
    wrong.length ? h('ul', {}, wrong.map((it) => h('li', {}, it))) : h('p', { class: 'quiet' }, t('None.')),
    now.topic_count === 0 ? first() : [
      h('h2', {}, t('Consumer groups with the highest lag')),
      table(t('Consumer groups with the highest lag'), [t('Group'), `>${t('Oldest message')}`, `>${t('Lag')}`],
        now.lagging.map((group) => [link(group.name, 'groups', group.name), duration(group.lag_ms), number(group.lag_count)]),
        t('None: every message is consumed.')),
    ],
  ];
}

/** Renders the getting-started hints for a cluster without topics. */
const first = () => [
  h('h2', {}, t('First steps')),
  h('p', {}, t('Create a topic, then send to it:'), ' ', action(t('Create a topic'), createTopic)),
  h('code', { class: 'command' }, `curl --data 'hello' ${location.origin}/v1/topics/demo/messages`),
];

export const overview = () => [
  h('h1', {}, t('Overview')),
  live(() => get('v1/overview'), draw).box,
  plots(() => get('v1/traffic'), [t('Sent per second'), 'sent_svg', 'sent_per_second', number], [t('Received per second'), 'received_svg', 'received_per_second', number]),
];
