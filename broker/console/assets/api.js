// The client for the broker's JSON API.

import { t } from './words.js';

/** The timeout for GET requests. */
const SHOWN_WITHIN_MS = 30_000;

/** A template tag that builds a URL path and percent-encodes each interpolated value. */
export const path = (texts, ...values) =>
  String.raw({ raw: texts }, ...values.map(encodeURIComponent));

/** Sends a request and returns the parsed response. On failure, throws the broker's error message. */
export async function request(verb, url, body) {
  const signal = verb === 'GET' ? AbortSignal.timeout(SHOWN_WITHIN_MS) : null;
  const [answer, text] = await fetch(url, { method: verb, body, signal }).then(async (it) => [it, await it.text()]).catch(() => {
    throw new Error(t('This node is not responding. Open the console of another node.'));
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
