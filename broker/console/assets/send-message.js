// The dialog that sends a message.

import { path, request } from './api.js';
import { command, option } from './command.js';
import { formDialog } from './dialog.js';
import { href } from './dom.js';
import { serverText, t } from './i18n.js';
import { action } from './ui.js';

const words = (text) => text.split(' ').filter(Boolean);
const lines = (text) => text.split(/\r?\n/).filter(Boolean);

/** Returns the reason why a text is no list of properties, if there is one. */
function propertiesProblem(text) {
  const invalid = lines(text).find((line) => line.indexOf('=') < 1);
  if (invalid) return t('The property “{0}” does not have the form name=value.', invalid);
  const repeated = lines(text).map((line) => line.split('=')[0]).find((name, index, names) => names.indexOf(name) < index);
  return repeated && t('The property “{0}” is entered twice.', repeated);
}

const newMessageId = () => [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, '0')).join('').toUpperCase();

function parameters({ tag, keys, properties, delay_s, message_group, priority, lite_topic }, message_id) {
  const property = (line) => [`properties.${line.split('=')[0]}`, line.slice(line.indexOf('=') + 1)];
  return new URLSearchParams([
    ...Object.entries({ message_id, tag, message_group, priority, lite_topic, delay_ms: delay_s && 1000 * delay_s }).filter(([, value]) => value),
    ...words(keys).map((key) => ['keys', key]), ...lines(properties).map(property),
  ]);
}

/** Opens the dialog for a topic, and shows the message once it is sent. */
function sendDialog({ name: topic, settings: { message_types: types, compacted } }) {
  /** The ID of each message whose outcome is unknown, by its inputs. With the same ID, a retry stores it only once. */
  const unconfirmed = new Map();
  let isDuplicate;
  /** Returns a type-specific form field, if the topic accepts that message type. */
  const forType = (type, name, options) => types.includes(type) && { [name]: { ...options, optional: types.length > 1 } };
  formDialog({
    title: t('Send message'),
    description: t('Every consumer group of {0} will receive the message.', topic),
    submit: t('Send message'),
    success: () => (isDuplicate ? t('An earlier attempt had reached the broker, so the message was not stored again.') : t('The message was sent.')),
    fields: {
      ...compacted && { tombstone: { label: t('Send a tombstone'), type: 'checkbox', hint: t('A message without a body, which deletes its key from the topic.') } },
      body: { label: t('Body'), type: 'textarea', rows: 6, when: ({ tombstone }) => !tombstone },
      tag: { label: t('Tag'), optional: true, half: true },
      keys: { label: t('Keys'), optional: !compacted, half: true, hint: t('Separated by spaces') },
      properties: { label: t('Properties'), type: 'textarea', rows: 2, optional: true, hint: t('One name=value per line'), check: propertiesProblem },
      ...forType('FIFO', 'message_group', { label: t('Message group') }),
      ...forType('DELAY', 'delay_s', { label: t('Delay in seconds'), type: 'number', min: 1 }),
      ...forType('PRIORITY', 'priority', { label: t('Priority'), type: 'number', min: 0 }),
      ...forType('LITE', 'lite_topic', { label: t('Lite topic') }),
    },
    // The argument `-` reads the body from standard input.
    command: ({ body = '', tag, keys, properties, message_group, priority, lite_topic, delay_s }) => (body === '-' ? 'printf - | ' : '') + command(
      'message send', [topic, body], ...option('--tag', tag),
      ...words(keys).flatMap((it) => option('--key', it)), ...lines(properties).flatMap((it) => option('--property', it)),
      ...option('--message-group', message_group), ...option('--priority', priority), ...option('--lite-topic', lite_topic),
      ...option('--delay', delay_s && `${delay_s}s`)),
    run: async (values) => {
      const key = JSON.stringify(values);
      const isRetry = unconfirmed.has(key);
      if (!isRetry) unconfirmed.set(key, newMessageId());
      const url = `${path`v1/topics/${topic}/messages`}?${parameters(values, unconfirmed.get(key))}`;
      const sent = await request('POST', url, { body: values.body }).catch((error) => {
        if (error.status < 500 && !isRetry) unconfirmed.delete(key);
        throw error;
      });
      unconfirmed.delete(key);
      isDuplicate = sent.is_duplicate;
      if (isDuplicate && !isRetry) throw new Error(t('Not stored: a duplicate. The topic already has a message with this value of its deduplication property.'));
      return href(['messages'], { topic, by: 'id', what: sent.message_id });
    },
  });
}

/** Returns the reason why a topic rejects every message of the dialog, if there is one. */
function sendProblem({ topic: { settings }, block_reason, is_full }) {
  if (settings.message_types.join() === 'TRANSACTION') return t('This topic accepts only transactional messages, which a producer must send.');
  if (['READ_ONLY', 'NO_ACCESS'].includes(settings.permission)) return t('The permission of this topic allows no sends.');
  return is_full ? t('The topic has reached its size limit, and rejects sends until its consumers catch up.') : block_reason && serverText(block_reason);
}

/** Creates the button that opens the dialog, if the user may send. `described` is the description of the topic. */
export const sendButton = (described, may, options) => may('Send') && !described.topic.name.startsWith('%')
  && action(t('Send message'), () => sendDialog(described.topic), { icon: 'send', blocked: sendProblem(described), ...options });
