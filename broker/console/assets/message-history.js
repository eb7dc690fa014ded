// The history of a message: the outcome and the events that the server reports for each consumer group.

import { h, link } from './dom.js';
import { queueName, time } from './format.js';
import { CAUSES, EVENTS, OUTCOMES } from './history-texts.js';
import { t } from './i18n.js';
import { icon } from './icons.js';
import { badge, notice } from './ui.js';

/** The number of consumer groups up to which all timelines are expanded. */
const EXPANDED_MAX = 5;

const untilText = ({ kind, is_failure }) => (kind === 'STORED' ? t('due at') : is_failure || kind === 'SENT_BACK' ? t('retry at') : t('invisible until'));

/** Renders events. Each names its position only if that differs from the one before it, starting with `place`. */
function timeline(events, broker_group, place) {
  const where = (it) => it && (it.offset > Number.MAX_SAFE_INTEGER ? it.topic : t('{0}, queue {1}, offset {2}', it.topic, queueName({ ...it, broker_group }), it.offset));
  return h('ol', { class: 'timeline' }, events.map((event, index) => {
    const [text, tone] = event.is_failure ? [t('Failed'), 'warning'] : EVENTS[event.kind];
    const details = [
      event.attempt > 0 && t('attempt {0}', event.attempt), event.count > 1 && t('{0} times', event.count), event.client_id,
      /^(OFFSET_|STARTED_)/.test(event.kind) && t('next offset {0}', event.cursor), event.until_ms > 0 && [untilText(event), ' ', time(event.until_ms)],
      where(event.place) !== where(index ? events[index - 1].place : place) && where(event.place),
      event.kind === 'SELECTED' && t('Nothing proves that the consumer received it.'), CAUSES[event.cause],
    ].filter(Boolean);
    return h('li', { class: tone },
      h('div', { class: 'row' }, h('strong', { class: 'grow' }, text), event.time_ms > 0 && h('span', { class: 'muted' }, time(event.time_ms, { millis: true }))),
      h('div', { class: 'muted' }, details.map((detail, at) => [at > 0 && ' · ', detail])));
  }));
}

/** Renders the current outcome in the first consumer groups. */
export const outcomeBadges = ({ current }) => current.length > 0 && h('span', { class: 'row' },
  current.slice(0, EXPANDED_MAX).map(({ group, state }) => badge(`${group}: ${OUTCOMES[state][0]}`, OUTCOMES[state][1])),
  current.length > EXPANDED_MAX && `+${current.length - EXPANDED_MAX}`);

/** Renders the response of a history request to `broker_group`. `actions(outcome)` returns the buttons of a consumer group. */
export function history({ events, current, is_truncated, read_until_ms }, broker_group, actions) {
  const eventsOf = (group) => events.filter((it) => it.group === group);
  const groups = [...new Set([...current, ...events].map((it) => it.group))].filter(Boolean).sort();
  const section = (group) => {
    const outcome = current.find((it) => it.group === group);
    const [text, tone, explanation] = OUTCOMES[outcome?.state] ?? [];
    return h('details', { class: 'message-outcome', open: groups.length <= EXPANDED_MAX },
      h('summary', {}, icon('chevron-right'), h('strong', { class: 'grow' }, group), text && badge(text, tone)),
      explanation && h('p', { class: 'muted' }, explanation), timeline(eventsOf(group), broker_group, eventsOf('').at(-1)?.place),
      outcome && h('p', { class: 'row' }, h('span', { class: 'grow' }, link(t('View the consumer group'), 'groups', group)), actions(outcome)));
  };
  return [
    is_truncated && notice([t('The history reached its limit, and lacks the events after'), ' ', time(read_until_ms)], 'warning'),
    timeline(eventsOf(''), broker_group), groups.map(section), groups.length === 0 && h('p', { class: 'muted' }, t('No consumer group has an offset in this queue.')),
  ];
}
