// The Clients page: the producers and consumers of all protocols, and their connections to each node.

import { get } from './api.js';
import { drawer } from './dialog.js';
import { h, link, refill, setQuery } from './dom.js';
import { NONE, number, time, timeZone } from './format.js';
import { t } from './i18n.js';
import { pager, table } from './table.js';
import { badge, card, field, keyValues, live, notice, pageHeader, segmented, tiles, toolbar } from './ui.js';

const PAGE_SIZE = 50;
const SEARCH_LENGTH_MAX = 80;

const PROTOCOLS = { grpc: 'gRPC', remoting: 'Remoting', amqp: 'AMQP' };
const LANGUAGES = { JAVA: 'Java', CPP: 'C++', DOTNET: '.NET', GO: 'Go', GOLANG: 'Go', PYTHON: 'Python', RUST: 'Rust', NODE_JS: 'Node.js', OTHER: '', unknown: '' };
const CONSUMER_TYPES = {
  PUSH_CONSUMER: t('Push consumer'),
  SIMPLE_CONSUMER: t('Simple consumer'),
  PULL_CONSUMER: t('Pull consumer'),
  LITE_PUSH_CONSUMER: t('Lite push consumer'),
  LITE_SIMPLE_CONSUMER: t('Lite simple consumer'),
};

function roles({ is_producer, groups, client_type }) {
  const badges = [is_producer && badge(t('Producer'), 'accent'), groups.length > 0 && badge(CONSUMER_TYPES[client_type] ?? t('Consumer'))];
  return badges.some(Boolean) ? h('span', { class: 'row' }, badges) : NONE;
}

const library = ({ language, version }) => `${LANGUAGES[language] ?? language} ${version}`.trim() || NONE;
const topicsOf = (client) => [...new Set([...client.published_topics, ...client.subscribed_topics])];
const connectedMs = ({ connections }) => Math.min(...connections.map((it) => it.connected_ms));
const host = ({ connections: [{ address }] }) => address.replace(/:\d+$/, '');

/** Links to the first of `names`, and counts the others. */
const firstOf = (names, page) => (names.length ? [link(names[0], page, names[0]), names.length > 1 && h('span', { class: 'muted' }, ` +${names.length - 1}`)] : NONE);

function showDetails(client) {
  const names = (label, all, page) => all.length > 0 && [label, all.map((name, index) => [index > 0 && ', ', page ? link(name, page, name) : name])];
  drawer({ title: client.client_id, subtitle: t('Client') },
    keyValues([
      [t('Role'), roles(client)],
      [t('Protocol'), PROTOCOLS[client.protocol]],
      [t('SDK version'), library(client)],
      client.user && [t('User'), client.user],
      names(t('Sends to'), client.published_topics, 'topics'),
      names(t('Producer groups'), client.producer_groups),
      names(t('Consumer groups'), client.groups, 'groups'),
      names(t('Receives from'), client.subscribed_topics, 'topics'),
    ]),
    client.is_truncated && notice(t('Each list shows only the first 20 names.')),
    card({ title: t('Connections'), flush: true }, table({
      label: t('Connections'),
      rows: client.connections,
      columns: [
        { title: t('Node'), cell: (it) => it.node },
        { title: t('Source address'), cell: (it) => it.address, class: 'mono' },
        { title: t('Connected since'), cell: (it) => time(it.connected_ms) },
        { title: t('Count'), cell: (it) => number(it.connection_count), numeric: true },
      ],
    })));
}

/** The broker pages by client ID, so other orders are offered only if `isComplete`. */
const clientTable = (clients, isFiltered, isComplete) => table({
  label: t('Clients'),
  rows: clients,
  key: (it) => `${it.user}/${it.client_id}`,
  onOpen: showDetails,
  empty: isFiltered
    ? { icon: 'search', title: t('No matches'), text: t('No connected client matches the search and the role.') }
    : { icon: 'client', title: t('No clients are connected'), text: t('Producers and consumers appear here once they have connected. Callers of the HTTP API are not listed.') },
  columns: [
    {
      title: t('Client ID'),
      cell: (it) => [h('span', { class: 'link client-id' }, it.client_id), h('span', { class: 'subtext narrow-only' }, (it.groups.length ? it.groups : topicsOf(it)).join(', '))],
      class: 'mono',
      sort: (it) => it.client_id,
    },
    { title: t('Role'), cell: roles, sort: (it) => it.client_type },
    { title: t('Protocol'), cell: (it) => PROTOCOLS[it.protocol], class: 'wide-only' },
    { title: t('SDK version'), cell: library, sort: library, class: 'wide-only' },
    { title: t('Topics'), cell: (it) => firstOf(topicsOf(it), 'topics'), class: 'wide-only' },
    { title: t('Consumer group'), cell: (it) => firstOf(it.groups, 'groups'), sort: (it) => it.groups[0] ?? '', class: 'wide-only' },
    clients.some((it) => it.user) && { title: t('User'), cell: (it) => it.user || NONE, class: 'wide-only' },
    { title: t('Host'), cell: host, sort: host, class: 'mono wide-only' },
    { title: t('Nodes'), cell: (it) => it.connections.length, numeric: true, class: 'wide-only' },
    { title: `${t('Connected since')} (${timeZone()})`, cell: (it) => time(connectedMs(it), { zone: false }), sort: connectedMs, class: 'wide-only' },
  ].map((column) => (isComplete ? column : column && { ...column, sort: undefined })),
});

export function clientsPage(_, query) {
  const filter = { search: query.get('search') ?? '', role: query.get('role') ?? '' };
  /** The cursor of each page up to the current one. */
  let cursors = [''];
  const go = (next) => {
    cursors = next;
    list.refresh();
  };
  const setFilter = (change) => {
    setQuery(Object.assign(filter, change));
    go(['']);
  };
  const perNode = h('div', { class: 'per-node' });
  const list = live(() => get('v1/clients', { ...filter, count: PAGE_SIZE, after: cursors.at(-1) }), ({ clients, next, nodes }) => {
    const silent = nodes.filter((it) => it.client_count === undefined).map((it) => it.node);
    refill(perNode, tiles(nodes.map((it) => ({ label: it.node, value: it.client_count === undefined ? NONE : number(it.client_count) }))));
    return [
      silent.length > 0 && toolbar(notice(t('The connections to these nodes are missing, because they did not respond: {0}', silent.join(', ')), 'warning')),
      clientTable(clients, filter.search || filter.role, next === '' && cursors.length === 1),
      (next !== '' || cursors.length > 1) && pager({
        text: t('Page {0}', cursors.length),
        onPrevious: cursors.length > 1 && (() => go(cursors.slice(0, -1))),
        onNext: next !== '' && (() => go([...cursors, next])),
      }),
    ];
  });
  const search = field('search', {
    label: t('Search clients'), placeholder: t('ID, address, user, topic or group'), type: 'search', hideLabel: true, maxlength: SEARCH_LENGTH_MAX,
    value: filter.search, oninput: ({ target }) => setFilter({ search: target.value }),
  });
  const role = segmented(t('Role'), { '': t('All'), PRODUCER: t('Producers'), CONSUMER: t('Consumers') }, filter.role, (value) => setFilter({ role: value }));
  return [
    pageHeader({ title: t('Clients'), description: t('The producers and consumers that are connected to any node.') }),
    card({ flush: true }, toolbar(search, role), list.element),
    card({ title: t('Clients per node'), description: t('The matching clients. Most clients connect to several nodes.'), flush: true }, perNode),
  ];
}
