// Time series charts, drawn as SVG at the size of their container.

import { classes, fill, h, setQuery, svg } from './dom.js';
import { DAY_MS, duration, HOUR_MS, localTime, MINUTE_MS, NONE, number, rate, SECOND_MS, time, timeZone } from './format.js';
import { language, t } from './i18n.js';
import { figure, isPartial } from './partial.js';
import { card, errorNotice, loading, poll, segmented } from './ui.js';

/** Without a selected range, a chart shows this much time, or the whole history if that is shorter. */
const AUTO_RANGE_MS = 15 * MINUTE_MS;
const RANGES_MS = [5 * MINUTE_MS, HOUR_MS, 6 * HOUR_MS, DAY_MS];
const TIME_STEPS_MS = [5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200].map((seconds) => seconds * SECOND_MS);

const compact = new Intl.NumberFormat(language, { notation: 'compact', maximumFractionDigits: 1 }).format;

/** How to show each kind of value. An axis reaches at least `least`, and its ticks are round in the largest fitting unit. */
export const RATE = { format: rate, tick: compact, least: 1, units: [1] };
export const COUNT = { format: number, tick: compact, least: 4, units: [1] };
export const DURATION = { format: duration, tick: duration, least: SECOND_MS, units: [1, SECOND_MS, MINUTE_MS, HOUR_MS, DAY_MS] };

/** Returns round values from 0 to at least `max`. */
function valueTicks(max, { least, units }) {
  const top = Math.max(max, least);
  const unit = units.findLast((it) => 2 * it <= top) ?? 1;
  const magnitude = unit * 10 ** Math.floor(Math.log10(top / unit / 5));
  const step = [1, 2, 5, 10].map((it) => it * magnitude).find((it) => 5 * it >= top);
  return Array.from({ length: Math.ceil(top / step) + 1 }, (_, index) => index * step);
}

/** Returns at most about `count` round local times between `from` and `to`, as `[time, label]`. */
function timeTicks(from, to, count) {
  const step = TIME_STEPS_MS.find((it) => it * count >= to - from) ?? DAY_MS;
  const offset = new Date(to).getTimezoneOffset() * MINUTE_MS;
  const ticks = [];
  for (let at = Math.ceil((from - offset) / step) * step + offset; at <= to; at += step) {
    ticks.push([at, localTime(new Date(at)).slice(11, step < MINUTE_MS ? 19 : 16)]);
  }
  return ticks;
}

/** Splits the samples into runs that have a value for `field`, so that missing data shows as a gap. */
function runs(samples, field) {
  const found = [[]];
  for (const sample of samples) {
    if (sample[field] === undefined) found.push([]);
    else found.at(-1).push(sample);
  }
  return found.filter((run) => run.length > 0);
}

/** Creates a chart of `series`, each `{ field, label, color }`. Returns its `element`, and `update({ samples, from, to })`. */
function chart({ series, kind }) {
  const [legend, canvas] = [h('figcaption', { class: 'legend' }), svg('svg', { 'aria-hidden': 'true' })];
  const [cursor, tooltip] = [svg('g'), h('div', { class: 'tooltip', role: 'status', hidden: true })];
  /** `cursorMs` is the time that the pointer or the keyboard has selected. */
  let [data, x, y, cursorMs] = [{ samples: [] }];
  const tooltipEntry = (sample) => ({ field, label, color }) => h('span', { class: `entry series-${color}` },
    label, h('strong', {}, sample[field] === undefined ? NONE : figure(sample[field], kind.format)));
  const legendEntry = ({ field, label, color }) => {
    const values = data.samples.flatMap((it) => it[field] ?? []);
    // Without a broker group, the gaps include zeros, and the average is a lower bound.
    const count = (isPartial() ? data.samples : values).length;
    return h('span', { class: `entry series-${color}` }, h('strong', {}, label), values.length > 0
      && t('avg {0} · max {1}', figure(values.reduce((sum, it) => sum + it) / count, kind.format), figure(Math.max(...values), kind.format)));
  };

  const nearest = (distance) => data.samples.reduce((best, it) => (Math.abs(distance(it)) < Math.abs(distance(best)) ? it : best), data.samples[0]);
  const select = (sample) => {
    cursorMs = sample?.time_ms;
    tooltip.hidden = !sample;
    if (!sample) return fill(cursor);
    const left = x(cursorMs);
    fill(cursor, svg('path', { class: 'cursor', d: `M${left} 0V${y(0)}` }), series.map(({ field, color }) => sample[field] !== undefined
      && svg('circle', { class: `point series-${color}`, cx: left, cy: y(sample[field]), r: 4 })));
    fill(tooltip, time(cursorMs), series.map(tooltipEntry(sample)));
    tooltip.style.left = `${Math.max(0, left + (left > plot.clientWidth / 2 ? -tooltip.offsetWidth - 12 : 12))}px`;
  };

  const draw = () => {
    const [{ samples, from, to }, { clientWidth: width, clientHeight: height }] = [data, plot];
    if (!width || !to) return;
    const em = parseFloat(getComputedStyle(canvas).fontSize);
    const ticks = valueTicks(Math.max(0, ...samples.flatMap((it) => series.map(({ field }) => it[field] ?? 0))), kind);
    const labels = ticks.map((it) => (it ? kind.tick(it) : '0'));
    // Chinese characters are twice as wide as digits.
    const left = em * (1 + 0.6 * Math.max(...labels.map((it) => it.replace(/[^ -~]/g, '00').length)));
    const [right, top, bottom] = [width - 4, em, height - 2 * em];
    x = (ms) => left + (right - left) * Math.max(0, ms - from) / (to - from);
    y = (value) => bottom - (bottom - top) * value / ticks.at(-1);
    const lines = ({ field, color }) => runs(samples, field).map((run) => {
      const line = `M${run.map((it) => `${x(it.time_ms).toFixed(1)} ${y(it[field]).toFixed(1)}`).join('L')}h0`;
      return svg('g', { class: `series-${color}` }, svg('path', { class: 'area', d: `${line}V${bottom}H${x(run[0].time_ms)}z` }), svg('path', { class: 'line', d: line }));
    });
    fill(canvas,
      ticks.map((value, index) => [
        svg('path', { class: value ? 'grid' : 'axis', d: `M${left} ${Math.round(y(value)) + 0.5}H${right}` }),
        svg('text', { x: left - 0.7 * em, y: y(value) + 0.35 * em, 'text-anchor': 'end' }, labels[index])]),
      timeTicks(from, to, (right - left) / (7 * em)).filter(([at]) => x(at) < width - 2.3 * em).map(([at, label]) => [
        svg('path', { class: 'axis', d: `M${Math.round(x(at)) + 0.5} ${bottom}v5` }),
        svg('text', { class: 'time', x: x(at), y: height - 0.3 * em, 'text-anchor': 'middle' }, label)]),
      series.map(lines),
      samples.length === 0 && svg('text', { x: (left + right) / 2, y: bottom / 2, 'text-anchor': 'middle' }, t('Waiting for the first samples')),
      cursor);
    if (cursorMs !== undefined) select(nearest((it) => it.time_ms - cursorMs));
  };

  const point = ({ clientX }) => select(nearest((it) => x(it.time_ms) - (clientX - plot.getBoundingClientRect().left)));
  const onkeydown = (event) => {
    const last = data.samples.length - 1;
    const index = cursorMs === undefined ? last + 1 : data.samples.findIndex((it) => it.time_ms === cursorMs);
    const next = { ArrowLeft: index - 1, ArrowRight: index + 1, Home: 0, End: last }[event.key];
    if (event.key === 'Escape') select();
    if (next === undefined) return;
    event.preventDefault();
    select(data.samples[Math.max(0, Math.min(next, last))]);
  };
  const plot = h('div', {
    class: 'plot', tabindex: 0, role: 'group', 'aria-label': t('Chart of {0}. Use the arrow keys to read its values.', series.map((it) => it.label).join(', ')),
    onpointerdown: point, onpointermove: point, onkeydown, onblur: () => select(),
    // A finger leaves after every tap, and the values must stay.
    onpointerleave: ({ pointerType }) => pointerType === 'touch' || select(),
  }, canvas, tooltip);
  new ResizeObserver(draw).observe(plot);

  const update = (next) => {
    data = next;
    fill(legend, series.map(legendEntry));
    draw();
  };
  return { element: h('figure', { class: 'chart' }, legend, plot), update };
}

/** Turns the zeros of a sample into gaps. Without a broker group, they say nothing. */
const withoutZeros = (sample) => Object.fromEntries(Object.entries(sample).filter(([, value]) => value !== 0));

/**
 * Creates a card with live `charts`, each `{ kind, series }`, and a selector for their time range, which is stored in the URL.
 * `load({ range_ms })` returns the broker's `{ samples, from_ms, to_ms, step_ms }`.
 */
export function historyCard({ title, unit, load, charts: specifications, query }) {
  let rangeMs = RANGES_MS.find((it) => it === Number(query.get('range'))) ?? 0;
  const charts = specifications.map(chart);
  const [state, caption] = [h('div', { class: 'stack' }, loading()), h('span', { class: 'caption' })];
  const plots = h('div', { class: classes('charts', charts.length > 1 && 'columns'), hidden: true }, charts.map((it) => it.element));
  const refresh = async () => {
    const requestedMs = rangeMs;
    try {
      const { samples: all, from_ms, to_ms, step_ms } = await load({ range_ms: rangeMs || AUTO_RANGE_MS });
      if (requestedMs !== rangeMs) return undefined;
      // The current step may cover only a moment, which would make the end of the line jump.
      const samples = all.filter((it) => it.time_ms + step_ms <= to_ms).map(isPartial() ? withoutZeros : (it) => it);
      // A sample carries the start time of its step, so the axis of a live series ends at the newest one.
      const to = samples.at(-1)?.time_ms >= to_ms - 3 * step_ms ? samples.at(-1).time_ms : to_ms;
      const from = rangeMs ? from_ms : Math.min(samples[0]?.time_ms ?? to, to - 20 * SECOND_MS);
      fill(state);
      fill(caption, unit && `${unit} · `, t('{0} resolution', duration(step_ms)), ' · ', timeZone(), isPartial() && [' · ', h('span', { class: 'toned danger' }, t('A broker group is missing'))]);
      plots.hidden = false;
      charts.forEach((it) => it.update({ samples, from, to }));
      return undefined;
    } catch (error) {
      plots.hidden = true;
      const shown = errorNotice(error);
      if (state.textContent !== shown.textContent) fill(state, shown);
      return error;
    }
  };
  const names = { 0: t('Auto'), ...Object.fromEntries(RANGES_MS.map((ms) => [ms, ms < HOUR_MS ? duration(ms) : `${ms / HOUR_MS} ${t('h')}`])) };
  const selector = segmented(t('Time range'), names, rangeMs, (value) => {
    rangeMs = Number(value);
    setQuery({ range: rangeMs || '' });
    refresh();
  });
  poll(plots, refresh);
  return card({ title: [title, caption], actions: selector }, state, plots);
}

/** Creates the card with the send and receive rates. */
export const throughputCard = (load, query) => historyCard({
  title: t('Throughput'),
  unit: t('msg/s'),
  load,
  query,
  charts: [{ kind: RATE, series: [{ field: 'sent_per_second', label: t('Produced'), color: 1 }, { field: 'received_per_second', label: t('Consumed'), color: 2 }] }],
});
