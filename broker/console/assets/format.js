// Formatters for numbers, durations, sizes and times.

import { h } from './dom.js';
import { language, t } from './i18n.js';

/** The placeholder for a value that is unknown or does not apply. */
export const NONE = '–';

const [INTEGER, DECIMAL] = [0, 1].map((maximumFractionDigits) => new Intl.NumberFormat(language, { maximumFractionDigits }));

export const number = (value) => (value < 10 ? DECIMAL : INTEGER).format(value);

/** Formats a value in the largest unit whose threshold it reaches. Units are `[threshold, size, name]`. */
function scaled(value, units) {
  const [, size, unit] = units.findLast(([threshold]) => value >= threshold) ?? units[0];
  return `${number(value / size)} ${unit}`;
}

export const [SECOND_MS, MINUTE_MS, HOUR_MS, DAY_MS] = [1000, 60_000, 3_600_000, 86_400_000];

/** Hours last until four days, so that the default retention reads as the 72 h of its setting. */
const DURATIONS = [[0, 1, t('ms')], [SECOND_MS, SECOND_MS, t('s')], [2 * MINUTE_MS, MINUTE_MS, t('min')], [2 * HOUR_MS, HOUR_MS, t('h')], [4 * DAY_MS, DAY_MS, t('d')]];
const SIZES = ['B', 'KiB', 'MiB', 'GiB', 'TiB'].map((unit, index) => [index && 1024 ** index, 1024 ** index, unit]);

export const duration = (ms) => scaled(ms, DURATIONS);
export const ago = (ms) => t('{0} ago', duration(ms));
export const rate = (value) => t('{0}/s', number(value));
export const bytes = (value) => scaled(value, SIZES);
export const byteRate = (value) => `${bytes(value)}/${t('s')}`;

/** Formats a value that the broker may have omitted. */
export const ifKnown = (value, format) => (value === undefined ? NONE : format(value));

/** Formats a queue as `broker group:queue id`, because queue ids repeat across broker groups. */
export const queueName = ({ broker_group, queue_id }) => (broker_group ? `${broker_group}:${queue_id}` : String(queue_id));

/** Returns the browser's UTC offset at `date`, such as `UTC+8`. */
export function timeZone(date = new Date()) {
  const offset = -date.getTimezoneOffset();
  const [hours, minutes] = [Math.floor(Math.abs(offset) / 60), Math.abs(offset) % 60];
  return offset ? `UTC${offset > 0 ? '+' : '-'}${hours}${minutes ? `:${String(minutes).padStart(2, '0')}` : ''}` : 'UTC';
}

/** Returns the local time of `date` as `2026-01-31 23:59:59.999`. */
export const localTime = (date) => new Date(date - date.getTimezoneOffset() * MINUTE_MS).toISOString().slice(0, -1).replace('T', ' ');

/**
 * Renders a Unix time in milliseconds or an RFC 3339 timestamp in the browser's time zone, and names its UTC offset.
 * Without `zone`, a column heading names the offset of today, and only another one is shown.
 */
export function time(value, { millis = false, date: withDate = true, zone = true } = {}) {
  const date = new Date(value);
  const text = localTime(date).slice(withDate ? 0 : 11, millis ? 23 : 19);
  return h('time', { datetime: date.toISOString() }, text, (zone || timeZone(date) !== timeZone()) && [' ', h('span', { class: 'zone' }, timeZone(date))]);
}
