// Tests the Node.js remoting client `ali-ons`.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { EventEmitter, once } from 'node:events';
import { Consumer, Message, Producer } from 'ali-ons';

const TIMEOUT_MS = 90_000;
const QUEUES = 12;
const MESSAGES = 300;
const FAILURES = 20;

const OPTIONS = {
  nameSrv: process.env.RAFTMQ_ENDPOINT,
  // The client needs these two only to fetch name servers from Alibaba Cloud, but insists on an HTTP client.
  onsAddr: '',
  httpclient: {},
  clientIP: '127.0.0.1',
  // The client warns at every route update.
  logger: { debug() {}, info() {}, warn() {}, error: console.error },
  sendMsgTimeout: 30_000,
  // A consumer may wait for these timers before it reads its retry topic.
  pollNameServerInteval: 1000,
  rebalanceInterval: 1000,
};

function raftmq(...args) {
  execFileSync(process.env.SERVER_BINARY, args, { encoding: 'utf8', timeout: TIMEOUT_MS });
}

function text(message) {
  return message.body.toString();
}

/** A consumer that records its deliveries, and fails the first one of each body in `failing`. */
class Inbox extends EventEmitter {
  deliveries = [];
  /** After such an error, the client retries with its own copy of the message, which would hide the error. */
  sendBackErrors = [];

  constructor(topic, tags, failing = []) {
    super();
    const consumerGroup = `${topic}-readers`;
    const consumer = new Consumer({ ...OPTIONS, consumerGroup, consumeFromWhere: 'CONSUME_FROM_FIRST_OFFSET' });
    consumer.on('error', (error) => {
      console.error(error.message);
      // The misspelling is the client's.
      if (error.mesasge?.startsWith('sendMessageBack')) this.sendBackErrors.push(error.message);
    });
    consumer.subscribe(topic, tags, async (message) => {
      this.deliveries.push(message);
      this.emit('delivery');
      return message.reconsumeTimes === 0 && failing.includes(text(message)) ? Consumer.ACTION_RETRY : undefined;
    });
  }

  get originals() {
    return this.deliveries.filter((message) => message.reconsumeTimes === 0);
  }

  get retries() {
    return this.deliveries.filter((message) => message.reconsumeTimes > 0);
  }

  async waitFor(what, condition) {
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    while (!condition()) {
      await once(this, 'delivery', { signal }).catch(() =>
        assert.fail(`timed out waiting for ${what}: ${this.originals.length} messages, ${this.retries.length} retries`),
      );
    }
  }
}

async function send(producer, topic, tag, body) {
  const message = new Message(topic, tag, body);
  message.keys = ['order', `key-${body}`];
  message.properties.label = `größe of ${body}`;
  const result = await producer.send(message);
  assert.equal(result.sendStatus, 'SEND_OK');
}

function assertFields(message, tag) {
  const body = text(message);
  const fields = [message.tags, message.keys, message.properties.label];
  assert.deepEqual(fields, [tag, `order key-${body}`, `größe of ${body}`]);
}

async function tagsSelectMessagesAndFieldsArriveUnchanged(producer) {
  const topic = 'colors';
  raftmq('topic', 'create', topic, '--queues=1');
  for (const color of ['red', 'green', 'blue']) await send(producer, topic, color, color);
  const inbox = new Inbox(topic, 'red || blue');
  await inbox.waitFor('the last message', () => inbox.deliveries.map(text).includes('blue'));
  assert.deepEqual(inbox.deliveries.map(text), ['red', 'blue']);
  for (const message of inbox.deliveries) assertFields(message, text(message));
}

/** A send-back names the message by its physical offset, which the client keeps in a double. */
async function exactlyTheFailedMessagesAreRetried(producer) {
  const topic = 'orders';
  raftmq('topic', 'create', topic, `--queues=${QUEUES}`);
  const bodies = Array.from({ length: MESSAGES }, (_, number) => `message-${number}`);
  // The producer takes the queues in turn, so a step that is coprime to their number reaches all of them.
  const failed = Array.from({ length: FAILURES }, (_, index) => bodies.at(-1 - 13 * index));
  for (const body of bodies) await send(producer, topic, 'new', body);

  const inbox = new Inbox(topic, '*', [...failed, 'last']);
  await inbox.waitFor('the messages', () => inbox.originals.length >= MESSAGES);
  await inbox.waitFor('the retries', () => inbox.retries.length >= FAILURES);
  // The retry topic has one queue, so any surplus retry arrives before that of this message.
  await send(producer, topic, 'new', 'last');
  await inbox.waitFor('the last retry', () => inbox.retries.map(text).includes('last'));

  assert.deepEqual(inbox.retries.map(text).toSorted(), [...failed, 'last'].toSorted());
  assert.deepEqual(inbox.originals.map(text).toSorted(), [...bodies, 'last'].toSorted());
  assert.deepEqual(inbox.sendBackErrors, []);
  for (const message of inbox.retries) assertFields(message, 'new');
  const queues = new Set(inbox.originals.filter((message) => failed.includes(text(message))).map((m) => m.queueId));
  assert.ok(queues.size > 1, 'all failed messages were in one queue');
  const offsets = inbox.deliveries.map((message) => message.commitLogOffset);
  assert.ok(offsets.every(Number.isSafeInteger), 'a physical offset does not fit a double');
  assert.equal(new Set(offsets).size, offsets.length, 'physical offsets repeat');
}

// The first retry uses the third level.
raftmq('config', 'set', 'delay_levels', '1s 1s 1s');
const producer = new Producer({ ...OPTIONS, producerGroup: 'writers' });
producer.on('error', (error) => console.error(error.message));
let exitCode = 0;
for (const test of [tagsSelectMessagesAndFieldsArriveUnchanged, exactlyTheFailedMessagesAreRetried]) {
  try {
    await test(producer);
    console.log(`ok ${test.name}`);
  } catch (error) {
    console.log(`FAIL ${test.name}: ${error.stack}`);
    exitCode = 1;
  }
}
// The client's connections and timers would keep the process running.
process.exit(exitCode);
