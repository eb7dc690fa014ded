// The client for the broker's JSON API.

import { withoutEmpty, withQuery } from './dom.js';
import { t } from './i18n.js';

const GET_TIMEOUT_MS = 30_000;

/** The response of `v1/session`, filled in at startup. `may_change` is whether changes are allowed. */
export const session = { may_change: false, is_super: false };

/** The header that names the user as whom a person acts. The choice is stored under the same name, for each browser tab. */
const ACT_AS = 'x-raftmq-act-as';

export function actAs(user) {
  sessionStorage.setItem(ACT_AS, user);
  location.reload();
}

/** Loads the session, and pins its user, so that a changed mapping cannot switch an open tab to another one. */
export async function loadSession() {
  Object.assign(session, await get('v1/session'));
  sessionStorage.setItem(ACT_AS, session.person ? session.user : '');
}

/** A template tag that builds a URL path and percent-encodes each interpolated value. */
export const path = (texts, ...values) => String.raw({ raw: texts }, ...values.map(encodeURIComponent));

/** Restricts a URL to one broker group. An empty name leaves it unchanged. */
export const inBrokerGroup = (url, broker_group) => withQuery(url, { broker_group });

/** The broker groups that each URL of the current page did not cover, as `{ name, reason }`. */
const missingByUrl = new Map();

/** Returns the broker groups that the current page does not cover. */
export const missingBrokerGroups = () => [...new Map([...missingByUrl.values()].flat().map((it) => [it.name, it])).values()];

function recordMissing(url, brokerGroups) {
  // A response of one selected broker group says nothing about the others.
  if (url.includes('broker_group=')) return;
  missingByUrl.set(url.split('?')[0], brokerGroups);
  dispatchEvent(new Event('coverage'));
}

export function clearMissing() {
  missingByUrl.clear();
  dispatchEvent(new Event('coverage'));
}

/** Announces a change, with the broker groups that have not applied it. */
export const reportChange = (missing) => dispatchEvent(new CustomEvent('changed', { detail: missing }));

/** Sends a request and returns the parsed response. On failure, throws the broker's error message with its HTTP `status`. */
export async function request(method, url, body) {
  const signal = method === 'GET' ? AbortSignal.timeout(GET_TIMEOUT_MS) : null;
  const headers = withoutEmpty({ [ACT_AS]: sessionStorage.getItem(ACT_AS) });
  const [response, text] = await fetch(url, { method, headers, body, signal }).then(async (it) => [it, await it.text()]).catch(() => {
    throw new Error(t('This node is not responding. Open the console of another node.'));
  });
  const value = text && response.headers.get('content-type') === 'application/json' ? JSON.parse(text) : null;
  if (response.ok) {
    const missing = value?.missing_broker_groups ?? [];
    if (method === 'GET') recordMissing(url, missing);
    else if (value?.executed !== false) reportChange(missing);
    return value;
  }
  const error = Object.assign(new Error(value?.error?.message ?? text), { status: response.status });
  // Callers of v1/session show the sign-in form or the error themselves.
  if (response.status === 401 && url !== 'v1/session') dispatchEvent(new CustomEvent('signed-out', { detail: error }));
  throw error;
}

export const get = (url, fields = {}) => request('GET', withQuery(url, fields));

/** Sends a mutating request with the non-empty fields as its JSON body. */
export const send = (method, url, fields = {}) => request(method, url, JSON.stringify(withoutEmpty(fields)));
