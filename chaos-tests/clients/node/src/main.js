// Executes test commands with the official client. See chaos-tests/clients/README.md.

import { createInterface } from 'node:readline';

import { start } from './consumers.js';
import { write } from './output.js';
import { Sender } from './producer.js';
import './server-name.js';

const clients = new Map();

async function carryOut(command) {
  switch (command.do) {
    case 'producer':
      clients.set(command.id, await Sender.start(command));
      return {};
    case 'consumer':
      clients.set(command.id, await start(command));
      return {};
    case 'stop':
      await clients.get(command.id).client.shutdown();
      clients.delete(command.id);
      return {};
    default:
      return clients.get(command.id)[command.do](command);
  }
}

// The client throws from its own timers and streams when a connection breaks.
process.on('uncaughtException', (error) => console.error('uncaught:', error));

for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line);
  carryOut(command).then(
    (told) => write({ seq: command.seq, ...told }),
    (error) => write({ seq: command.seq, error: `${error.name}: ${error.message}` }),
  );
}
// Timers and connections of the client would keep the process alive.
process.exit(0);
