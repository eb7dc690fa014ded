// The client for the broker's JSON API.

import { withoutEmpty, withQuery } from './dom.js';
import { serverText, t } from './i18n.js';

const GET_TIMEOUT_MS = 30_000;

/** The statuses with which a proxy reports that the node does not respond. The broker itself never uses them. */
const GATEWAY_STATUSES = [502, 504];

/**
 * The response of `v1/session`, filled in at startup.
 * @type {Record<string, any>}
 */
export const session = { operations: [] };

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
let missingByUrl = new Map();

/** Returns the broker groups that the current page does not cover. */
export const missingBrokerGroups = () => [...new Map([...missingByUrl.values()].flat().map((it) => [it.name, it])).values()];

function recordMissing(page, url, brokerGroups) {
  // A response of one selected broker group says nothing about the others.
  if (url.includes('broker_group=')) return;
  page.set(url.split('?')[0], brokerGroups);
  dispatchEvent(new Event('coverage'));
}

export function clearMissing() {
  missingByUrl = new Map();
  dispatchEvent(new Event('coverage'));
}

/** Announces a change, with the broker groups that have not applied it. */
export const reportChange = (missing) => dispatchEvent(new CustomEvent('changed', { detail: missing }));

/**
 * Sends a request and returns the parsed response. On failure, throws the broker's translated error message with its HTTP
 * `status` and its `english` text. The error has no status if the node did not respond.
 * The page shows no figure of a response that `isAuxiliary`, so it stays complete if that response lacks a broker group.
 *
 * @param {string} method
 * @param {string} url
 * @param {{ body?: string, timeoutMs?: number, isAuxiliary?: boolean }} options
 */
export async function request(method, url, { body, timeoutMs = GET_TIMEOUT_MS, isAuxiliary } = {}) {
  // A late response belongs to the page that has sent the request.
  const page = missingByUrl;
  const signal = method === 'GET' ? AbortSignal.timeout(timeoutMs) : null;
  const headers = withoutEmpty({ [ACT_AS]: sessionStorage.getItem(ACT_AS) });
  const [response, text] = await fetch(url, { method, headers, body, signal }).then(async (it) => [it, await it.text()]).catch(() => []);
  if (!response || GATEWAY_STATUSES.includes(response.status)) {
    throw new Error(method === 'GET' ? t('This node is not responding.') : t('This node is not responding. The request may or may not have taken effect.'));
  }
  const value = text && response.headers.get('content-type') === 'application/json' ? JSON.parse(text) : null;
  if (response.ok) {
    const missing = value?.missing_broker_groups ?? [];
    if (method !== 'GET' && value?.executed !== false) reportChange(missing);
    if (method === 'GET' && !isAuxiliary) recordMissing(page, url, missing);
    return value;
  }
  const english = value?.error?.message ?? text;
  const error = Object.assign(new Error(serverText(english)), { status: response.status, english });
  // Callers of v1/session show the sign-in form or the error themselves.
  if (response.status === 401 && url !== 'v1/session') dispatchEvent(new CustomEvent('signed-out', { detail: error }));
  throw error;
}

export const get = (url, fields = {}) => request('GET', withQuery(url, fields));

/** Like `get`, for a response of which the page shows no figure. */
export const lookUp = (url, fields = {}) => request('GET', withQuery(url, fields), { isAuxiliary: true });

/** Sends a mutating request with the non-empty fields as its JSON body. */
export const send = (method, url, fields = {}) => request(method, url, { body: JSON.stringify(withoutEmpty(fields)) });
