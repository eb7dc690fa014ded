// The history of a message: its outcome and a timeline for each consumer group.

import { h, link } from './dom.js';
import { queueName, time } from './format.js';
import { t } from './i18n.js';
import { icon } from './icons.js';
import { badge, notice } from './ui.js';

/** The number of consumer groups up to which all timelines are expanded. */
const EXPANDED_MAX = 5;

/** The text and tone of each kind of event. */
const EVENTS = {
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

/** The text, tone and explanation of each outcome. */
const OUTCOMES = {
  NOT_REACHED: [t('Waiting'), undefined, t('The group has not consumed the message yet.')],
  WAITING_FOR_RETRY: [t('Retrying'), 'warning', t('Waiting for a retry')],
  IN_FLIGHT: [t('In flight'), 'info', t('The message was delivered, and is not acknowledged yet.')],
  HELD_BACK: [t('Deferred'), 'info', t('The message waits for an earlier one of its message group, or for a consumer with a matching filter.')],
  PASSED: [t('Passed'), undefined, t('The group is past the message. The part of the log that was read does not show how.')],
  ACKNOWLEDGED: [t('Acknowledged'), 'ok'],
  FILTERED: [t('Filtered out'), undefined, t('The message matched no filter of the group, and was not delivered.')],
  EXPIRED: [t('Expired'), 'warning'],
  SKIPPED_BY_RESET: [t('Skipped by a reset'), 'warning', t('An operator moved the offset past the message before it was acknowledged.')],
  STARTED_AFTER: [t('Before the start position'), undefined, t('The group started to consume the queue at a later message.')],
  OFFSET_COMMITTED: [t('Offset committed'), 'ok', t('A pull consumer committed a later offset. It acknowledges no single message, so the broker cannot know whether it processed or filtered this one.')],
  SENT_BACK: [t('Sent back for a retry'), 'warning'],
  DEAD_LETTERED: [t('In the dead-letter queue'), 'warning'],
  REDRIVEN: [t('Dead-lettered, then redriven'), 'info'],
  PURGED: [t('Dead-lettered, then purged'), 'warning'],
  DEAD_LETTER_EXPIRED: [t('Dead-lettered, then expired'), 'warning'],
  DEAD_LETTER_REMOVED: [t('Dead-lettered, then removed'), 'warning', t('The dead letter is gone. The part of the log that was read does not show how.')],
};

/** Explanations for the last event before dead-lettering. Consumers do not report an error text. */
const CAUSES = {
  INVISIBLE_CHANGED: t('The consumer requested a retry or an extension, but no attempts were left.'),
  RELEASED: t('The consumer disconnected without responding.'),
  RETURNED: t('The consumer rejected it.'),
  TOO_LATE: t('The consumer responded too late.'),
};

/** The events that move the offset of a group. */
const OFFSET_KINDS = ['OFFSET_RESET', 'OFFSET_COMMITTED', 'STARTED_AFTER'];

/** Explains why a message was dead-lettered at `event`. `previous` is the preceding event of the same group. */
function cause(event, previous) {
  if (!previous || [...OFFSET_KINDS, 'SENT_BACK', 'DUE', 'REDRIVEN'].includes(previous.kind)) return t('A pull consumer rejected it, or had no retries left.');
  return CAUSES[previous.kind] ?? (event.time_ms >= previous.until_ms ? t('The consumer did not acknowledge it in time.') : t('The consumer rejected it.'));
}

const placeText = ({ topic, offset, ...queue }) => (offset > Number.MAX_SAFE_INTEGER ? topic : t('{0}, queue {1}, offset {2}', topic, queueName(queue), offset));

/** Returns the consumer group of an event, or '' if it concerns all of them. */
const groupOf = ({ group, kind, place }) => group || (kind !== 'STORED' && /^%(?:DLQ|RETRY)%(.*)/.exec(place?.topic)?.[1]) || '';

/**
 * Returns whether `event` reports a failure. Consumers change the invisible time both for a retry and for more processing time.
 * Only in the second case does the `next` event continue the attempt.
 */
const isFailure = (event, next) => event.kind === 'INVISIBLE_CHANGED' && (!next || next.attempt !== event.attempt || ['SELECTED', 'DELIVERED', 'DEAD_LETTERED'].includes(next.kind));

/** Returns what happens at the `until_ms` of an event. */
function untilText(event, next) {
  if (event.kind === 'STORED') return t('due at');
  const isRetried = event.kind === 'SENT_BACK' || (isFailure(event, next) && next?.kind !== 'DEAD_LETTERED');
  return isRetried ? t('retry at') : t('invisible until');
}

/** Renders events. Each names its position only if that differs from `place`, the position of the one before it. */
const timeline = (events, place) => h('ol', { class: 'timeline' }, events.map((event, index) => {
  const next = events[index + 1];
  const [text, tone] = isFailure(event, next) ? [t('Failed'), 'warning'] : EVENTS[event.kind];
  const before = index ? events[index - 1].place : place;
  const details = [
    event.attempt > 0 && t('attempt {0}', event.attempt), event.count > 1 && t('{0} times', event.count), event.client_id,
    OFFSET_KINDS.includes(event.kind) && t('next offset {0}', event.cursor),
    event.until_ms > 0 && [untilText(event, next), ' ', time(event.until_ms)],
    event.place && (!before || placeText(before) !== placeText(event.place)) && placeText(event.place),
    event.kind === 'SELECTED' && t('Nothing proves that the consumer received it.'),
    event.kind === 'DEAD_LETTERED' && cause(event, events[index - 1]),
  ].filter(Boolean);
  return h('li', { class: tone },
    h('div', { class: 'row' }, h('strong', { class: 'grow' }, text), event.time_ms > 0 && h('span', { class: 'muted' }, time(event.time_ms, { millis: true }))),
    h('div', { class: 'muted' }, details.map((detail, at) => [at > 0 && ' · ', detail])));
}));

/** Renders the current outcome in the first consumer groups, and why the message last became a dead letter. */
export function outcomeBadges({ outcomes, events }) {
  const current = [...new Map(outcomes.map((it) => [it.group, it.state]))].sort();
  const badges = current.slice(0, EXPANDED_MAX).map(([group, state]) => badge(`${group}: ${OUTCOMES[state][0]}`, OUTCOMES[state][1]));
  const dead = events.findLast((it) => it.kind === 'DEAD_LETTERED');
  const reason = dead && h('span', { class: 'subtext' }, cause(dead, events.slice(0, events.indexOf(dead)).findLast((it) => it.group === dead.group)));
  return current.length > 0 && [h('span', { class: 'row' }, badges, current.length > EXPANDED_MAX && `+${current.length - EXPANDED_MAX}`), reason];
}

/** Renders the response of a history request to `broker_group`. */
export function history(response, broker_group) {
  const located = (it) => ({ ...it, place: it.place && { ...it.place, broker_group } });
  const [events, outcomes, { is_truncated, read_until_ms }] = [response.events.map(located), response.outcomes.map(located), response];
  const groups = [...new Set([...outcomes.map((it) => it.group), ...events.map(groupOf)])].filter(Boolean).sort();
  const common = events.filter((event) => !groupOf(event));
  const section = (group) => {
    const [own, states] = [events.filter((event) => groupOf(event) === group), outcomes.filter((it) => it.group === group)];
    // A message has one outcome for each of its copies, and the last one is current.
    const [text, tone, explanation] = OUTCOMES[states.at(-1)?.state] ?? [];
    return h('details', { class: 'message-outcome', open: groups.length <= EXPANDED_MAX },
      h('summary', {}, icon('chevron-right'), h('strong', { class: 'grow' }, group), text && badge(text, tone)),
      explanation && h('p', { class: 'muted' }, explanation),
      own.length > 0 && timeline(own, common.at(-1)?.place),
      states.slice(0, -1).map((it) => h('p', { class: 'muted' }, `${placeText(it.place)}: ${OUTCOMES[it.state][0]}`)),
      text && h('p', {}, link(t('View the consumer group'), 'groups', group)));
  };
  return [
    is_truncated && notice([t('The history reached its limit, and lacks the events after'), ' ', time(read_until_ms)], 'warning'),
    timeline(common), groups.map(section), groups.length === 0 && h('p', { class: 'muted' }, t('No consumer group has an offset in this queue.')),
  ];
}
