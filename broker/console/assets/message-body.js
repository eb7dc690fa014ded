// Decodes and renders message bodies. They are untrusted, and only ever become text nodes.

import { fill, h } from './dom.js';
import { bytes as size } from './format.js';
import { t } from './i18n.js';
import { button, copyButton, segmented } from './ui.js';

/** The number of body bytes shown initially. Browsers take seconds to render several megabytes. */
const SHOWN_BYTES = 50_000;
/** The number of body bytes shown in a table row. */
const EXCERPT_BYTES = 240;
/** The number of Base64 characters of a gzip body that are decoded for a table row. */
const GZIP_EXCERPT_CHARACTERS = 4096;
/** The maximum JSON indentation depth. Without a limit, 10 KB of brackets would expand to 50 MB. */
const DEPTH_MAX = 20;

const decode = (text) => Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
const isGzip = (message) => message.system_properties.body_encoding === 'GZIP';
const gunzip = (bytes) => new Blob([bytes]).stream().pipeThrough(new DecompressionStream('gzip'));
const hexDigits = (bytes) => [...bytes].map((byte) => byte.toString(16).padStart(2, '0')).join(' ');

/** Returns the start of a body as one line of text, or in hexadecimal if it is not UTF-8. */
export async function excerpt(message) {
  let bytes = decode(message.body.slice(0, isGzip(message) ? GZIP_EXCERPT_CHARACTERS : EXCERPT_BYTES / 3 * 4));
  if (isGzip(message)) {
    const reader = gunzip(bytes).getReader();
    // The input is cut off, so the stream fails after its first chunks.
    bytes = (await reader.read().catch(() => ({}))).value?.subarray(0, EXCERPT_BYTES) ?? bytes.subarray(0, EXCERPT_BYTES);
    reader.cancel().catch(() => {});
  }
  try {
    return new TextDecoder('utf-8', { fatal: true }).decode(bytes, { stream: true }).replace(/[\s\p{Cc}\p{Bidi_Control}]+/gu, ' ');
  } catch {
    return hexDigits(bytes);
  }
}

function hex(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const part = [...bytes.subarray(at, at + 16)];
    const letters = part.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : '.')).join('');
    lines.push(`${at.toString(16).padStart(6, '0')}  ${hexDigits(part).padEnd(47)}  ${letters}`);
  }
  return lines.join('\n');
}

/** Pretty-prints JSON without parsing it, because JavaScript numbers would lose precision. */
export function layOut(json) {
  let [depth, isQuoted] = [0, false];
  const line = () => `\n${'  '.repeat(Math.min(depth, DEPTH_MAX))}`;
  return json.replace(/\\.|\[\s*\]|\{\s*\}|["[\]{},:]|\s+/g, (part) => {
    if (part === '"') isQuoted = !isQuoted;
    if (isQuoted) return part;
    switch (part) {
      case '[': case '{': depth += 1; return part + line();
      case ']': case '}': depth -= 1; return line() + part;
      case ',': return part + line();
      case ':': return ': ';
      default: return part.trim();
    }
  });
}

/** Colors the keys and values of JSON text, unless it is too long for that. */
const highlight = (json) => (json.length > SHOWN_BYTES ? json : json.split(/("(?:[^"\\]|\\.)*"|[-\w.+]+)/).map((part, index, parts) => {
  if (index % 2 === 0) return part;
  return h('span', { class: !part.startsWith('"') ? 'json-literal' : parts[index + 1].startsWith(':') ? 'json-key' : 'json-string' }, part);
}));

/** Returns the applicable views of a body, best first. Each has a label, and renders a number of bytes. */
function viewsOf(bytes) {
  const text = (count) => new TextDecoder().decode(bytes.subarray(0, count), { stream: true });
  let views = { hex: [t('Hex'), (count) => hex(bytes.subarray(0, count))] };
  try {
    const whole = new TextDecoder('utf-8', { fatal: true }).decode(bytes);
    views = { text: [t('Text'), text], ...views };
    const value = JSON.parse(whole);
    if (value !== null && typeof value === 'object') views = { json: ['JSON', (count) => layOut(text(count))], ...views };
  } catch {
    // The body is not valid UTF-8, or not JSON.
  }
  return views;
}

/** Renders the body of a message, with buttons that switch between its views. */
export async function bodySection(message) {
  const packed = decode(message.body);
  const bytes = isGzip(message) ? new Uint8Array(await new Response(gunzip(packed)).arrayBuffer()) : packed;
  const [views, shown, rest] = [viewsOf(bytes), h('pre', { tabindex: 0 }), h('div', { class: 'row muted small' })];
  let current;
  const show = (view, count = SHOWN_BYTES) => {
    current = shown.className = view;
    const text = views[view][1](count);
    fill(shown, view === 'json' ? highlight(text) : text);
    rest.hidden = bytes.length <= count;
    fill(rest, t('Showing the first {0}.', size(count)), button(t('Show all'), () => show(view, bytes.length), { small: true }));
  };
  show(Object.keys(views)[0]);
  const labels = Object.fromEntries(Object.entries(views).map(([view, [label]]) => [view, label]));
  return h('section', { class: 'message-section message-body' },
    h('div', { class: 'row' }, h('span', { class: 'grow muted small' }, size(bytes.length)), segmented(t('Body format'), labels, current, show)),
    h('div', { class: 'code-block' }, shown, copyButton(() => views[current][1](bytes.length))), rest);
}
