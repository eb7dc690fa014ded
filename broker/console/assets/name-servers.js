// The Name servers page: whether each name server responds, and the routes and nodes that it knows.

import { get } from './api.js';
import { h } from './dom.js';
import { duration, NONE, number } from './format.js';
import { serverText, t } from './i18n.js';
import { table } from './table.js';
import { card, emptyState, live, notice, pageHeader, status, tiles } from './ui.js';

const isUp = (server) => !server.unreachable;

/** Returns the names of the broker groups that any of `servers` knows, sorted. */
const brokerGroupNames = (servers) => [...new Set(servers.flatMap((server) => [
  ...server.broker_groups.map((it) => it.name), ...server.unreachable_broker_groups, ...server.nodes.map((it) => it.broker_group),
]))].sort();

function routeStatus({ route, isExpired }) {
  if (!route) return status(isExpired ? t('Expired') : t('Not registered'), 'danger');
  return route.is_draining ? status(t('Draining'), 'warning') : status(t('Registered'), 'ok');
}

function routeTable(server, names) {
  const rows = names.map((name) => ({
    name,
    route: server.broker_groups.find((it) => it.name === name),
    isExpired: server.unreachable_broker_groups.includes(name),
    nodes: server.nodes.filter((it) => it.broker_group === name),
  }));
  const leader = ({ name, route, nodes }) => (route
    ? [`${name}-${route.leader_id} `, h('span', { class: 'mono muted' }, nodes.find((it) => it.node_id === route.leader_id)?.client_address)] : NONE);
  return table({
    label: t('Routes of {0}', server.address),
    rows,
    empty: t('No broker group has registered with this name server.'),
    columns: [
      { title: t('Broker group'), cell: (it) => it.name, sort: (it) => it.name },
      { title: t('Status'), cell: routeStatus },
      { title: t('Leader'), cell: leader, class: 'wide-only' },
      { title: t('Registered nodes'), cell: ({ nodes }) => t('{0} of {1}', nodes.filter((it) => !it.is_unavailable).length, nodes.length), numeric: true, class: 'wide-only' },
      { title: t('Topic routes'), help: t('Includes the system topics that clients need'), cell: ({ route }) => (route ? number(route.topic_count) : NONE), sort: ({ route }) => route?.topic_count ?? -1, numeric: true },
    ],
  });
}

const serverCard = (server, names) => card({
  title: server.address,
  description: isUp(server) && t('Version {0}, responded in {1}', server.version, duration(server.response_ms)),
  actions: isUp(server) ? status(t('Up'), 'ok') : status(t('Down'), 'danger'),
  flush: isUp(server),
}, isUp(server) ? routeTable(server, names) : notice([
  t('This node cannot reach the name server: {0}.', serverText(server.unreachable)), ' ', t('Restart it. It needs no data, and brokers register again within seconds.'),
], 'danger'));

function render({ name_servers: servers }) {
  if (servers.length === 0) {
    return card({}, emptyState({
      icon: 'name-server',
      title: t('This node has no name servers'),
      text: t('Clients connect to the brokers directly. To add a second broker group, run name servers and list them in the setting name_servers.'),
    }));
  }
  const [up, names] = [servers.filter(isUp), brokerGroupNames(servers)];
  const routed = names.filter((name) => up.every((server) => server.broker_groups.some((it) => it.name === name)));
  const tone = (count, total) => (count === total ? 'ok' : count > 0 ? 'warning' : 'danger');
  return [
    tiles([
      { label: t('Name servers up'), value: t('{0} of {1}', up.length, servers.length), tone: tone(up.length, servers.length), hint: t('Reachable from this node') },
      up.length > 0 && {
        label: t('Broker groups with a route'), value: t('{0} of {1}', routed.length, names.length), tone: tone(routed.length, names.length), hint: t('On every name server that is up'),
      },
    ]),
    servers.map((server) => serverCard(server, names)),
  ];
}

export const nameServersPage = () => [
  pageHeader({ title: t('Name servers'), description: t('Name servers tell clients which brokers serve a topic. They are independent, and each should have a route to every broker group.') }),
  live(() => get('v1/name-servers'), render).element,
];
