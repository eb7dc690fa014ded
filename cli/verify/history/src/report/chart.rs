//! The timeline chart of `report.html`: send and delivery rates, leadership, faults and violations.

use std::collections::BTreeMap;

use super::run::Run;
use super::summary::{cited_events, escape, format_seconds};
use crate::check::{HistoryView, Outcome};
use crate::event::{Action, Event, RaftRole};

/// The width of the time axis in SVG units. The browser scales the chart to the page.
const WIDTH: f64 = 1000.0;

/// The largest number of time buckets, each of which is drawn as one bar.
const BARS_MAX: u64 = 250;
/// The shortest time bucket. In shorter ones, a low rate would look like a series of pauses.
const BAR_MIN_NS: u64 = 500_000_000;
/// The height of the tallest bar in SVG units.
const BAR_HEIGHT: f64 = 100.0;

/// The longest time between two reports of a leader that the chart connects.
const STATUS_GAP_MAX_NS: u64 = 5_000_000_000;

/// Renders the chart as an SVG element.
pub(super) fn chart(run: &Run, events: &[Event]) -> String {
    let end_ns = events.iter().map(|event| event.time_ns).max().unwrap_or(0).max(1);
    let x = |time_ns: u64| time_ns.min(end_ns) as f64 / end_ns as f64 * WIDTH;
    let mut foreground = String::new();
    let mut y = 18.0;

    let bars = (end_ns / BAR_MIN_NS).clamp(1, BARS_MAX) as usize;
    let bar_width = WIDTH / bars as f64;
    let counts = counts(events, end_ns, bars);
    let bar_s = end_ns as f64 / 1e9 / bars as f64;
    for (name, categories) in
        [("sends", &["ok", "failed", "unknown"][..]), ("received", &["received"][..])]
    {
        let sum =
            |bar: usize| categories.iter().map(|category| counts[category][bar]).sum::<usize>();
        let peak = (0..bars).map(sum).max().unwrap_or(0).max(1) as f64;
        foreground += &label(y + 12.0, name);
        foreground += &label(y + 26.0, &format!("up to {:.0}/s", peak / bar_s));
        let mut baselines = vec![y + BAR_HEIGHT; bars];
        for category in categories {
            foreground += &format!("<path class=\"{category}\" d=\"");
            for (bar, baseline) in baselines.iter_mut().enumerate() {
                let count = counts[category][bar];
                if count > 0 {
                    // The minimum height keeps a single operation visible.
                    let height = (count as f64 / peak * BAR_HEIGHT).max(2.0);
                    let left = bar as f64 * bar_width;
                    foreground +=
                        &format!("M{left} {baseline:.1}h{bar_width}v-{height:.1}h-{bar_width}z");
                    *baseline -= height;
                }
            }
            foreground += "\"/>\n";
        }
        y += BAR_HEIGHT + 12.0;
    }
    for (node, intervals) in leader_intervals(events) {
        foreground += &label(y + 10.0, node);
        for LeaderInterval { term, from_ns, to_ns } in intervals {
            let left = x(from_ns);
            let width = (x(to_ns) - x(from_ns)).max(1.0);
            let node = escape(node);
            let from = format_seconds(from_ns);
            foreground += &format!(
                "<rect class=\"leader\" x=\"{left:.1}\" y=\"{y}\" width=\"{width:.1}\" height=\"12\">\
                 <title>{node} leads in term {term} from {from}</title></rect>\n"
            );
        }
        y += 16.0;
    }

    let mut background = String::new();
    for (number, fault) in (1..).zip(&run.faults) {
        let left = x(fault.begin_ns);
        let width = x(fault.end_ns) - x(fault.begin_ns);
        let title = format!("{number} {} on {}", fault.name, fault.targets.join(", "));
        background += &format!(
            "<g><title>{} at {}</title><text x=\"{left:.1}\" y=\"12\">{number}</text>\
             <rect class=\"fault\" x=\"{left:.1}\" width=\"{:.1}\" height=\"{y}\"/></g>\n",
            escape(&title),
            format_seconds(fault.begin_ns),
            width.max(1.0),
        );
    }
    for violation in run.findings.iter().flat_map(|finding| &finding.violations) {
        if let Some(first) = cited_events(events, violation).first() {
            let at = x(first.time_ns);
            let text = escape(&violation.text);
            foreground += &format!(
                "<path class=\"violation\" d=\"M{at:.1} 0v{y}\"><title>{text}</title></path>\n"
            );
        }
    }
    for tenth in 0..=10 {
        let time_ns = end_ns / 10 * tenth;
        let left = x(time_ns);
        let time = format!("{:.1} s", time_ns as f64 / 1e9);
        foreground += &format!(
            "<text x=\"{left:.1}\" y=\"{}\" text-anchor=\"middle\">{time}</text>\n",
            y + 14.0
        );
    }
    let height = y + 20.0;
    format!("<svg viewBox=\"-130 0 1160 {height}\">\n{background}{foreground}</svg>")
}

/// Renders a row label in the left margin.
fn label(y: f64, text: &str) -> String {
    format!("<text x=\"-8\" y=\"{y}\" text-anchor=\"end\">{}</text>\n", escape(text))
}

/// Counts the sends by outcome, and the received messages, in each time bucket.
fn counts(events: &[Event], end_ns: u64, bars: usize) -> BTreeMap<&'static str, Vec<usize>> {
    let names = ["ok", "failed", "unknown", "received"];
    let mut counts = BTreeMap::from(names.map(|name| (name, vec![0; bars])));
    let view = HistoryView::new(events);
    let sends = view.sends.iter().map(|send| match send.operation.outcome() {
        Outcome::Ok => ("ok", 1, send.operation),
        Outcome::Fail => ("failed", 1, send.operation),
        Outcome::Unknown => ("unknown", 1, send.operation),
    });
    let receives = view
        .receives
        .iter()
        .map(|receive| ("received", receive.deliveries.len(), receive.operation));
    for (name, count, operation) in sends.chain(receives) {
        let at_ns = operation.end.unwrap_or(operation.invoke).time_ns;
        let bar = (at_ns as f64 / end_ns as f64 * bars as f64) as usize;
        counts.entry(name).or_default()[bar.min(bars - 1)] += count;
    }
    counts
}

/// An interval in which a node was the leader.
struct LeaderInterval {
    term: u64,
    from_ns: u64,
    to_ns: u64,
}

/// Returns the intervals in which each node reported itself as leader.
fn leader_intervals(events: &[Event]) -> BTreeMap<&str, Vec<LeaderInterval>> {
    let mut nodes: BTreeMap<&str, Vec<LeaderInterval>> = BTreeMap::new();
    for event in events {
        let (Action::Status { term, role, .. }, Some(node)) = (&event.action, &event.node) else {
            continue;
        };
        let intervals = nodes.entry(node).or_default();
        let to_ns = event.time_ns;
        match intervals.last_mut() {
            _ if *role != RaftRole::Leader => (),
            Some(last) if last.term == *term && to_ns <= last.to_ns + STATUS_GAP_MAX_NS => {
                last.to_ns = to_ns
            }
            _ => intervals.push(LeaderInterval { term: *term, from_ns: event.time_ns, to_ns }),
        }
    }
    nodes
}
