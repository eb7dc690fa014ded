// The console's entry point: routing, the session and the page layout.

import { change, forgetMissing, get, missing, request } from './api.js';
import { nodes, users } from './cluster.js';
import { groups } from './groups.js';
import { messages } from './messages.js';
import { overview } from './overview.js';
import { reference } from './reference.js';
import { topics } from './topics.js';
import { h, note, problem, RETRY_MS, session } from './view.js';
import { deadLetters, waiting } from './waiting.js';
import { chooseLanguage, language, t } from './words.js';

/** The title and render function of each page, keyed by the first path segment after `#/`. */
const PAGES = {
  '': [t('Overview'), overview],
  topics: [t('Topics'), topics],
  groups: [t('Consumer groups'), groups],
  messages: [t('Messages'), messages],
  'dead-letters': [t('Dead letters'), deadLetters],
  pending: [t('Pending'), waiting],
  nodes: [t('Nodes'), nodes],
  users: [t('Users'), users],
  api: ['API', reference],
};

const main = h('main', { id: 'main', tabindex: -1 });
/** Shows a notice if the last change did not reach every broker group. */
const told = h('div', { 'aria-live': 'polite' });

/** Names the broker groups that the page does not cover. */
const partial = h('div', { 'aria-live': 'polite' });

/** Decodes a path segment. Invalid escapes are kept, because users may type `%DLQ%billing` unencoded. */
function decode(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

/** Renders the page that the URL fragment selects, such as `#/topics/orders?x=y`. */
function show() {
  forgetMissing();
  const [path, query] = location.hash.slice(2).split('?');
  const [page, ...rest] = path.split('/').map(decode);
  const [title, draw] = PAGES[page] ?? PAGES[''];
  document.title = [...rest, title, session.cluster].filter(Boolean).join(' – ');
  document.querySelectorAll('nav a').forEach((it) => it.setAttribute('aria-current', it.hash === `#/${page}` ? 'page' : 'false'));
  try {
    main.replaceChildren(...[draw(rest, new URLSearchParams(query))].flat(Infinity).filter(Boolean));
  } catch (error) {
    main.replaceChildren(problem(error));
  }
}

function frame() {
  const other = language === 'zh' ? ['en', 'English'] : ['zh', '中文'];
  const pages = Object.entries(PAGES).map(([page, [title]]) => h('a', { href: `#/${page}` }, title));
  const signOut = async () => {
    await request('DELETE', 'v1/session');
    location.reload();
  };
  document.body.replaceChildren(
    h('header', {},
      h('strong', {}, session.cluster), h('nav', { 'aria-label': t('Pages') }, pages),
      session.user && h('span', {}, session.user, ' ', h('button', { type: 'button', onclick: signOut }, t('Sign out'))),
      h('button', { type: 'button', lang: other[0], onclick: () => chooseLanguage(other[0]) }, other[1])),
    session.may_change ? '' : note(
      t('Access control is off, so this console only shows statistics. Set require_auth = true to view messages and make changes. If only this machine can reach the port, open the console as localhost.')),
    told, partial, main);
}

function signIn() {
  const field = (name, type, label) => h('div', { class: 'field' },
    h('label', { for: name }, label), h('input', { id: name, name, type, required: true, autocomplete: type === 'password' ? 'current-password' : 'username' }));
  const failure = h('div', { 'aria-live': 'polite' });
  const submit = async (event) => {
    event.preventDefault();
    try {
      await change('POST', 'v1/session', Object.fromEntries(new FormData(event.target)));
      await start();
    } catch (error) {
      failure.replaceChildren(problem(error));
    }
  };
  document.querySelectorAll('dialog').forEach((dialog) => dialog.close());
  document.body.replaceChildren(h('main', {},
    h('h1', {}, t('Sign in')),
    !isSecureContext && h('div', { class: 'note bad' }, h('p', {}, t('This connection is not encrypted: others may read your secret key.'), ' ',
      h('a', { href: `https://${location.host}/${location.hash}` }, t('Use TLS')))),
    h('form', { onsubmit: submit }, field('access_key', 'text', t('Access key')), field('secret_key', 'password', t('Secret key')),
      failure, h('button', { class: 'main' }, t('Sign in'))),
    h('p', { class: 'quiet' }, t('No user yet? Run this command on a broker host:')), h('code', { class: 'command' }, 'raftmq user create admin --super')));
}

async function start() {
  Object.assign(session, await get('v1/session'));
  frame();
  show();
}

document.documentElement.lang = language;
addEventListener('hashchange', () => {
  show();
  main.focus({ preventScroll: true });
});
addEventListener('signed-out', signIn);
addEventListener('changed', ({ detail: failed }) => told.replaceChildren(...(failed.length
  ? failed.map(({ name, reason }) => note(t('Broker group {0} has not applied the change: {1}', name, reason), 'bad')) : [])));
addEventListener('covered', () => {
  const texts = missing().map(({ name, reason }) => t('This page is incomplete, because broker group {0} is missing: {1}', name, reason));
  // An unchanged notice is not rendered again, because screen readers would repeat it.
  if (partial.textContent !== texts.join('')) partial.replaceChildren(...texts.map((text) => note(text, 'bad')));
});
const open = () => start().catch((error) => {
  if (error.status === 401) return signIn();
  document.body.replaceChildren(h('main', {}, problem(error)));
  if (!(error.status < 500)) setTimeout(open, RETRY_MS);
});
open();
