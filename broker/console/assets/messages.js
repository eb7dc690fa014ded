// The Messages page: choose a topic, and browse, search or follow its messages.

import { get, lookUp, path } from './api.js';
import { fill, h, href, link } from './dom.js';
import { rate } from './format.js';
import { t } from './i18n.js';
import { messageBrowser } from './message-table.js';
import { figure } from './partial.js';
import { mayOn } from './permissions.js';
import { sendButton } from './send-message.js';
import { remoteTable } from './table.js';
import { messageCount } from './topics.js';
import { button, card, field, pageHeader, toolbar } from './ui.js';

/** Creates the input for the topic, which suggests names if the user may list them. */
function topicField(value) {
  const suggestions = h('datalist', { id: 'topic-names' });
  const suggest = async ({ target }) => {
    const search = target.value;
    const { topics } = await lookUp('v1/topics', { search, count: 20, internal: search.startsWith('%') }).catch(() => ({ topics: [] }));
    if (search === target.value) fill(suggestions, topics.map(({ name }) => h('option', { value: name })));
  };
  const element = field('topic', { label: t('Topic'), value, list: suggestions.id, oninput: suggest });
  element.append(suggestions);
  return element;
}

function chooseTopic(query) {
  const onsubmit = (event) => {
    event.preventDefault();
    location.hash = href(['messages'], { topic: event.target.elements.topic.value.trim() });
  };
  const columns = [
    { title: t('Topic'), sort: 'NAME', cell: ({ name }) => h('a', { href: href(['messages'], { topic: name }) }, name) },
    { title: t('Messages'), sort: 'COUNT', numeric: true, cell: messageCount },
    { title: t('Produced'), help: t('The average of up to the last 70 seconds'), sort: 'RATE', numeric: true, cell: (topic) => figure(topic.sent_per_second, rate) },
  ];
  // A user who may not list topics can still enter a name.
  const byName = card({ flush: true }, h('form', { onsubmit }, toolbar(field('topic', { label: t('Topic') }), button(t('Open'), null, { kind: 'primary', type: 'submit' }))));
  byName.hidden = true;
  const load = (parameters) => get('v1/topics', parameters).then(({ topics, total_count }) => ({ rows: topics, total: total_count }), (error) => {
    byName.hidden = error.status !== 403;
    throw error;
  });
  return [
    pageHeader({ title: t('Messages'), description: t('Choose a topic to browse, search or follow its messages.') }), byName,
    remoteTable({ label: t('Topics'), columns, load, query, empty: { icon: 'topic', title: t('No topics yet'), action: link(t('Topics'), 'topics') } }),
  ];
}

export function messagesPage(_, query) {
  const topic = query.get('topic');
  if (!topic) return chooseTopic(query);
  const actions = h('div', { class: 'row', 'aria-busy': 'true' });
  // A user may send without the permission to describe the topic. The search shows any other error.
  const undescribed = (error) => error.status === 403 && { topic: { name: topic, settings: { message_types: [] } } };
  Promise.all([lookUp(path`v1/topics/${topic}`).catch(undescribed), mayOn({ topic })]).catch(() => []).then(([described, may]) => {
    actions.ariaBusy = 'false';
    fill(actions, described && sendButton(described, may));
  });
  return [
    pageHeader({
      title: t('Messages'),
      breadcrumbs: [link(t('Topics'), 'topics'), link(topic, 'topics', topic)],
      description: t('Viewing messages does not consume them.'),
      actions,
    }),
    messageBrowser(topic, query, { topicField: topicField(topic) }).elements,
  ];
}
