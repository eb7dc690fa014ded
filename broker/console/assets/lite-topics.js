// The card with the lite topics of a topic.

import { get, path } from './api.js';
import { h, href } from './dom.js';
import { NONE, number, time } from './format.js';
import { t } from './i18n.js';
import { pager, table } from './table.js';
import { card, live } from './ui.js';

const PAGE_SIZE = 20;

/**
 * @typedef {{ name: string, min_offset: number, max_offset: number, touched_ms: number,
 *   groups: { group: string, lag_count: number }[] }} LiteTopic
 */

/** @type {(topic: string) => { title: string, class?: string, numeric?: boolean, cell: (it: LiteTopic) => unknown }[]} */
const columns = (topic) => [
  { title: t('Name'), cell: (it) => h('a', { href: href(['messages'], { topic, lite_topic: it.name }) }, it.name) },
  { title: t('Messages'), numeric: true, cell: (it) => number(it.max_offset - it.min_offset) },
  {
    title: t('Highest lag'),
    numeric: true,
    cell: ({ groups }) => (groups.length ? number(Math.max(...groups.map((it) => it.lag_count))) : NONE),
  },
  { title: t('Last send'), class: 'wide-only', cell: (it) => time(it.touched_ms) },
];

/** @param {string} topic */
export function liteTopicsCard(topic) {
  /** The first name of each page up to the current one. */
  let starts = [''];
  /** @param {string[]} next */
  const go = (next) => () => {
    starts = next;
    list.refresh();
  };
  const list = live(
    () => get(path`v1/topics/${topic}/lite-topics`, { from_name: starts.at(-1), count: PAGE_SIZE }),
    (/** @type {{ lite_topics: LiteTopic[], next_name: string }} */ { lite_topics: rows, next_name: next }) => [
      table({ label: t('Lite topics'), rows, columns: columns(topic), empty: t('A send creates a lite topic.') }),
      (next !== '' || starts.length > 1) &&
        pager({
          text: t('Page {0}', starts.length),
          onPrevious: starts.length > 1 && go(starts.slice(0, -1)),
          onNext: next !== '' && go([...starts, next]),
        }),
    ],
  );
  return card({ title: t('Lite topics'), flush: true }, list.element);
}
