// Finds the string literals of Rust source code that can become part of a response.

const TOKEN = new RegExp(
  [
    /\/\/.*/,
    /\/\*[\s\S]*?\*\//,
    /\br(?<hashes>#*)"(?<raw>[\s\S]*?)"\k<hashes>/,
    /"(?<quoted>(?:[^"\\]|\\[\s\S])*)"/,
    /'(?:[^'\\]|\\.[^']*)'/,
    /(?<testOnly>#\[cfg\((?:all\()?test\b[^\]]*\])/,
    /(?<callee>#\[\w+|\w+!?)?(?<open>[([{])/,
    /(?<close>[)\]}])/,
    /\w+|;/,
  ]
    .map((part) => part.source)
    .join('|'),
  'g',
);

/** The macros, methods and attributes whose arguments only a log or a developer sees, or which build a command. */
const INTERNAL =
  /^((trace|debug|info|warn|error|\w*_span|(debug_)?assert\w*|panic|unreachable|include_str)!|expect|command_line|command_with|#\[(?!error$)\w+)$/;

const ESCAPES = { n: '\n', r: '\r', t: '\t', 0: '\0' };

const unescaped = (literal) =>
  literal.replace(/\\(?:\n\s*|(.))/g, (_, character = '') => ESCAPES[character] ?? character);

/** Numbers the placeholders of a format string in the order in which they occur. */
export function catalogKey(format) {
  let count = 0;
  return format.replace(/\{\{|\}\}|\{[\w.]*(:[^{}]*)?\}/g, (found) =>
    found === '{{' || found === '}}' ? found[0] : `{${count++}}`,
  );
}

/** Yields `{ text, offset }` for each string literal outside tests, log calls, assertions, commands and attributes. */
export function* stringsOf(source) {
  const callees = [];
  // The depth of the item after `#[cfg(test)]`, until that item ends.
  let testDepth = null;
  for (const { 0: token, groups, index } of source.matchAll(TOKEN)) {
    if (groups.testOnly) testDepth ??= callees.length;
    else if (groups.open) callees.push(groups.callee ?? '');
    else if (groups.close) callees.pop();
    if (testDepth !== null) {
      if (callees.length < testDepth || (callees.length === testDepth && '};'.includes(token))) testDepth = null;
    } else if ((groups.raw ?? groups.quoted) && !callees.some((callee) => INTERNAL.test(callee))) {
      yield { text: groups.raw ?? unescaped(groups.quoted), offset: index };
    }
  }
}
