// What the user may do. An operation is named by its `operationId` in the OpenAPI document.

import { lookUp, session } from './api.js';

/** @typedef {(operation: string) => boolean} May */
/** @typedef {{ topic?: string, group?: string }} Resources */

/**
 * The operations that are allowed on the resources of the current page, so that a refresh does not ask again.
 * @type {Map<string, string[]>}
 */
const known = new Map();
addEventListener('hashchange', () => known.clear());
addEventListener('signed-out', () => known.clear());

/**
 * Returns whether the user may make an operation on the cluster, or on at least one topic or consumer group.
 * @type {May}
 */
export const may = (operation) => session.operations.includes(operation);

/**
 * Returns the counterpart of `may` for one topic, one consumer group, or both.
 * @type {(resources: Resources) => Promise<May>}
 */
export async function mayOn(resources) {
  // Only the policies of a normal user depend on the resource.
  if (session.is_super || !session.user) return may;
  const key = JSON.stringify(resources);
  const operations = known.get(key) ?? (await lookUp('v1/session', resources)).operations;
  known.set(key, operations);
  return (operation) => operations.includes(operation);
}

/**
 * Returns the rows, each with the `may` of its resources.
 * @type {<Row>(rows: Row[], resourcesOf: (row: Row) => Resources) => Promise<(Row & { may: May })[]>}
 */
export async function withMay(rows, resourcesOf) {
  /** @type {Map<string, Promise<May>>} */
  const requests = new Map();
  return Promise.all(
    rows.map(async (row) => {
      const key = JSON.stringify(resourcesOf(row));
      const request = requests.get(key) ?? mayOn(resourcesOf(row));
      requests.set(key, request);
      return { ...row, may: await request };
    }),
  );
}
