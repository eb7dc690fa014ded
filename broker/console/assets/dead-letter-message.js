// The dialog that moves one delivered message to the dead-letter queue of a consumer group.

import { inBrokerGroup, path, send } from './api.js';
import { commandIn } from './command.js';
import { formDialog } from './dialog.js';
import { t } from './i18n.js';
import { action } from './ui.js';

/** @typedef {{ topic: string, broker_group?: string, queue_id: number, offset: number, lite_topic?: string }} Message */
/** @typedef {{ group: string, state: string, place: Message, may: import('./permissions.js').May }} Outcome */

/** The states of a message that was delivered, and that its consumer group is not done with. */
const DELIVERED_STATES = ['IN_FLIGHT', 'WAITING_FOR_RETRY', 'INVISIBLE_CHANGED'];

/** @type {(message: Message, group: string, onDone: () => void) => void} */
function deadLetter({ topic, broker_group, queue_id, offset, lite_topic }, group, onDone) {
  const url = inBrokerGroup(path`v1/groups/${group}/topics/${topic}/dead-letter`, broker_group);
  const place = lite_topic ? { lite_topic, offset } : { queue_id, offset };
  const queue = lite_topic ? ['--lite-topic', lite_topic] : ['--queue', queue_id];
  const options = ['--topic', topic, ...queue, '--offset', offset, '--execute'];
  formDialog({
    title: t('Dead-letter the message for {0}', group),
    description: t('The consumer group stops retrying the message, which unblocks its message group.'),
    submit: t('Dead-letter'),
    destructive: true,
    command: () => commandIn(broker_group, 'subscription dead-letter', [group], ...options),
    impact: async () => {
      const { message_id, attempt } = await send('POST', url, place);
      return t('The message {0} will become a dead letter. Deliveries so far: {1}', message_id, attempt);
    },
    success: t('The message is now a dead letter.'),
    run: async () => void (await send('POST', url, { ...place, execute: true })),
    onDone,
  });
}

/**
 * Creates the button for the outcome of `message` in one consumer group, if the request can succeed.
 * @type {(message: Message, outcome: Outcome, onDone: () => void) => HTMLElement | false}
 */
export function deadLetterButton(message, { group, state, place, may }, onDone) {
  const isDelivered = DELIVERED_STATES.includes(state) && place.topic === message.topic;
  // A temporary consumer group has no dead-letter queue.
  const isPossible = isDelivered && !group.startsWith('%TMP%') && may('DeadLetterMessage');
  // The outcome is that of the newest copy, which a redrive stores at another offset.
  const open = () => deadLetter({ ...message, ...place }, group, onDone);
  return isPossible && action(t('Dead-letter'), open, { kind: 'danger', small: true, subject: group });
}
