// The Users page: users and their access policies.

import { get, path, send, session } from './api.js';
import { command, option, repeatedOption } from './command.js';
import { confirmDelete, formDialog, ifChanged, splitList } from './dialog.js';
import { h } from './dom.js';
import { NONE } from './format.js';
import { t } from './i18n.js';
import { may } from './permissions.js';
import { table } from './table.js';
import { action, badge, card, live, menu, notice, pageHeader, status } from './ui.js';

/** Generates a random 128-bit secret key. */
const secretKey = () => [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, '0')).join('');

const isSuper = () => session.is_super;

const superUserField = (value) => ({ label: t('Super user'), hint: t('Has all permissions, and can manage users.'), type: 'checkbox', value, when: isSuper });

const selfWarning = (name) => name === session.user && notice(t('You are signed in as this user, and may lose your access to the console.'), 'warning');

const createUser = () => formDialog({
  title: t('Create user'),
  fields: {
    name: { label: t('Access key'), hint: t('Letters, digits and % | - _') },
    key: { label: t('Secret key'), value: secretKey(), minlength: 12, hint: t('Save this key now. It will not be shown again.') },
    is_super: superUserField(false),
  },
  command: ({ name, key, is_super }) => command('user create', [name || 'NAME'], ...option('--secret-key', key), is_super && '--super'),
  success: t('User created'),
  run: async ({ name, key, is_super }) => void await send('POST', 'v1/users', { name, secret: { key }, is_super: Boolean(is_super) }),
});

const userChanges = (user, { key, is_super, people }) => ({
  secret: key ? { key } : undefined,
  is_super: ifChanged(Boolean(is_super), user.is_super),
  people: people === undefined || people === user.people.join(', ') ? undefined : { names: splitList(people) },
});

const editUser = (user) => formDialog({
  title: t('Edit user {0}', user.name),
  submit: t('Save'),
  details: selfWarning(user.name),
  fields: {
    key: { label: t('New secret key'), hint: t('Leave this empty to keep the current key.'), minlength: 12, optional: true },
    people: {
      label: t('People'), value: user.people.join(', '), optional: true, when: isSuper,
      hint: t('Who acts as this user behind the sign-in proxy. For example: {0}', 'person:ann, group:sre'),
    },
    is_super: superUserField(user.is_super),
  },
  changes: (values) => userChanges(user, values),
  command: (values) => command('user update', [user.name], ...option('--secret-key', values.key), ...option('--super', userChanges(user, values).is_super),
    ...repeatedOption('--people', userChanges(user, values).people?.names)),
  success: t('User updated'),
  run: async (values) => void await send('PATCH', path`v1/users/${user.name}`, userChanges(user, values)),
});

const setDisabled = ({ name }, disabled) => formDialog({
  title: disabled ? t('Disable user') : t('Enable user'),
  description: disabled ? t('The brokers will reject all requests of {0}.', name) : t('The brokers will accept the keys of {0} again.', name),
  details: selfWarning(name),
  destructive: disabled,
  command: () => command('user update', [name], '--disabled', disabled),
  success: t('User updated'),
  run: async () => void await send('PATCH', path`v1/users/${name}`, { disabled }),
});

const deleteUser = ({ name }) => confirmDelete({
  title: t('Delete user {0}', name),
  submit: t('Delete user'),
  name,
  preview: async () => [h('p', {}, t('The brokers will reject all clients that use this access key, and its policies will be deleted. This cannot be undone.')), selfWarning(name)],
  command: command('user delete', [name]),
  success: t('User deleted'),
  run: async () => void await send('DELETE', path`v1/users/${name}`),
});

const ACTIONS = ['Pub', 'Sub', 'Get', 'List', 'Create', 'Update', 'Delete', 'All'];

/** Returns the resources of a policy. As on the command line, a name may start with its type, and commas separate several. */
const resourcesOf = ({ type, pattern }) => (type === '*' ? [type] : splitList(pattern || 'NAME').map((name) => (/^(Topic|Group|Cluster):/.test(name) ? name : `${type}:${name}`)));

/** Opens the dialog that adds a policy for one of `users`. */
const addPolicy = (users) => formDialog({
  title: t('Add policy'),
  description: t('The policy replaces an earlier one with the same resource and decision, so select all its actions. A default policy replaces only a default policy.'),
  fields: {
    user: { label: t('User'), options: Object.fromEntries(users.map(({ name }) => [name, name])), value: users.find((it) => !it.is_super)?.name, half: true },
    decision: { label: t('Decision'), options: { allow: t('Allow'), deny: t('Deny') }, half: true },
    type: { label: t('Resource type'), options: { Topic: t('Topic'), Group: t('Consumer group'), Cluster: t('Cluster'), '*': t('All resources') }, half: true },
    pattern: { label: t('Name'), hint: t('End it with * to match a prefix.'), half: true, when: ({ type }) => type !== '*' },
    actions: { label: t('Actions'), choices: ACTIONS, value: ['Pub'] },
    source_ips: { label: t('Source networks'), optional: true, placeholder: t('Any address'), hint: t('For example: {0}', '10.0.0.0/8, 192.168.1.7') },
    is_default: { label: t('Default policy'), hint: t('It decides only if no other policy applies.'), type: 'checkbox' },
  },
  isValid: ({ actions }) => actions.length > 0,
  command: (values) => command('policy create', [values.user], '--resources', resourcesOf(values).join(), '--actions', values.actions.join(','),
    ...option('--source-ips', splitList(values.source_ips).join(',')), '--decision', values.decision, values.is_default && '--default'),
  success: t('Policy added'),
  run: async (values) => void await send('POST', path`v1/users/${values.user}/policies`, {
    added: resourcesOf(values).map((resource) => ({
      resource, actions: values.actions, source_ips: splitList(values.source_ips), deny: values.decision === 'deny', is_default: Boolean(values.is_default),
    })),
  }),
});

const decisionBadge = ({ deny, is_default }) => [deny ? badge(t('Deny'), 'danger') : badge(t('Allow'), 'ok'), is_default && [' ', badge(t('Default'))]];
const scope = ({ actions, source_ips }) => [actions.join(', '), ...source_ips].join(' · ');

/** The broker deletes all policies of a resource together, so the dialog lists them. */
const deletePolicy = ({ user, resource }) => formDialog({
  title: t('Delete policy'),
  // The page is not refreshed, so its policies may be stale.
  impact: async () => {
    const { users } = await get('v1/users');
    const deleted = users.find((it) => it.name === user)?.policies.filter((it) => it.resource === resource) ?? [];
    return [h('p', {}, t('These policies of {0} for {1} will be deleted:', user, resource)),
      deleted.map((it) => h('p', {}, decisionBadge(it), ' ', h('code', {}, scope(it)))),
      deleted.some((it) => it.deny) && h('strong', {}, t('Without the deny policy, the user may gain access through another policy.'))];
  },
  destructive: true,
  command: () => command('policy delete', [user], '--resources', resource),
  success: t('Policy deleted'),
  run: async () => void await send('POST', path`v1/users/${user}/policies`, { removed: [resource] }),
});

/** Returns the reason why `user` must stay, if access control is on and no other super user is enabled. */
const lastSuperUser = (user, users) => session.user && users.every((it) => (it.is_super && !it.disabled) === (it === user))
  && t('This is the last super user. Create another one first.');

const userActions = (user, blocked) => menu(user.name, [
  may('UpdatePolicies') && { text: t('Add policy'), icon: 'plus', onclick: () => addPolicy([user]) },
  may('UpdateUser') && { text: t('Edit'), icon: 'edit', onclick: () => editUser(user) },
  may('UpdateUser') && { text: user.disabled ? t('Enable') : t('Disable'), icon: user.disabled ? 'play' : 'pause', blocked, onclick: () => setDisabled(user, !user.disabled) },
  may('DeleteUser') && { text: t('Delete'), icon: 'trash', danger: true, blocked, onclick: () => deleteUser(user) },
]);

const userTable = (users) => card({ flush: true }, table({
  label: t('Users'),
  rows: users,
  sort: { column: 0 },
  empty: {
    icon: 'user', title: t('No users yet'), text: isSuper() && t('Create a super user first, then set require_auth = true and restart the nodes one by one.'),
    action: may('CreateUser') && action(t('Create user'), createUser, { icon: 'plus' }),
  },
  columns: [
    { title: t('Access key'), cell: (it) => h('strong', {}, it.name), sort: (it) => it.name },
    { title: t('Status'), cell: (it) => (it.disabled ? status(t('Disabled')) : status(t('Enabled'), 'ok')), sort: (it) => it.disabled },
    { title: t('Role'), cell: (it) => (it.is_super ? badge(t('Super user'), 'accent') : badge(t('User'))), sort: (it) => it.is_super },
    users.some((it) => it.people.length > 0) && { title: t('People'), class: 'wide-only wrap', cell: (it) => (it.people.length ? h('code', {}, it.people.join(', ')) : NONE) },
    { title: t('Policies'), numeric: true, class: 'wide-only', cell: (it) => it.policies.length, sort: (it) => it.policies.length },
    { class: 'actions', cell: (it) => userActions(it, lastSuperUser(it, users)) },
  ],
}));

const policyTable = (users) => card({
  title: t('Policies'), flush: true,
  description: t('The policy with the most specific resource decides, and a denial wins a tie. A default policy decides only if no other one applies. Without a policy, a request is denied.'),
  actions: may('UpdatePolicies') && action(t('Add policy'), () => addPolicy(users), { icon: 'plus', small: true }),
}, table({
  label: t('Policies'),
  rows: users.flatMap(({ name, policies }) => policies.map((policy) => ({ user: name, ...policy }))),
  sort: { column: 0 },
  empty: t('No user has a policy yet.'),
  columns: [
    { title: t('User'), cell: (it) => it.user, sort: (it) => it.user },
    { title: t('Decision'), cell: decisionBadge, sort: (it) => it.deny },
    { title: t('Resource'), cell: (it) => [h('code', {}, it.resource), h('code', { class: 'subtext narrow-only' }, scope(it))], sort: (it) => it.resource },
    { title: t('Actions'), class: 'wide-only', cell: (it) => h('code', {}, it.actions.join(', ')) },
    { title: t('Source networks'), class: 'wide-only', cell: (it) => (it.source_ips.length ? h('code', {}, it.source_ips.join(', ')) : h('span', { class: 'muted' }, t('Any address'))) },
    { class: 'actions', cell: (it) => may('UpdatePolicies') && action(t('Delete policy'), () => deletePolicy(it), { kind: 'ghost danger', icon: 'trash', iconOnly: true, small: true, subject: `${it.user}, ${it.resource}` }) },
  ],
}));

export const usersPage = () => [
  pageHeader({
    title: t('Users'),
    description: may('CreateUser') && !isSuper() && t('You manage the users whose names start with the prefix of your team, and can grant them no more than you have.'),
    actions: may('CreateUser') && action(t('Create user'), createUser, { kind: 'primary', icon: 'plus' }),
  }),
  !session.user && notice(t('Access control is off. These users and policies are not enforced until you set require_auth = true.'), 'warning'),
  // Not refreshed, because each request for the user list is written to the audit log.
  live(() => get('v1/users'), ({ users }) => [userTable(users), users.length > 0 && policyTable(users)], 0).element,
];
