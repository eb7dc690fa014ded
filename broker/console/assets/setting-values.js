// The values of the cluster-wide settings, in the notation of the configuration file and the command line.

import { DAY_MS, HOUR_MS, MINUTE_MS, SECOND_MS } from './format.js';
import { t } from './i18n.js';

/**
 * A type of value. `parse` returns undefined for an invalid text, and `input` has the options of its form field.
 * @typedef {{ parse: (text: string) => any, format: (value: any) => string, input: Record<string, any> }} ValueType
 */

/**
 * Creates the type of a whole number that ends in one of `units`, which are sorted by size.
 * @type {(units: Record<string, number>, example: string) => ValueType}
 */
const withUnits = (units, example) => ({
  parse: (text) => {
    const [, amount, unit] = /^(\d+) *(\w*)$/.exec(text.trim()) ?? [];
    const value = amount === '0' && !unit ? 0 : Number(amount) * units[unit];
    return Number.isSafeInteger(value) ? value : undefined;
  },
  format: (value = 0) => {
    const [unit, size] = Object.entries(units).findLast(([, it]) => value % it === 0) ?? ['', 1];
    return value ? `${value / size}${unit}` : '0';
  },
  input: { hint: t('A whole number and a unit ({0}), such as {1}', Object.keys(units).join(', '), example) },
});

export const DURATION = withUnits({ ms: 1, s: SECOND_MS, m: MINUTE_MS, h: HOUR_MS, d: DAY_MS }, '72h');
export const SIZE = withUnits({ B: 1, KiB: 2 ** 10, MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40 }, '4MiB');

/** @type {ValueType} */
export const DURATIONS = {
  parse: (text) => {
    const values = text.split(/[ ,]+/).filter(Boolean).map(DURATION.parse);
    return values.length === 0 || values.includes(undefined) ? undefined : values;
  },
  format: (values = []) => values.map(DURATION.format).join(' '),
  input: { hint: t('For example: {0}', '1s 5s 30s 1m 2h') },
};

/** @type {ValueType} */
export const COUNT = { parse: Number, format: (value = 0) => String(value), input: { type: 'number', min: 0 } };

/** @type {ValueType} */
export const SWITCH = {
  parse: (text) => text === 'true',
  format: (value = false) => String(value),
  input: { options: { true: 'true', false: 'false' } },
};
