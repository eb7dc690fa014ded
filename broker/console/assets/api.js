// The client for the broker's JSON API.

import { t } from './words.js';

/** The timeout for GET requests. */
const SHOWN_WITHIN_MS = 30_000;

/** A template tag that builds a URL path and percent-encodes each interpolated value. */
export const path = (texts, ...values) =>
  String.raw({ raw: texts }, ...values.map(encodeURIComponent));

/** The broker groups that each URL of the current page did not cover, as `{ name, reason }`. */
const missingByUrl = new Map();

/** Returns the broker groups that the current page does not cover. */
export const missing = () => [...new Map([...missingByUrl.values()].flat().map((it) => [it.name, it])).values()];

function report(url, brokerGroups) {
  // A response of one selected broker group says nothing about the others.
  if (url.includes('broker_group=')) return;
  missingByUrl.set(url.split('?')[0], brokerGroups);
  dispatchEvent(new Event('covered'));
}

export function forgetMissing() {
  missingByUrl.clear();
  dispatchEvent(new Event('covered'));
}

/** Restricts a URL without a query to one broker group. An empty name leaves it unchanged. */
export const within = (url, broker_group) => (broker_group ? `${url}?${new URLSearchParams({ broker_group })}` : url);

/** Sends a request and returns the parsed response. On failure, throws the broker's error message. */
export async function request(verb, url, body) {
  const signal = verb === 'GET' ? AbortSignal.timeout(SHOWN_WITHIN_MS) : null;
  const [answer, text] = await fetch(url, { method: verb, body, signal }).then(async (it) => [it, await it.text()]).catch(() => {
    throw new Error(t('This node is not responding. Open the console of another node.'));
  });
  const value = text && answer.headers.get('content-type') === 'application/json' ? JSON.parse(text) : null;
  if (answer.ok) {
    if (verb === 'GET') report(url, value?.missing_broker_groups ?? []);
    if (verb !== 'GET' && value?.executed !== false) dispatchEvent(new CustomEvent('changed', { detail: value?.missing_broker_groups ?? [] }));
    return value;
  }
  // Callers of v1/session show the sign-in form or the error themselves.
  if (answer.status === 401 && url !== 'v1/session') dispatchEvent(new Event('signed-out'));
  throw Object.assign(new Error(value?.error?.message ?? text), { status: answer.status });
}

/** Returns the fields without the undefined and empty ones. */
function given(fields) {
  const values = Object.entries(fields).filter(([, value]) => value !== undefined && value !== '');
  return Object.fromEntries(values);
}

export function get(url, fields = {}) {
  const query = new URLSearchParams(given(fields)).toString();
  return request('GET', query ? `${url}?${query}` : url);
}

/**
 * Fetches up to `count` messages, and halves `count` while the response would be too large.
 * The result includes the `count` that succeeded.
 */
export const getMessages = (url, fields, count) => get(url, { ...fields, count }).then((answer) => ({ ...answer, count }), (error) => {
  if (error.status !== 429 || count === 1) throw error;
  return getMessages(url, fields, Math.floor(count / 2));
});

/** Sends a mutating request with the fields as its JSON body. */
export const change = (verb, url, fields = {}) => request(verb, url, JSON.stringify(given(fields)));
