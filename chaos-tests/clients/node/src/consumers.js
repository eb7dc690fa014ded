// Consumers that report the messages they receive.

import {
  ConsumeResult, ConsumeResultSuspend, FilterExpression, LitePushConsumerImpl, PushConsumer,
  SimpleConsumer,
} from 'rocketmq-client-nodejs';

import { credentials, describe, logger, startup, write } from './output.js';

// Brokers may reject shorter long polling times.
const LONG_POLL_MS = 5_000;
// The package does not export the enum of filter types.
const SQL = 2;

export async function start(command) {
  const { kind, name_server: endpoints, group: consumerGroup, topic, tags, condition } = command;
  const filter = condition ? new FilterExpression(condition, SQL) : tags ?? '*';
  const options = {
    endpoints,
    consumerGroup,
    subscriptions: new Map([[topic, filter]]),
    sessionCredentials: credentials(command),
    sslEnabled: command.tls,
    logger,
  };
  if (kind === 'simple') {
    const client = new SimpleConsumer({ ...options, awaitDuration: LONG_POLL_MS });
    return new Consumer(await startup(client));
  }
  const pushed = { ...options, messageListener: { consume: listener(command) } };
  const client = kind === 'push'
    ? new PushConsumer(pushed)
    // The client has no default for the namespace here.
    : new LitePushConsumerImpl({ ...pushed, bindTopic: topic, namespace: '' });
  return new Consumer(await startup(client));
}

/** Returns a listener that fails deliveries and suspends lite topics as the command specifies. */
function listener({ id, failures = {}, suspend_ms: suspendMs = {}, stuck }) {
  return (message) => {
    const event = { id, ...describe(message) };
    write(event);
    if (stuck) return new Promise(() => {});
    const { [event.body]: awayMs } = suspendMs;
    if (awayMs) {
      delete suspendMs[event.body];
      return ConsumeResultSuspend.of(awayMs);
    }
    if (!(failures[event.body] > 0)) return ConsumeResult.SUCCESS;
    failures[event.body] -= 1;
    return ConsumeResult.FAILURE;
  };
}

/** Wraps a consumer. Each public method implements the command of the same name. */
class Consumer {
  // The received messages, keyed by receipt handle.
  #received = new Map();

  constructor(client) {
    this.client = client;
  }

  async receive({ count, invisible_ms: invisibleMs }) {
    const messages = await this.client.receive(count, invisibleMs);
    return { messages: messages.map((it) => ({ handle: this.#keep(it), ...describe(it) })) };
  }

  async ack(command) {
    await this.client.ack(this.#message(command));
  }

  async change_invisible(command) {
    const message = this.#message(command);
    await this.client.changeInvisibleDuration(message, command.invisible_ms);
    return { handle: this.#keep(message) };
  }

  #keep(message) {
    this.#received.set(message.receiptHandle, message);
    return message.receiptHandle;
  }

  #message({ handle }) {
    // Restore the requested handle, because changing the invisible time overwrites it.
    const message = this.#received.get(handle);
    message.receiptHandle = handle;
    return message;
  }

  async subscribe({ lite_topic: liteTopic }) {
    await this.client.subscribeLite(liteTopic);
  }

  async unsubscribe({ lite_topic: liteTopic }) {
    await this.client.unsubscribeLite(liteTopic);
  }
}
