// Translates the texts of the server to Chinese, by matching them against the format strings that produced them.
//
// The catalogs map each format string to its translation. There, `{0}` copies a value such as a name, and `{+0}`
// translates a value that is itself a text of the server.

import composed from './zh-server-composed.js';
import errors from './zh-server-errors.js';
import problems from './zh-server-problems.js';
import settings from './zh-server-settings.js';

/**
 * @typedef {object} Format
 * @property {string[]} literals The English text before, between and after the placeholders.
 * @property {number} wordCount The number of words in `literals`. A format without any only joins two texts.
 * @property {string} chinese
 */

/**
 * @typedef {object} Translation
 * @property {string} text
 * @property {number} leftover A measure of the English prose that remains in `text`.
 */

/** A format with at most this many words also matches unrelated texts, unless each value is a name or a known text. */
const VAGUE_WORDS_MAX = 3;
/** The work for one text is limited to this many characters plus `PASSES_MAX` times its length. */
const WORK_MIN = 400_000;
const PASSES_MAX = 10;
/** The work that each attempt counts beside its characters. It also limits the depth of the recursion. */
const ATTEMPT_WORK = 400;

/**
 * Counts the fixed characters of a format. A semicolon ranks above a short word such as "at", which binds more tightly.
 * @param {Format} format
 */
function specificity({ literals }) {
  const fixed = literals.join('');
  return fixed === '; ' ? 6 : fixed.length;
}

/** The formats, most specific first. */
const FORMATS = Object.entries({ ...composed, ...errors, ...problems, ...settings })
  .map(([english, chinese]) => {
    const literals = english.split(/\{\d+\}/);
    return { literals, wordCount: literals.join(' ').match(/[a-z]+/gi)?.length ?? 0, chinese };
  })
  .sort((a, b) => specificity(b) - specificity(a));

/**
 * Leaves a text as it is. A name, a list of names and a quotation count as no prose.
 * @param {string} text
 * @returns {Translation}
 */
function verbatim(text) {
  const isQuoted = /^(`[^`]*`|"[^"]*"|'[^']*')$/.test(text);
  return { text, leftover: isQuoted ? 0 : (text.match(/(?<!,) |,$/g)?.length ?? 0) };
}

/**
 * Returns the next position at which a value can end, or -1. Of two adjacent values, the second one is empty or
 * starts with a separator.
 * @param {string} text
 * @param {string} literal The text that follows the value.
 * @param {number} from
 */
function endOfValue(text, literal, from) {
  if (literal !== '') return text.indexOf(literal, from);
  return from > text.length ? -1 : from + text.slice(from).search(/[ ,]|$/);
}

/**
 * Yields each way to cut a text into values at the separators. Finding the next way takes linear time.
 * @param {string} text
 * @param {string[]} separators
 * @returns {Generator<string[]>}
 */
function* cuts(text, [separator, ...others]) {
  if (separator === undefined) return yield [text];
  for (let end = endOfValue(text, separator, 0); end >= 0; end = endOfValue(text, separator, end + 1)) {
    let matches = false;
    for (const values of cuts(text.slice(end + separator.length), others)) {
      matches = true;
      yield [text.slice(0, end), ...values];
    }
    // The other separators cannot occur in a shorter rest either.
    if (!matches) return;
  }
}

/**
 * Returns each list of values with which a format produces the text.
 * @param {string} text
 * @param {Format} format
 * @returns {Iterable<string[]>}
 */
function readings(text, { literals }) {
  const first = literals[0];
  if (literals.length === 1) return text === first ? [[]] : [];
  const last = literals[literals.length - 1];
  if (text.length < first.length + last.length || !text.startsWith(first) || !text.endsWith(last)) return [];
  return cuts(text.slice(first.length, text.length - last.length), literals.slice(1, -1));
}

/**
 * Fills in the translation of a format, or returns `null` if the values show that another format wrote the text.
 * @param {Format} format
 * @param {string[]} values
 * @param {(text: string) => Translation} translate
 * @returns {Translation | null}
 */
function fill({ literals, wordCount, chinese }, values, translate) {
  const isJoin = wordCount === 0;
  if (isJoin && values[0].split('`').length % 2 === 0) return null;
  /** @type {Translation[]} */
  const parts = [];
  for (const [index, value] of values.entries()) {
    // A single word in a list is a name.
    const isText = chinese.includes(`{+${index}}`) && (!isJoin || value.includes(' '));
    const part = isText ? translate(value) : verbatim(value);
    const isFree = isJoin ? literals[1] !== ', ' : wordCount > VAGUE_WORDS_MAX || literals[index].endsWith(': ');
    // In "node {0} {1}", only a known second value shows where the name ends.
    const isGuess = isText && literals[index] === ' ' && part.text === value;
    if (!isFree && (part.leftover > 0 || isGuess)) return null;
    parts.push(part);
  }
  if (isJoin && parts.every((part, index) => part.text === values[index])) return null;
  return {
    text: chinese.replace(/\{\+?(\d+)\}/g, (_, index) => parts[index].text),
    leftover: parts.reduce((sum, part) => sum + part.leftover, 0),
  };
}

/**
 * Returns the translation that leaves the least English. An unknown text and a single word stay as they are.
 * @param {string} english
 * @returns {string}
 */
export function toChinese(english) {
  let work = WORK_MIN + PASSES_MAX * english.length;
  /** @type {Map<string, Translation>} */
  const known = new Map();

  /** @param {string} text */
  function search(text) {
    /** @type {Translation | null} */
    let best = null;
    for (const format of FORMATS) {
      for (const values of readings(text, format)) {
        work -= ATTEMPT_WORK + text.length;
        if (work < 0) return best;
        const found = fill(format, values, translate);
        if (found?.leftover === 0) return found;
        if (found && (!best || found.leftover < best.leftover)) best = found;
      }
    }
    return best;
  }

  /**
   * @param {string} text
   * @returns {Translation}
   */
  function translate(text) {
    const translation = known.get(text) ?? search(text) ?? verbatim(text);
    known.set(text, translation);
    return translation;
  }

  return english.includes(' ') ? translate(english).text : english;
}
