// The texts and badges for the health of the cluster, which the overview and the node list share.

import { h, href } from './dom.js';
import { MINUTE_MS } from './format.js';
import { t } from './i18n.js';
import { icon } from './icons.js';
import { isPartial } from './partial.js';
import { badge, prose, status } from './ui.js';

/** The name and tone of each severity, most severe first. */
export const SEVERITIES = { CRITICAL: [t('Critical'), 'danger'], WARNING: [t('Warning'), 'warning'], INFO: [t('Notice'), 'info'] };

const BROKER_GROUP_STATES = { HEALTHY: [t('Healthy'), 'ok'], DEGRADED: [t('Degraded'), 'warning'], DOWN: [t('Down'), 'danger'], UNKNOWN: [t('Unknown')] };

export const ROLES = { LEADER: t('Leader'), FOLLOWER: t('Follower'), CANDIDATE: t('Candidate'), LEARNER: t('Learner') };

export const brokerGroupStatus = ({ state }) => status(...BROKER_GROUP_STATES[state]);

export const nodesUp = (up, total) => (total === 1 ? t('{0} of 1 node up', up) : t('{0} of {1} nodes up', up, total));

/** The age of the oldest unconsumed message beyond which the lists highlight a consumer group. */
const LAGGING_MS = 5 * MINUTE_MS;

/** Returns the lag that fills a bar, or 0 for no bars, so that a few messages in flight do not look like a backlog. */
export const lagScale = (highestLag) => (highestLag >= 100 ? highestLag : 0);

/** The heading of a column of lags. */
export const LAG_COLUMN = {
  title: t('Lag'),
  help: t('Unconsumed messages, including those that the group will skip: filtered ones, and the redriven dead letters of other groups'),
  numeric: true,
};

/** Returns whether most of a lag waits for a retry. */
const isFailing = ({ retry_count, lag_count }) => retry_count * 2 > lag_count;

export const lagTone = (lag) => (lag.lag_ms > LAGGING_MS || isFailing(lag) ? 'warning' : undefined);

export function groupStatus(group) {
  if (group.paused) return status(t('Paused'));
  // A missing broker group can have subscriptions, members and lag that the others know nothing of.
  if (isPartial()) return group.lag_ms > LAGGING_MS ? status(t('Lagging'), 'warning') : status(t('Unknown'));
  if (group.topic_count === 0) return status(t('Unused'));
  if (group.member_count === 0) return status(t('No members'), group.lag_count > 0 && 'warning');
  if (isFailing(group)) return status(t('Retrying'), 'warning');
  return lagTone(group) ? status(t('Lagging'), 'warning') : status(t('Active'), 'ok');
}

/** The pages that show more about a kind of problem, apart from the page of the nodes. */
const PAGES = [
  [/^(TOPIC_FULL|OUTBOX_BLOCKED|MOVE_FAILED)$/, (subject) => href(['topics', subject])],
  [/^TRANSACTION_PENDING$/, (topic) => href(['pending'], { topic })],
  [/^(FILTER_CONFLICT|FILTER_ABSENT|SHARED_CLIENT_ID|UNORDERED_CONSUMER)$/, (subject) => href(['groups', subject])],
  [/^(NAME_SERVER_UNAVAILABLE|NO_ROUTES)$/, () => '#/name-servers'],
  [/^(LIMIT_REACHED|CLIENT_REJECTED|MISSING_TOPIC|MISSING_CONSUMER_GROUP)$/, () => '#/clients'],
];

/** Returns the page that shows more about a problem. */
export const problemPage = ({ kind, subject }) => PAGES.find(([kinds]) => kinds.test(kind))?.[1](subject) ?? '#/nodes';

/** Links to the runbook that the broker serves. The text fragment scrolls to the heading of the problem. */
const runbookLink = (kind) => h('a', { href: `console/problems.md#:~:text=%23%23%20${kind.toLowerCase()}`, target: '_blank', rel: 'noopener' }, t('Runbook'));

/** Lists the `problems` of the overview. With `linked`, each one leads to the page that shows more. */
export const problemList = (problems, { linked = false } = {}) => problems.length > 0 && h('ul', { class: 'problems' }, problems.map((problem) => {
  const { severity, kind, subject, summary, remedy } = problem;
  // The title of NO_LEADER is "No leader". A user who cannot see the cluster gets no summary or remedy.
  const title = t(kind[0] + kind.slice(1).toLowerCase().replaceAll('_', ' '));
  return h('li', {}, h(linked ? 'a' : 'div', { href: linked && problemPage(problem) },
    badge(...SEVERITIES[severity]),
    h('span', { class: 'grow' }, h('strong', {}, `${title}: ${subject}`), ' ', h('span', { class: 'muted' }, prose(summary)),
      remedy && h('span', { class: 'subtext' }, t('Remedy:'), ' ', prose(remedy), !linked && [' ', runbookLink(kind)])),
    linked && icon('chevron-right')));
}));
