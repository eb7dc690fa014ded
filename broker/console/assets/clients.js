// The Clients page: the producers and consumers of all protocols, with their rates and their connections to each node.

import { get, send } from './api.js';
import { command, option } from './command.js';
import { drawer, formDialog } from './dialog.js';
import { h, link, refill, setQuery } from './dom.js';
import { byteRate, NONE, number, rate, time } from './format.js';
import { t } from './i18n.js';
import { figure, missingFromPreview, previewCount } from './partial.js';
import { may } from './permissions.js';
import { pager, table, tableFooter } from './table.js';
import { action, badge, card, field, keyValues, live, menu, notice, pageHeader, segmented, tiles, toolbar } from './ui.js';

const PAGE_SIZE = 50;
const SEARCH_LENGTH_MAX = 80;

const PROTOCOLS = { grpc: 'gRPC', remoting: 'Remoting', amqp: 'AMQP', http: 'HTTP' };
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
const host = ({ connections: [{ address }] }) => address.replace(/:\d+$/, '');

/** Links to the first of `names`, and counts the others. */
const firstOf = (names, page) => (names.length ? [link(names[0], page, names[0]), names.length > 1 && h('span', { class: 'muted' }, ` +${names.length - 1}`)] : NONE);

const silentNotice = (nodes) => nodes.length > 0 && notice(t('The connections to these nodes are missing, because they did not respond: {0}', nodes.join(', ')), 'warning');

function disconnect({ client_id, user }) {
  const call = (execute) => send('POST', 'v1/clients/disconnect', { client_id, user, execute });
  formDialog({
    title: t('Disconnect {0}', client_id),
    description: t('Most clients reconnect within seconds. To stop this one permanently, stop its process, limit the rate of its topic or consumer group, or disable its user.'),
    tone: 'info',
    destructive: true,
    submit: t('Disconnect'),
    command: () => command('client disconnect', [client_id], ...option('--user', user), '--execute'),
    impact: async () => {
      const preview = await call(false);
      const count = preview.connections.reduce((sum, it) => sum + it.connection_count, 0);
      return [
        missingFromPreview(preview), silentNotice(preview.missing_nodes),
        h('p', {}, t('Connections that will be closed: {0}, on {1}.', previewCount(count, preview, { isLower: preview.missing_nodes.length > 0 }), preview.connections.map((it) => it.node).join(', '))),
        h('p', {}, t('Pending requests will fail, and unacknowledged messages can be redelivered.')),
      ];
    },
    success: t('Client disconnected'),
    run: async () => {
      const { missing_nodes: nodes } = await call(true);
      if (nodes.length > 0) throw new Error(t('The client may still be connected to nodes that did not respond: {0}', nodes.join(', ')));
    },
  });
}

function showDetails(client) {
  const names = (label, all, page) => all.length > 0 && [label, all.map((name, index) => [index > 0 && ', ', page ? link(name, page, name) : name])];
  const actions = may('DisconnectClient') && action(t('Disconnect'), () => disconnect(client), { kind: 'danger' });
  drawer({ title: client.client_id, subtitle: t('Client'), actions },
    keyValues([
      [t('Role'), roles(client)],
      [t('Protocol'), PROTOCOLS[client.protocol]],
      [t('SDK version'), library(client)],
      client.user && [t('User'), client.user],
      [t('Produced'), `${figure(client.sent_per_second, rate)} · ${figure(client.sent_bytes_per_second, byteRate)}`],
      [t('Consumed'), `${figure(client.received_per_second, rate)} · ${figure(client.received_bytes_per_second, byteRate)}`],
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

/** The broker sorts the clients: by ID in ascending order, or by a rate in descending order. */
function clientTable(clients, filter, onOrder) {
  const columns = [
    {
      title: t('Client ID'),
      cell: (it) => [h('span', { class: 'link client-id' }, it.client_id), h('span', { class: 'subtext narrow-only' }, (it.groups.length ? it.groups : topicsOf(it)).join(', '))],
      class: 'mono',
      sort: 'ID',
    },
    { title: t('Produced'), cell: (it) => figure(it.sent_per_second, rate), numeric: true, sort: 'SENT' },
    { title: t('Consumed'), cell: (it) => figure(it.received_per_second, rate), numeric: true, sort: 'RECEIVED' },
    { title: t('Bytes'), help: t('Sent and received'), cell: (it) => figure(it.sent_bytes_per_second + it.received_bytes_per_second, byteRate), numeric: true, sort: 'BYTES', class: 'wide-only' },
    { title: t('Topics'), cell: (it) => firstOf(topicsOf(it), 'topics'), class: 'wide-only' },
    { title: t('Consumer group'), cell: (it) => firstOf(it.groups, 'groups'), class: 'wide-only' },
    { title: t('Protocol'), cell: (it) => [PROTOCOLS[it.protocol], library(it) !== NONE && h('span', { class: 'subtext' }, library(it))], class: 'wide-only' },
    clients.some((it) => it.user) && { title: t('User'), cell: (it) => it.user || NONE, class: 'wide-only' },
    { title: t('Host'), cell: host, class: 'mono wide-only' },
    may('DisconnectClient') && { cell: (it) => menu(it.client_id, [{ text: t('Disconnect'), icon: 'sign-out', danger: true, onclick: () => disconnect(it) }]), class: 'actions wide-only' },
  ].filter(Boolean);
  return table({
    label: t('Clients'),
    rows: clients,
    columns,
    key: (it) => `${it.user}/${it.client_id}`,
    onOpen: showDetails,
    sort: { column: columns.findIndex((it) => it.sort === filter.order), descending: filter.order !== 'ID' },
    onSort: (sort) => {
      sort.descending = sort.column > 0;
      onOrder(columns[sort.column].sort);
    },
    empty: filter.search || filter.role
      ? { icon: 'search', title: t('No matches'), text: t('No connected client matches the search and the role.') }
      : { icon: 'client', title: t('No clients are connected'), text: t('Producers and consumers appear here once they have connected.') },
  });
}

export function clientsPage(_, query) {
  const filter = { search: query.get('search') ?? '', role: query.get('role') ?? '', order: query.get('order') ?? 'SENT' };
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
      silent.length > 0 && toolbar(silentNotice(silent)),
      clientTable(clients, filter, (order) => setFilter({ order })),
      filter.order !== 'ID' && clients.length === PAGE_SIZE && tableFooter(t('These are the {0} busiest clients. Sort by client ID to see all.', PAGE_SIZE)),
      (next !== '' || cursors.length > 1) && pager({
        text: t('Page {0}', cursors.length),
        onPrevious: cursors.length > 1 && (() => go(cursors.slice(0, -1))),
        onNext: next !== '' && (() => go([...cursors, next])),
      }),
    ];
  });
  const search = field('search', {
    label: t('Search clients'), placeholder: t('ID, address, user, topic or group'), type: 'search', hideLabel: true, maxlength: SEARCH_LENGTH_MAX,
    value: filter.search, oninput: ({ target }) => setFilter({ search: target.value.trim() }),
  });
  const role = segmented(t('Role'), { '': t('All'), PRODUCER: t('Producers'), CONSUMER: t('Consumers') }, filter.role, (value) => setFilter({ role: value }));
  return [
    pageHeader({ title: t('Clients'), description: t('The producers and consumers of all nodes. Rates are averages over the last 10 seconds.') }),
    card({ flush: true }, toolbar(search, role), list.element),
    card({ title: t('Clients per node'), description: t('The matching clients. Most clients connect to several nodes.'), flush: true }, perNode),
  ];
}
