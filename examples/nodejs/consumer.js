// Prints the messages of the topic "demo" until it is stopped.

import { ConsumeResult, PushConsumer } from 'rocketmq-client-nodejs';

const consumer = new PushConsumer({
  endpoints: process.env.RAFTMQ_ENDPOINT ?? '127.0.0.1:8081',
  consumerGroup: 'readers',
  subscriptions: new Map([['demo', '*']]),
  messageListener: {
    async consume(message) {
      console.log(`received ${message.messageId}: ${message.body}`);
      // SUCCESS acknowledges the message. After FAILURE, the broker delivers it again.
      return ConsumeResult.SUCCESS;
    },
  },
});
await consumer.startup();
