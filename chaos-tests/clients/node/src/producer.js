// A producer for every message type that the client supports.

import { createRequire } from 'node:module';

import { Producer } from 'rocketmq-client-nodejs';

import { BODY, credentials, describe, logger, startup, write } from './output.js';

// The package does not export the enum that a transaction checker must return.
const { TransactionResolution } = createRequire(import.meta.url)(
  'rocketmq-client-nodejs/proto/apache/rocketmq/v2/definition_pb.js',
);
const RESOLUTIONS = {
  commit: TransactionResolution.COMMIT,
  rollback: TransactionResolution.ROLLBACK,
  unknown: TransactionResolution.TRANSACTION_RESOLUTION_UNSPECIFIED,
};

export class Sender {
  // Transaction decisions by message body: one for the send, then one for each check.
  #decisions = new Map();

  static async start(command) {
    const { id, name_server: endpoints, topic, transactions } = command;
    const sender = new Sender();
    const check = async (message) => {
      const event = { id, ...describe(message) };
      write(event);
      return RESOLUTIONS[sender.#decide(event.body)];
    };
    const checker = transactions ? { check } : undefined;
    const sessionCredentials = credentials(command);
    const sslEnabled = command.tls;
    const options = { endpoints, topics: [topic], checker, sessionCredentials, sslEnabled, logger };
    sender.client = await startup(new Producer(options));
    return sender;
  }

  #decide(body) {
    return this.#decisions.get(body)?.shift() ?? 'unknown';
  }

  async send(command) {
    const message = newMessage(command);
    const { messageId, recallHandle } = command.how === 'transaction'
      ? await this.#sendInTransaction(command, message)
      : await this.client.send(message);
    return { message_id: messageId, recall_handle: recallHandle };
  }

  async #sendInTransaction({ bodies: [body], decisions }, message) {
    this.#decisions.set(body, decisions);
    const transaction = this.client.beginTransaction();
    const receipt = await this.client.send(message, transaction);
    const decision = this.#decide(body);
    if (decision === 'commit') await transaction.commit();
    if (decision === 'rollback') await transaction.rollback();
    return receipt;
  }

  async recall({ topic, handle }) {
    const { messageId } = await this.client.recallMessage(topic, handle);
    return { message_id: messageId };
  }
}

function newMessage(command) {
  const { topic, tag, keys, properties, priority } = command;
  const { deliver_at_ms: atMs, message_group: messageGroup, lite_topic: liteTopic } = command;
  return {
    topic,
    body: Buffer.from(command.bodies[0], BODY),
    tag,
    keys: keys?.split(' '),
    properties: properties && new Map(Object.entries(properties)),
    deliveryTimestamp: atMs && new Date(atMs),
    messageGroup,
    priority,
    liteTopic,
  };
}
