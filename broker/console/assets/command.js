// The `raftmq` command line that is equivalent to an action in the console.

import { session } from './api.js';
import { fill, h } from './dom.js';
import { t } from './i18n.js';
import { copyButton } from './ui.js';

const quote = (word) => (/^[\w.,:/=@+-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** Returns the words of a command-line option, or no words if the value is empty. */
export function option(name, value) {
  if (value === undefined || value === '') return [];
  return String(value).startsWith('-') ? [`${name}=${value}`] : [name, value];
}

/** Returns the words of an option that is repeated for each item of a list. An empty value clears the list. */
export const repeatedOption = (name, items) => (items?.length === 0 ? [name, ''] : (items ?? []).flatMap((item) => option(name, item)));

/**
 * Builds a shell-quoted `raftmq` command line for this cluster, from a subcommand such as `topic create`, its positional
 * arguments and its options. Undefined options are omitted.
 */
export function command(subcommand, operands, ...options) {
  const usesClientPort = ['message send', 'message recall'].includes(subcommand);
  const address = usesClientPort ? option('--endpoint', session.endpoint) : option('--admin', session.admin);
  const flags = [...options.filter((word) => word !== undefined), ...address];
  const words = operands.some((it) => /^-./s.test(it)) ? [...flags, '--', ...operands] : [...operands, ...flags];
  return ['raftmq', subcommand, ...words.map(String).map(quote)].join(' ');
}

/** Builds a command line for one broker group. Without `--broker-group`, it would apply to all of them or to another one. */
export const commandIn = (brokerGroup, ...words) => command(...words, ...option('--broker-group', brokerGroup));

/** Shows a command line with a copy button. The element's `update(line)` changes the command. */
export function commandBox(line = '') {
  const code = h('code', { class: 'command' });
  // An option and its value stay on one line if they fit.
  const update = (text) => fill(code, text.split(/(?<= )(--[\w-]+(?: [^-\s]\S*)?)/).map((part, index) => (index % 2 ? h('span', {}, part) : part)));
  update(line);
  const element = h('div', { class: 'command-box' }, h('div', {}, h('small', {}, t('Equivalent command')), code), copyButton(() => code.textContent));
  return Object.assign(element, { update });
}
