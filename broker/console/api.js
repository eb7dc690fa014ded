// Calls of the JSON API.

import { t } from './words.js';

/** How long a node may take to show something. */
const SHOWN_WITHIN_MS = 30_000;

/** What a path needs: each value is encoded. */
export const path = (texts, ...values) =>
  String.raw({ raw: texts }, ...values.map(encodeURIComponent));

/** The answer to a request, or an error with the sentence of the broker. */
export async function request(verb, url, body) {
  const signal = verb === 'GET' ? AbortSignal.timeout(SHOWN_WITHIN_MS) : null;
  const [answer, text] = await fetch(url, { method: verb, body, signal }).then(async (it) => [it, await it.text()]).catch(() => {
    throw new Error(t('This node does not answer. Open the console of another node.'));
  });
  const value = text && answer.headers.get('content-type') === 'application/json' ? JSON.parse(text) : null;
  if (answer.ok) {
    if (verb !== 'GET') dispatchEvent(new CustomEvent('changed', { detail: value?.missing_broker_groups ?? [] }));
    return value;
  }
  // Callers of v1/session show the sign-in form or the error themselves.
  if (answer.status === 401 && url !== 'v1/session') dispatchEvent(new Event('signed-out'));
  throw Object.assign(new Error(value?.error?.message ?? text), { status: answer.status });
}

/** What was given of some fields. */
function given(fields) {
  const values = Object.entries(fields).filter(([, value]) => value !== undefined && value !== '');
  return Object.fromEntries(values);
}

export function get(url, fields = {}) {
  const query = new URLSearchParams(given(fields)).toString();
  return request('GET', query ? `${url}?${query}` : url);
}

/** The same for messages: at most `count`, and fewer if they are too large for one answer. Adds the `count` that it came to. */
export const getMessages = (url, fields, count) => get(url, { ...fields, count }).then((answer) => ({ ...answer, count }), (error) => {
  if (error.status !== 429 || count === 1) throw error;
  return getMessages(url, fields, Math.floor(count / 2));
});

/** Changes something: fields are in the body of the request. */
export const change = (verb, url, fields = {}) => request(verb, url, JSON.stringify(given(fields)));
