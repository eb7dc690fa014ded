// The preview of a request that deletes messages or offsets.

import { h } from './dom.js';
import { duration } from './format.js';
import { t } from './i18n.js';
import { missingFromPreview, previewCount } from './partial.js';
import { table } from './table.js';

/** Returns whether and for how long the request of a preview can be undone. */
export const undoText = ({ impact: { restorable_ms: ms } }) => (ms ? t('You can restore it under Deleted topics for {0}.', duration(ms)) : t('This cannot be undone.'));

/** Renders the `impact` of a response below the text `summary`. */
export function impactPreview(response, summary) {
  const { delayed_count, transaction_count, kept_dead_letter_count, is_truncated, consumers } = response.impact;
  const count = (value) => previewCount(value, response, { isLower: is_truncated });
  return [
    missingFromPreview(response), h('p', {}, summary),
    (delayed_count > 0 || is_truncated) && h('p', {}, t('Delayed messages that will be lost: {0}', count(delayed_count))),
    transaction_count > 0 && h('p', {}, t('Open transactions that will be lost: {0}', count(transaction_count))),
    response.impact.loses_protection && h('p', {}, t('The topic will lose protection from retention_size, which can then delete messages before they expire.')),
    kept_dead_letter_count > 0 && h('p', {}, t('Dead letters that are kept until you purge them: {0}', previewCount(kept_dead_letter_count, response))),
    consumers.length > 0 && table({
      label: t('Affected consumer groups'),
      rows: consumers,
      pageSize: 10,
      columns: [
        { title: t('Consumer group'), class: 'name', cell: (it) => it.group },
        { title: t('Topic'), class: 'name', cell: (it) => it.topic },
        { title: t('Unconsumed'), numeric: true, cell: (it) => previewCount(it.unconsumed_count, response, { isUpper: it.is_upper_bound }) },
        { title: t('Offsets deleted'), numeric: true, class: 'wide-only', cell: (it) => previewCount(it.offset_count, response) },
      ],
    }),
  ];
}
