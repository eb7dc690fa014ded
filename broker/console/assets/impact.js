// The preview of a request that deletes messages or offsets.

import { missingFromPreview } from './dialog.js';
import { h } from './dom.js';
import { number } from './format.js';
import { t } from './i18n.js';
import { table } from './table.js';

/** Renders the `impact` of a response below the text `summary`. */
export function impactPreview(response, summary) {
  const { delayed_count, transaction_count, kept_dead_letter_count, is_truncated, consumers } = response.impact;
  const count = (value) => (is_truncated ? t('at least {0}', number(value)) : number(value));
  return [
    missingFromPreview(response), h('p', {}, summary),
    (delayed_count > 0 || is_truncated) && h('p', {}, t('Delayed messages that will be lost: {0}', count(delayed_count))),
    transaction_count > 0 && h('p', {}, t('Open transactions that will be lost: {0}', count(transaction_count))),
    response.impact.loses_protection && h('p', {}, t('The topic will lose protection from retention_size, which can then delete messages before they expire.')),
    kept_dead_letter_count > 0 && h('p', {}, t('Dead letters that are kept until you purge them: {0}', number(kept_dead_letter_count))),
    consumers.length > 0 && table({
      label: t('Affected consumer groups'),
      rows: consumers,
      pageSize: 10,
      columns: [
        { title: t('Consumer group'), cell: (it) => it.group },
        { title: t('Topic'), cell: (it) => it.topic },
        { title: t('Unconsumed'), numeric: true, cell: (it) => number(it.unconsumed_count) },
        { title: t('Offsets deleted'), numeric: true, cell: (it) => number(it.offset_count) },
      ],
    }),
  ];
}
