// The Nodes page, and the Users page with access policies.

import { change, get, path, within } from './api.js';
import { brokerGroups, health, leader, nodeWarnings } from './overview.js';
import { action, ask, askToDelete, bytes, command, commandIn, danger, h, live, number, option, table } from './view.js';
import { t } from './words.js';

const ASK_AGAIN_MS = 500;
const REMOVED_WITHIN_MS = 60_000;
const pause = () => new Promise((resolve) => setTimeout(resolve, ASK_AGAIN_MS));

function handOver(group, node) {
  ask({
    title: t('Transfer leadership'),
    about: t('{0} will become the leader. Sends pause briefly.', node.broker_name),
    typed: () => commandIn(group, 'cluster', 'transfer-leader', '--to', node.node_id),
    run: async () => void await change('POST', within('v1/cluster/leader', group), { to_node_id: node.node_id }),
  });
}

/** Opens the dialog that adds a node. If `replaced` is given, the new node replaces that node. */
function add(group, replaced) {
  ask({
    title: replaced ? t('Replace the node') : t('Add a node'),
    about: t('Start the new node first, with an empty disk and a node id that has never been used.'),
    fields: { address: { label: t('Peer address (host:port)') } },
    typed: ({ address }) => commandIn(group, 'cluster', ...(replaced ? ['replace-node', replaced.node_id] : ['add-node']), address || 'HOST:8082'),
    run: async ({ address }, say) => {
      for (let has_begun = false; ; has_begun = true) {
        const added = await change('POST', within('v1/cluster/nodes', group), { peer_address: address, replaced_node_id: replaced?.node_id, has_begun });
        if (added.done) return;
        const text = t('The node has {0} of {1} log entries left to copy. The operation continues if you leave this page.', number(added.lag_entries), number(added.log_entries));
        if (!say(text)) return;
        await pause();
      }
    },
  });
}

const remove = (group, node) => askToDelete(t('Remove the node'), node.broker_name, commandIn(group, 'cluster', 'remove-node', node.node_id, '--execute'), async (say) => {
  await change('DELETE', within(path`v1/cluster/nodes/${node.node_id}`, group), { execute: true });
  // The node that serves this console lists itself even after it has left the group.
  const isThere = async () => (await get('v1/cluster', { broker_group: group })).members.some((it) => it.node_id === node.node_id && it.peer_address && it.status?.membership !== 'none');
  const until = Date.now() + REMOVED_WITHIN_MS;
  while (say(t('Removing the node. The operation continues if you leave this page.')) && await isThere()) {
    if (Date.now() > until) throw new Error(t('The node has not left yet. The removal continues in the background; check the node list.'));
    await pause();
  }
}, async () => {
  const { remaining_node_ids } = await change('DELETE', within(path`v1/cluster/nodes/${node.node_id}`, group));
  return h('p', {}, t('Nodes that keep a copy of the data: {0}. This cannot be undone.', remaining_node_ids.join(', ') || '–'));
});

const ROLES = { leader: t('leader'), follower: t('follower'), candidate: t('candidate'), learner: t('learner') };

function role({ status, leaving, replaces }) {
  const remark = (leaving && t('leaving')) || (replaces && t('replaces node {0}', replaces)) || (status?.membership === 'none' && t('not a member'));
  return [ROLES[status?.role] ?? '–', remark ? h('small', {}, remark) : null];
}

export function nodes() {
  const draw = (cluster) => {
    const [leads, { group }] = [leader(cluster), cluster];
    const row = (node) => {
      const { status } = node;
      const wrong = nodeWarnings(node, cluster).map(([text, advice]) => h('div', { class: 'bad' }, text, h('small', {}, advice)));
      return [
        [node.broker_name, h('small', {}, node.peer_address)], role(node), wrong.length ? wrong : t('none'), node === leads ? '–' : number(node.lag_entries),
        status ? `${bytes(status.disk_free_bytes)} / ${bytes(status.disk_total_bytes)}` : '–', status ? bytes(status.log_bytes) : '–', status?.version,
        [node !== leads && status?.membership === 'voter' && action(t('Make leader'), () => handOver(group, node), node.broker_name), ' ',
          action(t('Replace'), () => add(group, node), node.broker_name), ' ', danger(t('Remove'), () => remove(group, node), node.broker_name)],
      ];
    };
    const { isWhole, text } = health(cluster);
    return [
      h('h2', {}, t('Broker group {0}', group)),
      h('p', { class: 'row' }, h('span', { class: isWhole ? 'good' : 'bad' }, text), action(t('Add a node'), () => add(group))),
      table(t('Nodes'), [t('Node'), t('Role'), t('Warnings'), `>${t('Entries behind')}`, `>${t('Disk free')}`, `>${t('Log')}`, t('Version'), ''], cluster.members.map(row), t('None.')),
    ];
  };
  const down = ({ name, reason }) => [h('h2', {}, t('Broker group {0}', name)), h('p', { class: 'bad' }, t('Broker group {0} is down: {1}', name, reason))];
  const drawAll = (cluster) => [...brokerGroups(cluster).flatMap(draw), ...cluster.missing_broker_groups.flatMap(down)];
  return [h('h1', {}, t('Nodes')), live(() => get('v1/cluster'), drawAll).box];
}

/** Generates a random 128-bit secret key. */
const secretKey = () => [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, '0')).join('');

function createUser() {
  ask({
    title: t('Create a user'),
    fields: {
      name: { label: t('Access key'), hint: t('Letters, digits and % | - _') },
      key: { label: t('Secret key'), value: secretKey(), minlength: 12, hint: t('Save this key now. It will not be shown again.') },
      is_super: { label: t('Super user (all permissions)'), type: 'checkbox' },
    },
    typed: ({ name, key, is_super }) => command('user', 'create', name || 'NAME', '--secret-key', key, ...(is_super ? ['--super'] : [])),
    run: async ({ name, key, is_super }) => void await change('POST', 'v1/users', { name, secret: { key }, is_super: is_super === 'on' }),
  });
}

function updateUser(user) {
  ask({
    title: t('Edit the user'),
    about: user.name,
    fields: {
      key: { label: t('New secret key (leave empty to keep the current key)'), minlength: 12, optional: true, autocomplete: 'off' },
      is_super: { label: t('Super user (all permissions)'), type: 'checkbox', value: user.is_super },
    },
    typed: ({ key, is_super }) => command('user', 'update', user.name, ...option('--secret-key', key), '--super', is_super === 'on'),
    run: async ({ key, is_super }) => void await change('PATCH', path`v1/users/${user.name}`, { secret: key && { key }, is_super: is_super === 'on' }),
  });
}

function disable(user) {
  const disabled = !user.disabled;
  ask({
    title: disabled ? t('Disable the user') : t('Enable the user'),
    about: user.name,
    typed: () => command('user', 'update', user.name, '--disabled', disabled),
    run: async () => void await change('PATCH', path`v1/users/${user.name}`, { disabled }),
  });
}

const removeUser = (name) => askToDelete(t('Delete the user'), name, command('user', 'delete', name), async () => void await change('DELETE', path`v1/users/${name}`));

const words = (text) => text.split(',').map((word) => word.trim()).filter(Boolean);

function addPolicy(user) {
  ask({
    title: t('Add a policy'),
    about: [t('{0} may perform an action if a policy allows it and no policy denies it.', user.name), ' ',
      t('The policy replaces an earlier one with the same resource and decision, so list all actions.')],
    fields: {
      resource: { label: t('Resource'), value: 'Topic:', hint: t('Topic:NAME, Group:NAME or Cluster:NAME, with * at the end of a prefix; or * for everything') },
      actions: { label: t('Actions'), value: 'Pub', hint: 'All, Pub, Sub, Create, Update, Delete, Get, List' },
      source_ips: { label: t('Source networks'), optional: true, hint: '10.0.0.0/8, 192.168.1.7' },
      decision: { label: t('Decision'), options: { allow: t('allow'), deny: t('deny') } },
    },
    typed: ({ resource, actions, source_ips, decision }) => command('policy', 'create', user.name, '--resources', resource, '--actions', words(actions).join(','),
      ...option('--source-ips', words(source_ips).join(',')), '--decision', decision),
    run: async ({ resource, actions, source_ips, decision }) => void await change('POST', path`v1/users/${user.name}/policies`,
      { added: [{ resource, actions: words(actions), source_ips: words(source_ips), deny: decision === 'deny' }] }),
  });
}

function removePolicy(user, { resource }) {
  ask({
    title: t('Delete the policy'),
    about: t('Deletes the allow and deny rules of {0} for {1}.', user.name, resource),
    typed: () => command('policy', 'delete', user.name, '--resources', resource),
    run: async () => void await change('POST', path`v1/users/${user.name}/policies`, { removed: [resource] }),
  });
}

export function users() {
  const policy = (user, it) => h('div', {}, `${it.deny ? t('denied') : t('allowed')}: ${it.actions.join(', ')} – ${it.resource}`,
    it.source_ips.length > 0 && ` (${it.source_ips.join(', ')})`, ' ', danger(t('Delete'), () => removePolicy(user, it), `${user.name}, ${it.resource}`));
  const row = (user) => [
    user.name, user.is_super ? t('all permissions') : user.policies.map((it) => policy(user, it)), user.disabled ? t('disabled') : t('enabled'),
    [action(t('Add a policy'), () => addPolicy(user), user.name), ' ', action(t('Edit'), () => updateUser(user), user.name), ' ',
      action(user.disabled ? t('Enable') : t('Disable'), () => disable(user), user.name), ' ', danger(t('Delete'), () => removeUser(user.name), user.name)],
  ];
  return [
    h('h1', {}, t('Users')), action(t('Create a user'), createUser),
    // Not refreshed, because each request for the user list is written to the audit log.
    live(() => get('v1/users'), ({ users: found }) => table(t('Users'), [t('User'), t('May do'), t('State'), ''], found.map(row),
      t('None. Create a super user first, then set require_auth = true and restart the nodes one by one.')), 0).box,
  ];
}
