// The HTTP API page, rendered from the broker's OpenAPI document.

import { get } from './api.js';
import { fill, h } from './dom.js';
import { t } from './i18n.js';
import { icon } from './icons.js';
import { table } from './table.js';
import { badge, card, codeBlock, linkButton, live, pageHeader, prose } from './ui.js';

const EXAMPLES = `curl --data 'hello' '${location.origin}/v1/topics/demo/messages?tag=greeting'
curl --request POST '${location.origin}/v1/groups/readers/topics/demo/receive?wait_ms=5000'
curl --data '{"receipt_handles": ["HANDLE"]}' ${location.origin}/v1/groups/readers/topics/demo/ack`;

/** The sections of the page. An operation belongs to the first one whose pattern matches its path. */
const SECTIONS = [
  [t('Messages'), /\/(messages|receive|ack|delayed|transactions)\b/],
  [t('Topics'), /^\/v1\/(deleted-)?topics/],
  [t('Consumer groups'), /^\/v1\/(groups|subscriptions)/],
  [t('Dead letters'), /^\/v1\/dead-letters/],
  [t('Administration'), /^\/v1\/(teams|users|audit)/],
  [t('Cluster'), /./],
];

const METHOD_TONES = { get: 'info', post: 'ok', put: 'warning', patch: 'warning', delete: 'danger' };

const typeName = (schema) => (schema.items ? `${typeName(schema.items)}[]` : schema.enum?.join(' | ') ?? schema.$ref?.split(/[/.]/).at(-1) ?? schema.type);

function fieldTable(label, title, fields) {
  return fields.length > 0 && table({
    label: `${title}: ${label}`,
    rows: fields,
    columns: [
      { title, cell: ([name]) => h('code', {}, name) },
      { title: t('Type'), class: 'type', cell: ([, schema]) => h('code', { class: 'muted' }, typeName(schema)) },
      { title: t('Description'), class: 'wrap', cell: ([, schema]) => prose(schema.description) },
    ],
  });
}

function operationRow({ method, path, description, parameters = [], requestBody, responses }, schemas) {
  const label = `${method} ${path}`;
  const fieldsOf = (body) => Object.entries(schemas[body?.content?.['application/json']?.schema.$ref?.split('/').at(-1)]?.properties ?? {});
  const [summary, ...rest] = description.split(/(?<=\.)\s+(?=[A-Z`])/);
  const details = h('div', { class: 'stack' });
  const ontoggle = () => fill(details, rest.length > 0 && h('p', {}, prose(rest.join(' '))),
    fieldTable(label, t('Parameter'), parameters.map((it) => [it.name, { description: it.description, ...it.schema }])),
    fieldTable(label, t('Request field'), fieldsOf(requestBody).filter(([name]) => !parameters.some((it) => it.name === name))),
    fieldTable(label, t('Response field'), fieldsOf(responses[200])));
  return h('details', { class: 'operation', ontoggle },
    h('summary', {}, badge(method.toUpperCase(), METHOD_TONES[method]), h('code', {}, path), h('span', { class: 'muted' }, prose(summary)), icon('chevron-down')), details);
}

function sections({ paths, components }) {
  const operations = Object.entries(paths).flatMap(([path, methods]) => Object.keys(METHOD_TONES).flatMap((method) => (methods[method] ? { method, path, ...methods[method] } : [])));
  const titleOf = ({ path }) => SECTIONS.find(([, pattern]) => pattern.test(path))[0];
  return SECTIONS.map(([title]) => card({ title, flush: true }, operations.filter((it) => titleOf(it) === title).map((it) => operationRow(it, components.schemas))));
}

export const referencePage = () => [
  pageHeader({
    title: t('HTTP API'),
    description: t('The API offers everything that this console does.'),
    actions: linkButton(t('OpenAPI document'), 'v1/openapi.json', { icon: 'external' }),
  }),
  card({ title: t('Send, receive and acknowledge a message') }, codeBlock(EXAMPLES),
    h('p', { class: 'muted' }, t('If access control is on, add this option:'), ' ', h('code', {}, '--user ACCESS_KEY:SECRET_KEY'))),
  live(() => get('v1/openapi.json'), sections, 0).element,
];
