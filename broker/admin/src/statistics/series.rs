//! Time series with two values, which keep 24 hours in bounded memory.
//!
//! A series is a list of spans, each with the values between two readings. Time that no span covers
//! is a gap. Older spans are merged into longer ones. Nodes take their readings at different times,
//! so [`resample`] converts the spans to common steps before it adds up the broker groups.

use raftmq_proto::raftmq::SeriesSpan as Span;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// The age of the oldest data in a series.
pub(super) const RANGE_MAX_MS: u64 = 24 * HOUR_MS;
/// The resolution of data up to each age, as (age, step) in milliseconds. Each step is a multiple
/// of the previous one.
const STEPS: [(u64, u64); 5] = [
    (5 * MINUTE_MS, 2_000),
    (15 * MINUTE_MS, 10_000),
    (HOUR_MS, 30_000),
    (6 * HOUR_MS, 150_000),
    (RANGE_MAX_MS, 600_000),
];
/// The number of spans at which a series is compacted. About 530 remain after 24 hours.
const SPANS_MAX: usize = 640;

/// The meaning of a series' values, which determines how they are combined.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Two rates. They are averaged over time, and added across broker groups.
    Rates,
    /// A number of messages and an age. The peaks are kept over time. Across broker groups, the
    /// numbers are added and the highest age is kept.
    Lag,
}

fn step_ms(age_ms: u64) -> u64 {
    let [.., (_, longest_ms)] = STEPS;
    STEPS.iter().find(|(age_max_ms, _)| age_ms <= *age_max_ms).map_or(longest_ms, |step| step.1)
}

/// Appends `span`, which replaces any later data, as there is after the clock was set back.
pub(super) fn push(spans: &mut Vec<Span>, span: Span, kind: Kind) {
    spans.truncate(spans.partition_point(|old| old.to_ms <= span.from_ms));
    if spans.len() >= SPANS_MAX {
        let age_ms = |old: &Span| span.to_ms - old.to_ms;
        spans.retain(|old| age_ms(old) < RANGE_MAX_MS);
        spans.dedup_by(|next, previous| {
            let step_ms = step_ms(age_ms(next));
            let is_same_step = (previous.to_ms - 1) / step_ms == (next.to_ms - 1) / step_ms;
            if is_same_step && let Some(values) = over(&[*previous, *next], 0, u64::MAX, kind) {
                let [first, second] = values.map(|value| value as f32);
                *previous = Span { to_ms: next.to_ms, first, second, ..*previous };
            }
            is_same_step
        });
    }
    spans.push(span);
}

/// Combines the values between `from_ms` and `to_ms`. Returns `None` if that time is a gap.
pub(super) fn over(spans: &[Span], from_ms: u64, to_ms: u64, kind: Kind) -> Option<[f64; 2]> {
    let later = &spans[spans.partition_point(|span| span.to_ms <= from_ms)..];
    let mut sums = [0.0; 2];
    let mut peaks = [0.0_f64; 2];
    let mut covered_ms = 0.0;
    for span in later.iter().take_while(|span| span.from_ms < to_ms) {
        let overlap_ms = span.to_ms.min(to_ms).saturating_sub(span.from_ms.max(from_ms)) as f64;
        covered_ms += overlap_ms;
        for (index, value) in [span.first, span.second].map(f64::from).into_iter().enumerate() {
            sums[index] += value * overlap_ms;
            peaks[index] = peaks[index].max(value);
        }
    }
    (covered_ms > 0.0).then(|| match kind {
        Kind::Rates => sums.map(|sum| sum / covered_ms),
        Kind::Lag => peaks,
    })
}

/// The values of all broker groups in evenly spaced steps.
pub(super) struct Resampled {
    pub(super) step_ms: u64,
    /// The start time and the values of each step, from the first to the last one that has values.
    pub(super) steps: Vec<(u64, Option<[f64; 2]>)>,
}

/// Combines the series of all broker groups between `from_ms` and `to_ms`. A step is a gap if any
/// broker group lacks it, because the total is then unknown. The step depends on the time that has
/// data, so that a young series has the full resolution in any range.
pub(super) fn resample(parts: &[&[Span]], from_ms: u64, to_ms: u64, kind: Kind) -> Resampled {
    let starts = parts.iter().map(|spans| spans.first().map_or(to_ms, |span| span.from_ms));
    let start_ms = starts.fold(from_ms, u64::max).min(to_ms);
    let step_ms = step_ms(to_ms - start_ms);
    let first_ms = from_ms.next_multiple_of(step_ms).max(start_ms / step_ms * step_ms);
    let total = |time_ms: u64| {
        parts.iter().try_fold([0.0_f64; 2], |[first, second], spans| {
            let part = over(spans, time_ms, time_ms + step_ms, kind)?;
            let second = if kind == Kind::Lag { second.max(part[1]) } else { second + part[1] };
            Some([first + part[0], second])
        })
    };
    let steps = (first_ms..to_ms).step_by(step_ms as usize).map(|at_ms| (at_ms, total(at_ms)));
    let mut steps: Vec<_> = steps.skip_while(|(_, values)| values.is_none()).collect();
    steps.truncate(steps.iter().rposition(|(_, values)| values.is_some()).map_or(0, |at| at + 1));
    Resampled { step_ms, steps }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(from_ms: u64, to_ms: u64, first: f32, second: f32) -> Span {
        Span { from_ms, to_ms, first, second }
    }

    #[test]
    fn broker_groups_are_aligned_and_a_gap_in_one_is_a_gap_in_the_total() {
        let one = [span(0, 2000, 10.0, 1.0), span(2000, 8000, 20.0, 9.0)];
        let other =
            [span(0, 1000, 2.0, 4.0), span(1000, 3000, 4.0, 4.0), span(7000, 9000, 8.0, 4.0)];
        let total = |kind| resample(&[&one, &other], 0, 12_000, kind).steps;
        assert_eq!(
            total(Kind::Rates),
            [
                (0, Some([13.0, 5.0])),
                (2000, Some([24.0, 13.0])),
                (4000, None),
                (6000, Some([28.0, 13.0]))
            ]
        );
        assert_eq!(total(Kind::Lag)[..2], [(0, Some([14.0, 4.0])), (2000, Some([24.0, 9.0]))]);
        assert!(resample(&[&one, &[]], 0, 12_000, Kind::Rates).steps.is_empty());
    }

    #[test]
    fn two_days_fit_in_bounded_memory_and_keep_averages_peaks_and_gaps() {
        let end_ms = 48 * HOUR_MS;
        let burst_ms = 36 * HOUR_MS;
        let outage = 40 * HOUR_MS..41 * HOUR_MS;
        for (kind, expected) in [(Kind::Rates, 2.0), (Kind::Lag, 301.0)] {
            let mut spans = Vec::new();
            for at_ms in (0..end_ms).step_by(2000).filter(|at_ms| !outage.contains(at_ms)) {
                let value = if at_ms == burst_ms { 301.0 } else { 1.0 };
                push(&mut spans, span(at_ms, at_ms + 2000, value, 0.0), kind);
                assert!(spans.len() <= SPANS_MAX);
            }
            for (range_ms, step_ms) in STEPS {
                let resampled = resample(&[&spans], end_ms - range_ms, end_ms, kind);
                let count = resampled.steps.len() as u64;
                assert_eq!((resampled.step_ms, count), (step_ms, range_ms / step_ms));
            }
            let day = resample(&[&spans], end_ms - RANGE_MAX_MS, end_ms, kind).steps;
            for (at_ms, values) in day {
                let value = values.map(|[first, _]| first.round());
                let wanted = if at_ms == burst_ms { expected } else { 1.0 };
                assert_eq!(value, (!outage.contains(&at_ms)).then_some(wanted), "{at_ms}");
            }
        }
    }

    #[test]
    fn young_series_has_the_full_resolution_in_a_long_range() {
        let spans = [span(RANGE_MAX_MS - 20_000, RANGE_MAX_MS, 1.0, 1.0)];
        let resampled = resample(&[&spans], 0, RANGE_MAX_MS, Kind::Rates);
        assert_eq!((resampled.step_ms, resampled.steps.len()), (2000, 10));
    }

    #[test]
    fn span_replaces_later_data_after_the_clock_was_set_back() {
        let mut spans = vec![span(0, 2000, 1.0, 0.0), span(8000, 10_000, 2.0, 0.0)];
        push(&mut spans, span(4000, 6000, 3.0, 0.0), Kind::Rates);
        assert_eq!(spans, [span(0, 2000, 1.0, 0.0), span(4000, 6000, 3.0, 0.0)]);
    }
}
