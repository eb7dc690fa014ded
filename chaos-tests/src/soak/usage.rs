//! Samples the memory, file descriptors and disk usage of the servers, checks that they are level,
//! and plots them.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftmq_history::check::{Finding, Verdict};

pub(super) const MIB: u64 = 1 << 20;
pub(super) const PLOT_FILE: &str = "soak-memory.svg";

/// A resource is level if its median in the last quarter of the run exceeds that in the second
/// quarter by at most this share, plus [`Resource::allowance`].
const GROWTH_PERCENT_MAX: f64 = 10.0;

struct Resource {
    check: &'static str,
    title: &'static str,
    /// The permitted absolute growth, in the unit of the samples.
    allowance: f64,
}

/// The resources in the order of [`Sample::values`]. The message index stays on the local disk and
/// grows with every message, and RocksDB's bounded caches and open files grow with the index.
const RESOURCES: [Resource; 3] = [
    Resource { check: "memory", title: "resident memory (MiB)", allowance: 16.0 },
    Resource { check: "descriptors", title: "open file descriptors", allowance: 24.0 },
    Resource { check: "disk", title: "local disk usage (MiB)", allowance: 48.0 },
];

/// The resource usage of one server at one time.
pub(super) struct Sample {
    server: String,
    /// Whether the server is never killed.
    is_survivor: bool,
    pid: u32,
    seconds: f64,
    values: [f64; 3],
}

struct Server {
    pid: Option<u32>,
    directory: Option<PathBuf>,
    is_survivor: bool,
}

/// The servers to sample, keyed by name. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Sampler(Arc<Mutex<BTreeMap<String, Server>>>);

impl Sampler {
    /// Adds or updates a server. `pid` is `None` while it is down.
    pub(super) fn watch(
        &self,
        name: String,
        pid: Option<u32>,
        directory: Option<PathBuf>,
        is_survivor: bool,
    ) {
        self.0.lock().insert(name, Server { pid, directory, is_survivor });
    }

    /// Returns a sample of each running server.
    pub(super) fn sample(&self, elapsed: Duration) -> Vec<Sample> {
        let sample = |(name, server): (&String, &Server)| {
            let pid = server.pid?;
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
            let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
            let resident_kib: f64 = resident.split_whitespace().next()?.parse().ok()?;
            let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count();
            let disk_bytes = server.directory.as_deref().map_or(0, directory_bytes);
            Some(Sample {
                server: name.clone(),
                is_survivor: server.is_survivor,
                pid,
                seconds: elapsed.as_secs_f64(),
                values: [resident_kib / 1024.0, descriptors as f64, disk_bytes as f64 / MIB as f64],
            })
        };
        self.0.lock().iter().filter_map(sample).collect()
    }
}

/// Returns the disk space of the files below `directory`, ignoring any that disappear meanwhile.
pub(super) fn directory_bytes(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let bytes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => directory_bytes(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.blocks() * 512),
    });
    bytes.sum()
}

/// Returns the CPU time of this process and of its children that have exited.
pub(super) fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // Fields 14 to 17 count hundredths of a second. The program name is field 2.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    fields.skip(11).take(4).filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() / 100.0
}

pub(super) fn progress(latest: &[Sample]) -> String {
    let survivors = latest.iter().filter(|sample| sample.is_survivor);
    let parts = survivors.map(|sample| format!("{} {:.0} MiB", sample.server, sample.values[0]));
    parts.collect::<Vec<_>>().join(", ")
}

fn by_server(samples: &[Sample]) -> BTreeMap<&str, Vec<&Sample>> {
    let mut servers = BTreeMap::<_, Vec<_>>::new();
    for sample in samples {
        servers.entry(sample.server.as_str()).or_default().push(sample);
    }
    servers
}

fn end_seconds(samples: &[Sample]) -> f64 {
    samples.last().map_or(0.0, |sample| sample.seconds).max(1.0)
}

/// Returns the medians of a resource in the second and the last quarter of a run of `end` seconds.
fn medians(series: &[&Sample], resource: usize, end: f64) -> Option<(f64, f64)> {
    let median = |quarter: f64| {
        let times = end * (quarter - 1.0) / 4.0..=end * quarter / 4.0;
        let within = series.iter().filter(|sample| times.contains(&sample.seconds));
        let mut values: Vec<f64> = within.map(|sample| sample.values[resource]).collect();
        values.sort_by(f64::total_cmp);
        values.get(values.len() / 2).copied()
    };
    median(2.0).zip(median(4.0))
}

/// Checks that each resource is level on the servers that were never killed.
pub(super) fn check(samples: &[Sample]) -> Vec<Finding> {
    let mut servers = by_server(samples);
    servers.retain(|_, series| series[0].is_survivor);
    let check = |(index, resource): (usize, &Resource)| {
        let Resource { check, title, allowance } = resource;
        let mut violations = Vec::new();
        for (server, series) in &servers {
            match medians(series, index, end_seconds(samples)) {
                Some((early, late)) => {
                    if late > early * (1.0 + GROWTH_PERCENT_MAX / 100.0) + allowance {
                        violations.push(format!("{server}: grew from {early:.0} to {late:.0}"));
                    }
                }
                None => violations.push(format!("{server}: too few samples")),
            }
        }
        let note = format!(
            "{title} of the {} servers that are never killed: the median of the last quarter is at \
             most that of the second quarter, plus {GROWTH_PERCENT_MAX} %, plus {allowance}",
            servers.len()
        );
        let is_level = violations.is_empty() && !servers.is_empty();
        Finding::new(check, if is_level { Verdict::Pass } else { Verdict::Fail }, violations, &note)
    };
    RESOURCES.iter().enumerate().map(check).collect()
}

pub(super) fn describe(samples: &[Sample]) -> anyhow::Result<String> {
    let mut text = format!(
        "\n## Resource usage\n\n![Memory, file descriptors and disk usage over time]({PLOT_FILE})\n\n\
         Each cell shows the medians of the second and the last quarter of the run, and the peak.\n\n\
         | server | restarts | {} |\n|---|---|---|---|---|\n",
        RESOURCES.map(|resource| resource.title).join(" | ")
    );
    for (server, series) in by_server(samples) {
        let restarts = series.windows(2).filter(|pair| pair[0].pid != pair[1].pid).count();
        write!(text, "| {server} | {restarts} |")?;
        for resource in 0..RESOURCES.len() {
            let (early, late) =
                medians(&series, resource, end_seconds(samples)).unwrap_or_default();
            let peak = series.iter().map(|sample| sample.values[resource]).fold(0.0, f64::max);
            write!(text, " {early:.0}, {late:.0}, {peak:.0} |")?;
        }
        text += "\n";
    }
    Ok(text)
}

pub(super) fn to_csv(samples: &[Sample]) -> anyhow::Result<String> {
    let mut text = "seconds,server,pid,memory_mib,descriptors,disk_mib\n".to_owned();
    for Sample { server, pid, seconds, values: [memory, descriptors, disk], .. } in samples {
        writeln!(text, "{seconds:.0},{server},{pid},{memory:.1},{descriptors},{disk:.1}")?;
    }
    Ok(text)
}

/// Returns a round distance between the ticks of an axis, such that at most `count` reach `max`.
fn tick_distance(max: f64, count: f64) -> f64 {
    let round =
        [1.0, 10.0, 100.0, 1e3, 1e4].into_iter().flat_map(|ten| [ten, 2.0 * ten, 5.0 * ten]);
    round.into_iter().find(|distance| distance * count >= max).unwrap_or(max)
}

/// Renders one panel for each resource as SVG. The servers that are never killed are in color.
pub(super) fn plot(samples: &[Sample]) -> anyhow::Result<String> {
    const LEFT: f64 = 50.0;
    const WIDTH: f64 = 830.0;
    const GRAY: &str = "#b6bcc6";
    let mut svg = "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 900 650' \
                   font-family='sans-serif' font-size='12' fill='#24292f'>\n\
                   <rect width='900' height='650' fill='#fff'/>\n"
        .to_owned();
    let minutes = end_seconds(samples) / 60.0;
    let x = |minute: f64| LEFT + minute / minutes * WIDTH;
    let (survivors, others): (Vec<_>, Vec<_>) =
        by_server(samples).into_values().partition(|series| series[0].is_survivor);
    let survivors: Vec<_> =
        survivors.iter().zip(["#0969da", "#d1570d", "#1a7f37", "#8250df"]).collect();
    let legend = survivors.iter().map(|(series, color)| (series[0].server.as_str(), *color));
    for (position, (name, color)) in legend.chain([("servers that are killed", GRAY)]).enumerate() {
        let left = LEFT + 160.0 * position as f64;
        writeln!(svg, "<path d='M{left} 16h20' stroke='{color}' stroke-width='3'/>")?;
        writeln!(svg, "<text x='{}' y='20'>{name}</text>", left + 26.0)?;
    }
    for (resource, (top, height)) in
        [(60.0, 240.0), (345.0, 110.0), (500.0, 110.0)].iter().enumerate()
    {
        let peak = samples.iter().map(|sample| sample.values[resource]).fold(1.0, f64::max);
        let distance = tick_distance(peak, 5.0);
        let ticks = (peak / distance).ceil();
        let y = |value: f64| top + height * (1.0 - value / (ticks * distance));
        let title = RESOURCES[resource].title;
        writeln!(svg, "<text x='{LEFT}' y='{}' font-weight='bold'>{title}</text>", top - 10.0)?;
        for value in (0..=ticks as u32).map(|tick| f64::from(tick) * distance) {
            let y = y(value);
            writeln!(svg, "<path d='M{LEFT} {y:.0}h{WIDTH}' stroke='#e6e8eb'/>")?;
            writeln!(svg, "<text x='44' y='{:.0}' text-anchor='end'>{value}</text>", y + 4.0)?;
        }
        let lines = others.iter().map(|series| (series, GRAY)).chain(survivors.iter().copied());
        for (series, color) in lines {
            let width = if series[0].is_survivor { 1.8 } else { 0.8 };
            write!(svg, "<path fill='none' stroke='{color}' stroke-width='{width}' d='")?;
            // A restart begins a new line.
            for life in series.chunk_by(|one, next| one.pid == next.pid) {
                svg += "M";
                for sample in life {
                    let x = x(sample.seconds / 60.0);
                    let y = y(sample.values[resource]);
                    write!(svg, "{x:.0} {y:.0} ")?;
                }
            }
            svg += "'/>\n";
        }
    }
    let distance = tick_distance(minutes, 12.0);
    for minute in (0..=(minutes / distance) as u32).map(|tick| f64::from(tick) * distance) {
        writeln!(svg, "<text x='{:.0}' y='626' text-anchor='middle'>{minute}</text>", x(minute))?;
    }
    Ok(svg + "<text x='465' y='643' text-anchor='middle'>minutes</text>\n</svg>\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory_verdict(mebibytes_at: fn(u32) -> u32) -> Verdict {
        let sample = |minute: u32| Sample {
            server: "broker".to_owned(),
            is_survivor: true,
            pid: 1,
            seconds: f64::from(minute * 60),
            values: [f64::from(mebibytes_at(minute)), 50.0, 40.0],
        };
        check(&(0..=60).map(sample).collect::<Vec<_>>())[0].verdict
    }

    #[test]
    fn steady_growth_fails_but_warm_up_and_spikes_pass() {
        assert_eq!(memory_verdict(|minute| 80 + minute), Verdict::Fail);
        assert_eq!(memory_verdict(|minute| 20 + 6 * minute.min(15)), Verdict::Pass);
        assert_eq!(memory_verdict(|minute| if minute > 56 { 300 } else { 80 }), Verdict::Pass);
        assert_eq!(check(&[])[0].verdict, Verdict::Fail);
    }
}
