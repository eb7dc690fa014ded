// The sign-in page, and the branding and preferences that it shares with the sidebar.

import { send } from './api.js';
import { fill, h } from './dom.js';
import { language, setLanguage, t } from './i18n.js';
import { button, codeBlock, errorNotice, field, notice } from './ui.js';

export const brand = () => [h('img', { src: 'console/logo.svg', alt: '' }), h('span', {}, 'Raft', h('b', {}, 'MQ'))];

const systemTheme = () => (matchMedia('(prefers-color-scheme: dark)').matches ? 'dark' : 'light');

/** Applies the saved theme. Without one, the page follows the system. */
export function applyTheme() {
  document.documentElement.style.colorScheme = localStorage.getItem('theme') ?? '';
}

/** Switches to the other theme. Switching back to the system's theme follows the system again. */
function toggleTheme() {
  const next = (localStorage.getItem('theme') ?? systemTheme()) === 'dark' ? 'light' : 'dark';
  if (next === systemTheme()) localStorage.removeItem('theme');
  else localStorage.setItem('theme', next);
  applyTheme();
}

export function preferences() {
  const [other, name] = language === 'zh' ? ['en', 'English'] : ['zh', '中文'];
  return [
    button(name, () => setLanguage(other), { kind: 'ghost', small: true, lang: other }),
    button(t('Switch theme'), toggleTheme, { kind: 'ghost', small: true, icon: 'theme', iconOnly: true }),
  ];
}

/** `refusal` is the error that requires the sign-in. It is shown if it is about a person whom the proxy has named, and who has no user. */
export function signInPage(onSignedIn, refusal) {
  const failure = h('div', { 'aria-live': 'polite' }, refusal.english.includes('person:') && errorNotice(refusal));
  const onsubmit = async (event) => {
    event.preventDefault();
    try {
      await send('POST', 'v1/session', Object.fromEntries(new FormData(event.target)));
      await onSignedIn();
    } catch (error) {
      fill(failure, errorNotice(error));
    }
  };
  return h('main', { class: 'sign-in' },
    h('div', { class: 'brand' }, brand()),
    h('form', { class: 'card', onsubmit },
      h('div', {}, h('h1', {}, t('Sign in')), h('p', { class: 'muted' }, t('Use the keys of a RaftMQ user.'))),
      !isSecureContext && notice([t('This connection is not encrypted, so others may read your secret key.'), ' ',
        h('a', { href: `https://${location.host}/${location.hash}` }, t('Use HTTPS'))], 'warning'),
      field('access_key', { label: t('Access key'), autocomplete: 'username', autocapitalize: 'none' }),
      field('secret_key', { label: t('Secret key'), type: 'password', autocomplete: 'current-password' }),
      failure, button(t('Sign in'), null, { type: 'submit', kind: 'primary' })),
    h('div', { class: 'stack' }, h('p', { class: 'muted small' }, t('No user yet? Run this command on a broker host:')), codeBlock('raftmq user create admin --super')),
    h('div', { class: 'row' }, preferences()));
}
