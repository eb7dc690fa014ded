// The API reference page, rendered from the broker's OpenAPI document.

import { get } from './api.js';
import { h, live, table } from './view.js';
import { t } from './words.js';

const EXAMPLES = `curl --data 'hello' '${location.origin}/v1/topics/demo/messages?tag=greeting'
curl --request POST '${location.origin}/v1/groups/readers/topics/demo/receive?wait_ms=5000'
curl --data '{"receipt_handles": ["…"]}' ${location.origin}/v1/groups/readers/topics/demo/ack`;

export function reference() {
  const draw = ({ paths }) => {
    const rows = Object.entries(paths).flatMap(([path, verbs]) => Object.entries(verbs).map(
      ([verb, operation]) => [h('code', {}, verb.toUpperCase()), h('code', {}, path), h('span', { lang: 'en' }, operation.description)]));
    return table('API', [t('Verb'), t('Path'), t('What it does')], rows, '');
  };
  return [
    h('h1', {}, 'API'),
    h('p', {}, t('The API offers everything that this console does. If access control is on, add'), ' ', h('code', {}, '--user ACCESS_KEY:SECRET_KEY'), '.'),
    h('pre', { tabindex: 0 }, EXAMPLES),
    h('p', {}, h('a', { href: 'v1/openapi.json' }, t('Full API reference (OpenAPI)'))),
    live(() => get('v1/openapi.json'), draw, 0).box,
  ];
}
