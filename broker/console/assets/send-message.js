// The dialog that sends a message.

import { path, request } from './api.js';
import { command, option } from './command.js';
import { formDialog } from './dialog.js';
import { href } from './dom.js';
import { t } from './i18n.js';

const words = (text) => text.split(' ').filter(Boolean);
const lines = (text) => text.split(/\r?\n/).filter(Boolean);

function parameters({ tag, keys, properties, delay_s, message_group, priority, lite_topic }) {
  const property = (line) => {
    const [, name, value] = /^([^=]+)=(.*)$/.exec(line) ?? [];
    if (!name) throw new Error(t('The property “{0}” does not have the form name=value.', line));
    return [`properties.${name}`, value];
  };
  return new URLSearchParams([
    ...Object.entries({ tag, message_group, priority, lite_topic, delay_ms: delay_s && 1000 * delay_s }).filter(([, value]) => value),
    ...words(keys).map((key) => ['keys', key]), ...lines(properties).map(property),
  ]);
}

/** Opens the dialog for a topic, and shows the message once it is sent. */
export function sendDialog({ name: topic, settings: { message_types: types } }) {
  /** Returns a type-specific form field, if the topic accepts that message type. */
  const forType = (type, name, options) => types.includes(type) && { [name]: { ...options, optional: types.length > 1 } };
  formDialog({
    title: t('Send message'),
    description: t('Every consumer group of {0} will receive the message.', topic),
    submit: t('Send message'),
    success: t('The message was sent.'),
    fields: {
      body: { label: t('Body'), type: 'textarea', rows: 6 },
      tag: { label: t('Tag'), optional: true, half: true },
      keys: { label: t('Keys'), optional: true, half: true, hint: t('Separated by spaces') },
      properties: { label: t('Properties'), type: 'textarea', rows: 2, optional: true, hint: t('One name=value per line') },
      ...forType('FIFO', 'message_group', { label: t('Message group') }),
      ...forType('DELAY', 'delay_s', { label: t('Delay in seconds'), type: 'number', min: 1 }),
      ...forType('PRIORITY', 'priority', { label: t('Priority'), type: 'number', min: 0 }),
      ...forType('LITE', 'lite_topic', { label: t('Lite topic') }),
    },
    // The argument `-` reads the body from standard input.
    command: ({ body, tag, keys, properties, message_group, priority, lite_topic, delay_s }) => (body === '-' ? 'printf - | ' : '') + command(
      'message send', [topic, body], ...option('--tag', tag),
      ...words(keys).flatMap((it) => option('--key', it)), ...lines(properties).flatMap((it) => option('--property', it)),
      ...option('--message-group', message_group), ...option('--priority', priority), ...option('--lite-topic', lite_topic),
      ...option('--delay', delay_s && `${delay_s}s`)),
    run: async (values) => {
      const sent = await request('POST', `${path`v1/topics/${topic}/messages`}?${parameters(values)}`, values.body);
      return href(['messages'], { topic, by: 'id', what: sent.message_id });
    },
  });
}
