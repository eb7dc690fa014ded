// The driver's output, and setup helpers shared by producers and consumers.

import { getDefaultLogger } from 'rocketmq-client-nodejs';

// The client has no timeout while it waits for the server's settings at startup.
const STARTUP_MS_MAX = 30_000;

// Bodies are encoded as Latin-1 text, with one character per byte.
export const BODY = 'latin1';

// The client's default logger without `close`. The client closes its logger at shutdown and then
// logs again, which would print an error to stderr.
export const logger = Object.assign(getDefaultLogger(), { close: undefined });

// Returns `undefined` if the command has no access key, which disables request signing.
export function credentials({ access_key: accessKey, secret_key: accessSecret }) {
  return accessKey ? { accessKey, accessSecret } : undefined;
}

export function write(line) {
  process.stdout.write(`${JSON.stringify(line)}\n`);
}

export function describe(message) {
  return {
    at_ms: Date.now(),
    body: message.body.toString(BODY),
    topic: message.topic,
    tag: message.tag,
    keys: message.keys.join(' '),
    message_id: message.messageId,
    attempt: message.deliveryAttempt,
    born_host: message.bornHost,
    lite_topic: message.liteTopic,
    priority: message.priority,
    properties: Object.fromEntries(message.properties),
    corrupted: message.corrupted,
  };
}

export async function startup(client) {
  let timer;
  const late = new Promise((_, reject) => {
    timer = setTimeout(() => reject(new Error(`client startup timed out after ${STARTUP_MS_MAX} ms`)), STARTUP_MS_MAX);
  });
  await Promise.race([client.startup(), late]).finally(() => clearTimeout(timer));
  return client;
}
