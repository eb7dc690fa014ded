// Sends three messages to the topic "demo".

import { Producer } from 'rocketmq-client-nodejs';

const producer = new Producer({
  endpoints: process.env.RAFTMQ_ENDPOINT ?? '127.0.0.1:8081',
  topics: ['demo'],
  // With its default logger, version 1.0.8 prints an error at shutdown.
  logger: { debug() {}, info() {}, warn: console.warn, error: console.error },
});
await producer.startup();
try {
  for (let number = 1; number <= 3; number++) {
    const body = `Hello ${number} from Node.js`;
    const receipt = await producer.send({ topic: 'demo', body: Buffer.from(body) });
    console.log(`sent ${receipt.messageId}: ${body}`);
  }
} finally {
  await producer.shutdown();
}
