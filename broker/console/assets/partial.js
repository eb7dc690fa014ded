// How the console shows a result that lacks a broker group, or that is only a bound.

import { missingBrokerGroups } from './api.js';
import { number } from './format.js';
import { serverText, t } from './i18n.js';
import { emptyState, notice } from './ui.js';

/** @typedef {{ name: string, reason: string }} Missing */
/** @typedef {{ missing_broker_groups?: Missing[] }} Response */

/** Returns whether a response of the current page lacks a broker group. */
export const isPartial = () => missingBrokerGroups().length > 0;

/**
 * Formats a figure of the current page to which every broker group contributes. Without one of them, the figure is a
 * lower bound, and 0 says nothing.
 * @type {(value: number | undefined, format?: (value: any) => any) => any}
 */
export function figure(value, format = number) {
  if (!isPartial()) return format(value);
  if (!value) return t('Unknown');
  const shown = format(value);
  return typeof shown === 'string' ? `≥ ${shown}` : ['≥ ', shown];
}

/**
 * Formats a count of a preview. It is a lower bound also if the response lacks a broker group.
 * @type {(count: number, response: Response, bounds?: { isLower?: boolean, isUpper?: boolean }) => string}
 */
export function previewCount(count, response, { isLower, isUpper } = {}) {
  const lacksSome = isLower || Boolean(response.missing_broker_groups?.length);
  if (isUpper && count > 0) {
    return lacksSome ? t('up to {0}, and an unknown number more', number(count)) : t('up to {0}', number(count));
  }
  return lacksSome ? t('at least {0}', number(count)) : number(count);
}

/** Renders what replaces the empty state of a list that lacks a broker group. */
export const partialEmptyState = () =>
  emptyState({
    icon: 'warning',
    title: t('Unknown'),
    text: t('The broker groups that responded have nothing to show here, but a broker group is missing.'),
  });

/** @type {Record<string, (name: string, reason: string) => string>} */
const TEXTS = {
  page: (name, reason) => t('This page is incomplete, because broker group {0} is missing: {1}', name, reason),
  preview: (name, reason) => t('This preview does not include broker group {0}: {1}', name, reason),
  change: (name, reason) => t('Broker group {0} has not applied the change: {1}', name, reason),
};

/**
 * Renders a warning for each broker group that a page, a preview or a change lacks.
 * @type {(subject: 'page' | 'preview' | 'change', missing?: Missing[]) => HTMLElement[]}
 */
export const missingNotices = (subject, missing = []) =>
  missing.map(({ name, reason }) => notice(TEXTS[subject](name, serverText(reason)), 'danger'));

/** @param {Response} response */
export const missingFromPreview = (response) => missingNotices('preview', response.missing_broker_groups);
