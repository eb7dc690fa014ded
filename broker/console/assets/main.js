// The console's entry point: routing, the session and the page layout.

import { actAs, clearMissing, loadSession, missingBrokerGroups, request, session } from './api.js';
import { auditPage } from './audit.js';
import { clientsPage } from './clients.js';
import { clusterSettingsPage } from './cluster-settings.js';
import { deadLettersPage } from './dead-letters.js';
import { deletedTopicsPage } from './deleted-topics.js';
import { closeDrawer, toast, toasts } from './dialog.js';
import { fill, h } from './dom.js';
import { groupsPage } from './groups.js';
import { language, t } from './i18n.js';
import { icon } from './icons.js';
import { messagesPage } from './messages.js';
import { nameServersPage } from './name-servers.js';
import { nodesPage } from './nodes.js';
import { overviewPage } from './overview.js';
import { missingNotices } from './partial.js';
import { pendingPage } from './pending.js';
import { may } from './permissions.js';
import { referencePage } from './reference.js';
import { settingsPage } from './settings.js';
import { applyTheme, brand, preferences, signInPage } from './sign-in.js';
import { otherConsoles, ownNode, readAddresses, staleNotice, watchNode } from './stale.js';
import { subscriptionsPage } from './subscriptions.js';
import { teamsPage } from './teams.js';
import { topicsPage } from './topics.js';
import { button, emptyState, errorNotice, field, linkButton, notice, pageHeader, RETRY_MS } from './ui.js';
import { usersPage } from './users.js';

/**
 * The sections of the sidebar. A page's `id` is the first path segment after `#/`. It is listed only if the user may make the
 * operation `needs`. A page with a `parent` is reached from that page instead.
 */
const SECTIONS = [
  [null, [{ id: '', title: t('Overview'), icon: 'overview', render: overviewPage }]],
  [t('Messaging'), [
    { id: 'topics', title: t('Topics'), icon: 'topic', render: topicsPage },
    { id: 'deleted-topics', title: t('Deleted topics'), render: deletedTopicsPage, parent: 'topics' },
    { id: 'groups', title: t('Consumer groups'), icon: 'group', render: groupsPage },
    { id: 'subscriptions', title: t('Subscriptions'), render: subscriptionsPage, parent: 'groups' },
    { id: 'messages', title: t('Messages'), icon: 'message', render: messagesPage },
    { id: 'dead-letters', title: t('Dead letters'), icon: 'dead-letter', render: deadLettersPage },
    { id: 'pending', title: t('Pending'), icon: 'clock', render: pendingPage },
    { id: 'clients', title: t('Clients'), icon: 'client', render: clientsPage },
  ]],
  [t('Cluster'), [
    { id: 'nodes', title: t('Nodes'), icon: 'node', render: nodesPage, needs: 'ClusterStatus' },
    { id: 'name-servers', title: t('Name servers'), icon: 'name-server', render: nameServersPage, needs: 'ListNameServers' },
    { id: 'cluster-settings', title: t('Cluster settings'), icon: 'filter', render: clusterSettingsPage, needs: 'GetClusterSettings' },
    { id: 'settings', title: t('Node settings'), icon: 'settings', render: settingsPage, needs: 'ListSettings' },
  ]],
  [t('Administration'), [
    { id: 'teams', title: t('Teams'), icon: 'team', render: teamsPage },
    { id: 'users', title: t('Users'), icon: 'user', render: usersPage, needs: 'ListUsers' },
    { id: 'audit', title: t('Audit'), icon: 'audit', render: auditPage, needs: 'SearchAudit' },
    { id: 'api', title: t('HTTP API'), icon: 'code', render: referencePage },
  ]],
];

const NOT_FOUND = {
  title: t('Page not found'),
  render: () => [pageHeader({ title: t('Page not found') }), emptyState({ icon: 'search', action: linkButton(t('Overview'), '#/') })],
};

const content = h('div', { class: 'page' });
/** Names the broker groups that the last change did not reach. */
const changeNotices = h('div', { class: 'stack', 'aria-live': 'polite' });
/** Names the broker groups that the page does not cover. */
const coverageNotices = h('div', { class: 'stack', 'aria-live': 'polite' });
const main = h('main', { tabindex: -1 });

/** Decodes a path segment. Invalid escapes are kept, because users may type `%DLQ%billing` unencoded. */
function decode(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

function setMenuOpen(isOpen) {
  const toggle = document.querySelector('.menu-toggle');
  fill(toggle, icon(isOpen ? 'close' : 'menu')).setAttribute('aria-expanded', isOpen);
}

/** Renders the page that the URL fragment selects, such as `#/topics/orders?x=y`. */
function renderPage() {
  if (!main.isConnected) return;
  const [path, query] = location.hash.slice(2).split('?');
  const [id, ...segments] = path.split('/').map(decode);
  const page = SECTIONS.flatMap(([, pages]) => pages).find((it) => it.id === id) ?? NOT_FOUND;
  clearMissing();
  closeDrawer();
  setMenuOpen(false);
  document.title = [...segments, page.title, session.cluster, 'RaftMQ'].filter(Boolean).join(' · ');
  document.querySelectorAll('.sidebar nav a').forEach((it) => it.setAttribute('aria-current', it.hash === `#/${page.parent ?? id}` ? 'page' : 'false'));
  try {
    fill(content, page.render(segments, new URLSearchParams(query)));
  } catch (error) {
    fill(content, errorNotice(error));
  }
}

async function signOut() {
  try {
    await request('DELETE', 'v1/session');
    location.reload();
  } catch (error) {
    toast(t('Signing out has failed: {0}', error.message), 'danger');
  }
}

/** Shows who is signed in. The proxy signs in a person who has users, so only the proxy can sign that person out. */
function identity({ person, user, users_of_person: users }) {
  const options = Object.fromEntries(users.map((name) => [name, name]));
  return [
    h('div', { class: 'row' }, icon('user'),
      h('span', { class: 'grow' }, person ?? user, person && users.length <= 1 && h('span', { class: 'subtext' }, t('Acting as {0}', user))),
      users.length === 0 && button(t('Sign out'), signOut, { kind: 'ghost', small: true, icon: 'sign-out', iconOnly: true })),
    users.length > 1 && field('act_as', { label: t('Act as'), value: user, options, onchange: ({ target }) => actAs(target.value) }),
  ];
}

function sidebar() {
  const section = ([title, all]) => {
    const pages = all.filter(({ needs, parent }) => !parent && (!needs || may(needs)));
    return pages.length > 0 && [
      title && h('p', {}, title),
      pages.map((page) => h('a', { href: `#/${page.id}`, onclick: () => setMenuOpen(false) }, icon(page.icon), page.title)),
    ];
  };
  const toggle = button(t('Menu'), () => setMenuOpen(toggle.ariaExpanded !== 'true'), { kind: 'ghost menu-toggle', iconOnly: true });
  return h('header', { class: 'sidebar' },
    button(t('Skip to content'), () => main.focus(), { kind: 'primary skip' }),
    h('div', { class: 'sidebar-top' }, h('a', { class: 'brand', href: '#/' }, brand()), h('span', { class: 'cluster-name' }, session.cluster), toggle),
    h('div', { class: 'sidebar-body' },
      h('div', { class: 'cluster' }, h('strong', {}, session.cluster), h('span', {}, t('Connected to {0}', ownNode()))),
      h('nav', { 'aria-label': t('Pages') }, SECTIONS.map(section)),
      h('div', { class: 'sidebar-footer' },
        session.user && identity(session),
        h('div', { class: 'row' }, h('span', { class: 'grow small' }, `v${session.version}`), preferences()))));
}

async function start() {
  await loadSession();
  const readOnly = !session.may_change && notice(
    t('Access control is off, so this console only shows statistics. Set require_auth = true to view messages and make changes. If only this machine can reach the port, open the console as localhost.'));
  fill(document.body, sidebar(), fill(main, staleNotice, readOnly, changeNotices, coverageNotices, content), toasts);
  renderPage();
  readAddresses();
}

function showSignIn(error) {
  if (document.querySelector('.sign-in')) return;
  document.title = `${t('Sign in')} · RaftMQ`;
  fill(document.body, signInPage(start, error)).querySelector('input').focus();
}

const connect = () => start().catch((error) => {
  if (error.status === 401) return showSignIn(error);
  fill(document.body, h('main', { class: 'sign-in' }, h('h1', { class: 'brand' }, brand()), errorNotice(error)));
  if (!(error.status < 500)) setTimeout(connect, RETRY_MS);
});

addEventListener('hashchange', () => {
  document.querySelector('dialog.modal')?.close();
  renderPage();
  scrollTo(0, 0);
  main.focus({ preventScroll: true });
});
addEventListener('rerender', () => {
  renderPage();
  main.focus({ preventScroll: true });
});
addEventListener('signed-out', ({ detail: error }) => showSignIn(error));
addEventListener('own-node-removed', () => fill(content, pageHeader({ title: t('Node removed') }),
  notice([t('{0} served this console, and is no longer a member of the cluster.', ownNode()), otherConsoles()], 'ok')));
addEventListener('changed', ({ detail: missing }) => fill(changeNotices, missingNotices('change', missing)));
addEventListener('coverage', () => {
  const notices = missingNotices('page', missingBrokerGroups());
  // An unchanged notice is not rendered again, because screen readers would repeat it.
  if (coverageNotices.textContent !== notices.map((it) => it.textContent).join('')) fill(coverageNotices, notices);
});
document.documentElement.lang = language === 'zh' ? 'zh-CN' : 'en';
applyTheme();
connect();
watchNode();
