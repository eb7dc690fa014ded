// The Node settings page: the effective settings of one node, their sources, and changes at run time.

import { get, inBrokerGroup, lookUp, path, send, session } from './api.js';
import { isClusterWide } from './cluster-settings.js';
import { commandBox, commandIn } from './command.js';
import { formDialog } from './dialog.js';
import { h, href, link, refill, setQuery } from './dom.js';
import { serverText, t } from './i18n.js';
import { may } from './permissions.js';
import { table } from './table.js';
import { action, badge, card, emptyState, field, live, notice, pageHeader, prose, segmented, toolbar } from './ui.js';

const SOURCES = { DEFAULT: t('Default'), FILE: t('File'), VARIABLE: t('Environment'), FLAG: t('Flag'), RUN_TIME: t('Changed at run time'), CATALOG: t('Catalog'), PINNED: t('Pinned with config set') };

const nameOf = ({ brokerGroup, id }) => `${brokerGroup}-${id}`;
const urlOf = ({ brokerGroup, id }) => inBrokerGroup(path`v1/cluster/nodes/${id}/settings`, brokerGroup);
const source = (setting) => (setting.source === 'DEFAULT'
  ? h('span', { class: 'muted' }, SOURCES.DEFAULT) : badge(SOURCES[setting.source], setting.source === 'RUN_TIME' ? 'warning' : 'accent'));

const change = (node, { key, value, description }) => formDialog({
  title: t('Change {0}', key),
  description: t('The change applies to {0} until it restarts. To keep it, also change the configuration of the node.', nameOf(node)),
  fields: { value: { label: t('Value'), value, hint: prose(description) } },
  command: (values) => commandIn(node.brokerGroup, 'config set', [key, values.value || 'VALUE'], '--node', node.id),
  submit: t('Change'),
  success: t('The setting was changed.'),
  run: async (values) => { await send('PATCH', urlOf(node), { key, value: values.value }); },
});

/** The sections of the page. A setting belongs to the first one whose pattern matches its key. */
const SECTIONS = [
  [t('Identity'), /^(cluster|broker_group|node_id|members|site)$/],
  [t('Network'), /listen|advertise|name_servers/],
  [t('Security'), /^tls|plaintext|auth$|signature|bootstrap/],
  [t('Storage'), /data_dir|flush|segment|retention|scrub|tiered/],
  [t('Replication'), /heartbeat|election|recovery|feature_level/],
  [t('Messaging'), /transaction|delay|auto_create/],
  [t('Process'), /./],
];

function sections(node, settings) {
  if (settings.length === 0) return card({}, emptyState({ icon: 'search', title: t('No matches'), text: t('No setting matches the search and the source.') }));
  return SECTIONS.map((section) => {
    const own = settings.filter(({ key }) => SECTIONS.find(([, pattern]) => pattern.test(key)) === section);
    return own.length > 0 && card({ title: section[0], flush: true }, settingsTable(node, section[0], own));
  });
}

const settingsTable = (node, label, settings) => table({
  label,
  rows: settings,
  pageSize: Infinity,
  columns: [
    {
      title: t('Setting'),
      cell: (it) => [h('span', { class: 'mono' }, it.key), h('span', { class: 'subtext' }, prose(it.description))],
      sort: (it) => it.key,
      class: 'wrap setting',
    },
    {
      title: t('Value'),
      cell: (it) => [
        it.source === 'DEFAULT' && it.value === 'none' ? h('span', { class: 'muted' }, t('Not set')) : h('span', { class: 'mono' }, it.value.split(/(?<=,)/).map((part) => [part, h('wbr')])),
        it.after_restart !== undefined && h('span', { class: 'subtext' }, t('After a restart: {0}', it.after_restart)),
        it.default_value !== it.value && h('span', { class: 'subtext' }, t('Default: {0}', it.default_value)),
        isClusterWide(it.key) ? h('span', { class: 'subtext' }, link(t('Cluster settings'), 'cluster-settings')) : it.is_changeable && may('ChangeSetting') && h('div', {}, action(t('Change'), () => change(node, it), { small: true, icon: 'edit', subject: it.key })),
      ],
      class: 'wrap setting',
    },
    { title: t('Source'), cell: source, sort: (it) => SOURCES[it.source], class: 'wide-only' },
  ],
});

/** Creates the node selector. It offers only the shown node until the cluster's nodes are known. */
function nodeSelector(node) {
  const address = ({ brokerGroup, id }) => href(['settings'], { broker_group: brokerGroup, node: id });
  const select = (nodes) => field('node', {
    label: t('Node'), hideLabel: true, value: address(node), options: Object.fromEntries(nodes.map((it) => [address(it), nameOf(it)])),
    onchange: ({ target }) => { location.hash = target.value; },
  });
  const element = h('div', { 'aria-busy': 'true' }, select([node]));
  lookUp('v1/overview')
    .then(({ broker_groups }) => broker_groups.flatMap(({ name, nodes }) => nodes.map((it) => ({ brokerGroup: name, id: it.node_id }))), () => [])
    .then((nodes) => {
      refill(element, select([...nodes, node]));
      element.removeAttribute('aria-busy');
    });
  return element;
}

export function settingsPage(_, query) {
  const node = { brokerGroup: query.get('broker_group') || session.broker_group, id: query.get('node') || session.node_id };
  const filter = { search: query.get('search') ?? '', show: query.get('show') ?? '' };
  const rows = h('div', { class: 'stack' });
  let settings = [];
  const showRows = () => refill(rows, sections(node, settings.filter((it) => (!filter.show || it.source !== 'DEFAULT')
    && [it.key, it.value, it.description, serverText(it.description)].some((text) => text.toLowerCase().includes(filter.search.toLowerCase())))));
  const setFilter = (changed) => {
    setQuery(Object.assign(filter, changed));
    showRows();
  };
  const list = live(() => get(urlOf(node)), (response) => {
    ({ settings } = response);
    showRows();
    return [response.restart_problem !== '' && notice(t('This node would fail to restart: {0}', serverText(response.restart_problem)), 'danger'), rows];
  }, 0);
  const search = field('search', {
    label: t('Search settings'), placeholder: t('Search settings'), type: 'search', hideLabel: true, value: filter.search,
    oninput: ({ target }) => setFilter({ search: target.value.trim() }),
  });
  return [
    pageHeader({
      title: t('Node settings'),
      description: t('The settings that a node is running with. Those with a Change button take effect without a restart. Secrets are never shown.'),
    }),
    card({ flush: true },
      toolbar(nodeSelector(node), search, segmented(t('Source'), { '': t('All'), configured: t('Configured') }, filter.show, (show) => setFilter({ show })))),
    list.element,
    commandBox(commandIn(node.brokerGroup, 'config show', [], '--node', node.id)),
  ];
}
