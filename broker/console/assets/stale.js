// Marks the page as stale while its node does not respond, and links to the consoles of the other nodes.

import { lookUp, request, session } from './api.js';
import { fill, h } from './dom.js';
import { time } from './format.js';
import { t } from './i18n.js';
import { notice } from './ui.js';

/** A node that stops is noticed after the sum of these two times at the latest. */
const PROBE_INTERVAL_MS = 1000;
const PROBE_TIMEOUT_MS = 3000;
const ADDRESSES_INTERVAL_MS = 30_000;
/** The key of the stored addresses of the nodes. A node that has stopped cannot be asked for them. */
const ADDRESSES = 'http-addresses';

/** The live region that contains the warning. The page layout includes it. */
export const staleNotice = h('div', { class: 'stale-notice', 'aria-live': 'assertive' });

let addressesReadMs = 0;
let respondedMs = Date.now();

/** The name of the node that serves the console. */
export const ownNode = () => `${session.broker_group}-${session.node_id}`;

/** Renders the links to the current page on the other nodes. */
export function otherConsoles() {
  const others = Object.entries(JSON.parse(localStorage.getItem(ADDRESSES) ?? '{}')).filter(
    ([name]) => name !== ownNode(),
  );
  const links = others
    .sort()
    .map(([name, address]) => h('a', { href: `${location.protocol}//${address}/${location.hash}` }, name));
  return links.length > 0 && h('p', { class: 'row' }, t('Open this page on another node:'), links);
}

function showWarning() {
  const title = h('strong', { class: 'title' }, t('This page is stale.'));
  const text = [t('Node {0} has not responded since', ownNode()), ' ', time(respondedMs)];
  fill(staleNotice, notice([title, text, otherConsoles()], 'danger'));
}

/** Reads and stores the address of each node's HTTP port, by the node's name. */
export async function readAddresses() {
  addressesReadMs = Date.now();
  try {
    localStorage.setItem(ADDRESSES, JSON.stringify((await lookUp('v1/overview')).http_addresses));
  } catch {
    // The next probe that succeeds tries again.
    addressesReadMs = 0;
  }
}

async function probe() {
  try {
    await request('GET', 'livez', { timeoutMs: PROBE_TIMEOUT_MS, isAuxiliary: true });
  } catch {
    if (!staleNotice.hasChildNodes()) showWarning();
    return;
  }
  respondedMs = Date.now();
  fill(staleNotice);
  if (respondedMs - addressesReadMs > ADDRESSES_INTERVAL_MS) readAddresses();
}

/** Probes the node for as long as the page is open. Unlike a refresh, it continues behind a dialog. */
export async function watchNode() {
  // The links lead to the current page.
  addEventListener('hashchange', () => staleNotice.hasChildNodes() && showWarning());
  for (;;) {
    if (staleNotice.isConnected && !document.hidden) await probe();
    await new Promise((resolve) => setTimeout(resolve, PROBE_INTERVAL_MS));
  }
}
