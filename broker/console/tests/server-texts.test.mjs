// Checks the Chinese catalogs of the server's texts against the Rust sources, and tests `serverText`.

import assert from 'node:assert/strict';
import { globSync, readFileSync } from 'node:fs';
import { join, matchesGlob } from 'node:path';
import { test } from 'node:test';

import composed from '../assets/zh-server-composed.js';
import errors from '../assets/zh-server-errors.js';
import problems from '../assets/zh-server-problems.js';
import settings from '../assets/zh-server-settings.js';
import { catalogKey, stringsOf } from './rust-strings.mjs';

const ROOT = join(import.meta.dirname, '../../..');
const CATALOGS = {
  'zh-server-errors.js': errors,
  'zh-server-problems.js': problems,
  'zh-server-settings.js': settings,
};
const ENTRIES = { ...errors, ...problems, ...settings };

/** The files of which every text needs an entry, by the catalog that takes it. The first match decides. */
const COVERED = {
  'zh-server-settings.js': ['broker/core/src/config.rs', 'cli/src/config/running.rs'],
  'zh-server-problems.js': [
    'broker/admin/src/problems/**',
    'broker/catalog/src/monitor.rs',
    'broker/core/src/{compat/shared_filters,service/outbox}.rs',
    'broker/core/src/tasks/{clock,disk,registrar,remote_consumers,retention,tiering}.rs',
    'diagnostics/src/{lag,lag/diagnosis,problem,storage}.rs',
    'raft-store/src/error.rs',
    'raft-store/src/node/{backup,bootstrap,membership,propose,standby,status,timekeeping}.rs',
    'raft-store/src/node/{progress/follower,recovery/rebuild,recovery/unverified_tail}.rs',
    'raft-store/src/segments/{repair,tiered}.rs',
  ],
  'zh-server-errors.js': [
    'broker/{admin,catalog,filter}/src/**',
    'broker/console/src/{access,api,error,handlers,health,lib,proxy,routes}.rs',
    'broker/core/src/{admission,service}/**',
    'broker/core/src/{commit,config/exposure,error,node/broker_groups}.rs',
    'broker/grpc/src/{commit,message}.rs',
    'broker/state/src/{acl,acl/users,apply/moves,apply/reply,teams}.rs',
    'proto/src/{limits,names}.rs',
  ],
};

/** The strings of the covered files that need no translation, because they are commands, headers, log texts or separators. */
const NOT_SHOWN = [
  /^(raftmq|\{0\}) --|^raftmq |^--/,
  /^(Basic \{0\}|; Secure)$|; HttpOnly;|^default-src /,
  /^on this machine, run: /,
  /^(comparing states|rebuilding the state|removing a node|completing joint consensus)$/,
  /^(cancelling a removal|demoting a leaving|promoting a caught-up|updating the leader's membership) /,
  /^(, and | \[default: )$/,
];

/** Each string of the Rust sources, as `{ key, file, line }`. The description of a setting has its default apart. */
const STRINGS = globSync('{broker,broker/*,cli,cli/ops,client,diagnostics,proto,raft-store,transport}/src/**/*.rs', {
  cwd: ROOT,
})
  .filter((file) => !/(\/tests?|_tests?|\/test_\w+)(\.rs$|\/)/.test(file))
  .flatMap((file) => {
    const source = readFileSync(join(ROOT, file), 'utf8');
    return [...stringsOf(source)].flatMap(({ text, offset }) => {
      const parts = text.match(/^(.*) \[default: (.*)\]$/)?.slice(1) ?? [text];
      return parts.map((part) => ({
        key: catalogKey(part),
        file,
        line: () => source.slice(0, offset).split('\n').length,
      }));
    });
  });

const withoutNumbers = (key) => key.replace(/\{\d+\}/g, '{}');
const quoted = (text) => (text.includes("'") ? JSON.stringify(text) : `'${text}'`);

function assertNone(complaints) {
  if (complaints.length > 0) assert.fail(`\n${complaints.join('\n')}\n`);
}

test('every key is a string of the Rust sources', () => {
  const keys = new Set(STRINGS.map(({ key }) => key));
  assertNone(
    Object.entries(CATALOGS).flatMap(([name, catalog]) =>
      Object.keys(catalog)
        .filter((key) => !keys.has(key))
        .map((key) => `broker/console/assets/${name}: update or remove ${quoted(key)}, which no Rust file has`),
    ),
  );
});

test('every text of the covered files has an entry', () => {
  const composedKeys = Object.keys(composed).map(withoutNumbers);
  const isProse = (key) => key.includes(' ') && /[a-z]{2}/.test(key) && !NOT_SHOWN.some((it) => it.test(key));
  const isKnown = (key) => Object.hasOwn(ENTRIES, key) || composedKeys.some((it) => it.includes(withoutNumbers(key)));
  const catalogs = new Map(
    [...new Set(STRINGS.map(({ file }) => file))].map((file) => [
      file,
      Object.keys(COVERED).find((name) => COVERED[name].some((glob) => matchesGlob(file, glob))),
    ]),
  );
  const missing = STRINGS.filter(({ key, file }) => catalogs.get(file) && isProse(key) && !isKnown(key));
  assertNone(
    missing.map(
      ({ key, file, line }) =>
        `${file}:${line()}: add this line to broker/console/assets/${catalogs.get(file)}, or if no user sees the ` +
        `text, extend NOT_SHOWN in broker/console/tests/server-texts.test.mjs:\n  ${quoted(key)}: 'CHINESE',`,
    ),
  );
});

test('every pattern of covered files matches a file', () => {
  const globs = Object.values(COVERED).flat();
  assertNone(globs.filter((glob) => globSync(glob, { cwd: ROOT }).length === 0));
});

test('a translation has the placeholders and the commands of its key', () => {
  const kept = (text, pattern) => (text.replaceAll('{+', '{').match(pattern) ?? []).sort().join(' ');
  assertNone(
    Object.entries({ ...composed, ...ENTRIES }).flatMap(([key, chinese]) =>
      [/\{\d+\}/g, /`[^`]*`/g]
        .filter((pattern) => kept(key, pattern) !== kept(chinese, pattern))
        .map((pattern) => `the translation of ${quoted(key)} must have exactly: ${kept(key, pattern)}`),
    ),
  );
});

/** Loads i18n.js as a browser does after the user has chosen the language. */
async function load(language) {
  Object.defineProperty(globalThis, 'localStorage', { value: { getItem: () => language }, configurable: true });
  return import(`../assets/i18n.js?${language}`);
}

const english = await load('en');
const { serverText, t } = await load('zh');

test('the English UI shows texts as they are', () => {
  assert.equal(english.serverText('no backlog'), 'no backlog');
  assert.equal(english.t('Topics'), 'Topics');
});

test('the Chinese UI has the texts of the pages', () => {
  assert.equal(t('Topics'), '主题');
});

test('every format with sample values is translated by its own entry', () => {
  const fill = (text) => text.replace(/\{\+?(\d+)\}/g, 'v$1');
  // Samples cannot show the boundary between adjacent values.
  const formats = Object.entries(ENTRIES).filter(([key]) => key.includes(' ') && !/\} ?\{/.test(key));
  for (const [key, chinese] of formats) assert.equal(serverText(fill(key)), fill(chinese));
});

test('nested and joined texts are translated', () => {
  for (const [text, chinese] of [
    [
      'broker group b is unavailable: broker group b has no leader: nodes 2, 3 are unreachable, and a majority of 3 voters is needed',
      'Broker 组 b 不可用：Broker 组 b 没有 Leader：节点 2, 3 不可达，且需要 3 个投票节点中的多数在线',
    ],
    [
      '3 messages behind: 1 ready, 2 in flight (0 redelivered), 0 waiting for a retry, 0 deferred; the oldest is 1.5 min old',
      '堆积 3 条消息：1 条可投递，2 条处理中（其中 0 条为重新投递），0 条等待重试，0 条暂缓投递；最早的一条已等待 1.5 分钟',
    ],
    ['topic t has 8 queues; the queue count cannot be reduced', '主题 t 有 8 个队列；队列数不能减少'],
    ['1 of 2 known clients is running', '2 个已知客户端中有 1 个正在运行'],
    ['consumer group g already exists in broker group b', '消费者组 g 已存在（位于 Broker 组 b）'],
    [
      'client "a b" of user u is not connected; `raftmq client list` shows the connected clients',
      '客户端 "a b"（用户 u） 未连接；`raftmq client list` 可列出已连接的客户端',
    ],
    [
      'broker group a: the leader has just changed; retry; broker group b: it has no reachable leader',
      'Broker 组 a：Leader 刚刚变更；请重试；Broker 组 b：它没有可达的 Leader',
    ],
    [
      'retention differs between the nodes of a: 1h at node 1, node 2; 2h at node 3',
      'a 的各节点的 retention 不一致：节点 1、节点 2 为 1h；节点 3 为 2h',
    ],
    [
      'consumer group g keeps disk space beyond the retention for unconsumed messages of topic t (up to 5m old), dead letters (up to 2h old). So do further consumer groups (2): user, team',
      '消费者组 g 在保留时间之后仍占用磁盘空间：主题 t 的未消费消息（最长已有 5m）、死信（最长已有 2h）。另有 2 个消费者组也是如此：user, team',
    ],
    [
      'process the messages, or give them up with `raftmq dlq purge g` and `raftmq dlq purge h`',
      '处理这些消息，或用 `raftmq dlq purge g` 和 `raftmq dlq purge h` 放弃它们',
    ],
    ['the target node is unreachable: an error of a library', '目标节点不可达：an error of a library'],
  ]) {
    assert.equal(serverText(text), chinese);
  }
});

test('names stay as they are', () => {
  assert.equal(
    serverText('topic topic does not exist; did you mean message?'),
    '主题 topic 不存在；你是指 message 吗？',
  );
  assert.equal(serverText('filters on user: dead letters'), 'user 上的过滤条件：dead letters');
  assert.equal(serverText('user $&{1} is disabled'), '用户 $&{1} 已被禁用');
});

test('unknown texts stay English', () => {
  for (const text of [
    '',
    undefined,
    'topic',
    'node 1 crashed',
    'topic t has a new kind of fault',
    'node 1 looks at the disk, and waits; nobody knows why',
    'try `echo; no backlog; echo` first',
  ]) {
    assert.equal(serverText(text), text);
  }
});

test('a long text with many possible readings takes little time', () => {
  const started = process.cpuUsage();
  for (const unit of ['; ', ' ', ' of ', 'node 1, ', ' at ', 'broker group a: ', '`', '"']) {
    const text = unit.repeat(100_000 / unit.length);
    serverText(text);
    serverText(`${text} deleted`);
    assert.match(serverText(`invalid request: ${text}`), /^请求无效：/);
  }
  // Quadratic work would take minutes.
  assert.ok(process.cpuUsage(started).user < 10e6);
});
