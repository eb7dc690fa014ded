// The texts for the events, outcomes and causes that the server reports in the history of a message.

import { t } from './i18n.js';

/**
 * The text and tone of each kind of event.
 * @type {Record<string, (string | undefined)[]>}
 */
export const EVENTS = {
  STORED: [t('Stored')],
  DUE: [t('Became due')],
  COMMITTED: [t('Transaction committed')],
  SELECTED: [t('Selected for a consumer')],
  DELIVERED: [t('Delivered'), 'info'],
  REPEATED: [t('Delivered again for a retried request'), 'info'],
  HELD_BACK: [t('Deferred')],
  FILTERED: [t('Filtered out')],
  ACK_REQUESTED: [t('Acknowledgement requested')],
  ACKED: [t('Acknowledged'), 'ok'],
  INVISIBLE_CHANGED: [t('Invisible time changed'), 'info'],
  RENEWED: [t('Invisible time renewed'), 'info'],
  RELEASED: [t('Released after the client disconnected'), 'warning'],
  RETURNED: [t('Returned to the queue'), 'warning'],
  EXPIRED: [t('Expired'), 'warning'],
  TOO_LATE: [t('Response arrived too late'), 'warning'],
  DEAD_LETTERED: [t('Dead-lettered'), 'warning'],
  BECAME_DEAD_LETTER: [t('Stored as a dead letter'), 'warning'],
  REDRIVEN: [t('Redriven'), 'info'],
  OFFSET_RESET: [t('Offset reset'), 'warning'],
  OFFSET_COMMITTED: [t('Offset committed'), 'ok'],
  STARTED_AFTER: [t('Consumer group started')],
  SENT_BACK: [t('Sent back for a retry'), 'warning'],
};

/**
 * The text, tone and explanation of each outcome.
 * @type {Record<string, (string | undefined)[]>}
 */
export const OUTCOMES = {
  NOT_REACHED: [t('Waiting'), undefined, t('The group has not consumed the message yet.')],
  WAITING_FOR_RETRY: [t('Retrying'), 'warning', t('Waiting for a retry')],
  INVISIBLE_CHANGED: [
    t('Invisible time changed'),
    'info',
    t('The consumer has asked for more time, or for a later retry.'),
  ],
  IN_FLIGHT: [t('In flight'), 'info', t('The message was delivered, and is not acknowledged yet.')],
  HELD_BACK: [
    t('Deferred'),
    'info',
    t('The message waits for an earlier one of its message group, or for a consumer with a matching filter.'),
  ],
  PASSED: [
    t('Passed'),
    undefined,
    t('The group is past the message. The part of the log that was read does not show how.'),
  ],
  ACKNOWLEDGED: [t('Acknowledged'), 'ok'],
  FILTERED: [t('Filtered out'), undefined, t('The message matched no filter of the group, and was not delivered.')],
  EXPIRED: [t('Expired'), 'warning'],
  SKIPPED_BY_RESET: [
    t('Skipped by a reset'),
    'warning',
    t('An operator moved the offset past the message before it was acknowledged.'),
  ],
  STARTED_AFTER: [
    t('Before the start position'),
    undefined,
    t('The group started to consume the queue at a later message.'),
  ],
  OFFSET_COMMITTED: [
    t('Offset committed'),
    'ok',
    t(
      'A pull consumer committed a later offset. It acknowledges no single message, so the broker cannot know whether it processed or filtered this one.',
    ),
  ],
  SENT_BACK: [t('Sent back for a retry'), 'warning'],
  DEAD_LETTERED: [t('In the dead-letter queue'), 'warning'],
  REDRIVEN: [t('Dead-lettered, then redriven'), 'info'],
  PURGED: [t('Dead-lettered, then purged'), 'warning'],
  DEAD_LETTER_EXPIRED: [t('Dead-lettered, then expired'), 'warning'],
  DEAD_LETTER_REMOVED: [
    t('Dead-lettered, then removed'),
    'warning',
    t('The dead letter is gone. The part of the log that was read does not show how.'),
  ],
};

/**
 * The explanation of each reason why a message became a dead letter.
 * @type {Record<string, string>}
 */
export const CAUSES = {
  REJECTED: t('A consumer or an operator rejected it.'),
  TIMED_OUT: t('The consumer did not acknowledge it in time.'),
  POSTPONED: t('The consumer requested a retry or an extension, but no attempts were left.'),
  DISCONNECTED: t('The consumer disconnected without responding.'),
  FILTER_ABSENT: t('No member of the group uses the filter that matches it any more.'),
};
