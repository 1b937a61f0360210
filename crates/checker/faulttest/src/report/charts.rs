//! Draws the report's charts of latency and throughput over time, as one SVG in which each fault is a colored
//! band.

use history_checker::{CheckedRun, Interval, seconds};

use super::escape;
use crate::schedule::Fault;

/// The edges of the two plots and the height of each, in SVG units. The names of the faults are drawn above
/// the latency plot.
const LEFT: f64 = 52.0;
const RIGHT: f64 = 1_020.0;
const LATENCY_TOP: f64 = 70.0;
const THROUGHPUT_TOP: f64 = 250.0;
const HEIGHT: f64 = 145.0;
const BOTTOM: f64 = THROUGHPUT_TOP + HEIGHT;
/// The maximum number of points in a curve. In a longer run, each point covers more time.
const MAX_POINTS: u64 = 300;
/// The maximum number of faults whose names are drawn. With more, the names appear only as tooltips.
const MAX_LABELS: usize = 45;

/// The CSS class that gives a fault its color.
pub(super) fn family(name: &str) -> &'static str {
    match name.split('-').next() {
        Some("kill" | "bitflip" | "truncate") => "kill",
        Some("pause") => "pause",
        Some("compact" | "defrag" | "transfer" | "replace" | "resize") => "upkeep",
        _ => "network",
    }
}

/// The operations that completed in one slice of time.
struct Point {
    x: f64,
    /// In seconds, in ascending order.
    latencies: Vec<f32>,
    /// The responses per second. `errors` is per second too.
    responses: f64,
    errors: f64,
}

/// Returns the HTML of both plots. Each plot has two curves, with the CSS classes `main` (median latency;
/// responses) and `tail` (99th percentile; errors).
pub(super) fn draw(checked_run: &CheckedRun) -> String {
    // The duration of the run in nanoseconds: `stopped` is the time at which the clients stopped.
    let length = checked_run.journal.stopped.max(history_checker::SECOND);
    let x = |time: u64| LEFT + (RIGHT - LEFT) * time.min(length) as f64 / length as f64;
    let points = points(checked_run, length, x);
    let mut svg = bands(checked_run, x);

    let decades = ["0.1 ms", "1 ms", "10 ms", "100 ms", "1 s", "10 s"];
    svg += &grid(LATENCY_TOP, &decades.map(str::to_owned));
    for (class, percent) in [("tail", 99), ("main", 50)] {
        svg += &line(class, LATENCY_TOP, &points, |point| {
            // The axis is logarithmic, with five decades from 0.1 ms.
            let latency = point.latencies.get(point.latencies.len() * percent / 100)?;
            Some((f64::from(*latency).log10() + 4.0) / 5.0)
        });
    }
    // If every point has a latency above 30 ms, as with distant members, the curves are high in the plot. The
    // legend then goes below the curves instead of above them.
    let is_far = points.iter().filter_map(|point| point.latencies.last()).all(|slowest| *slowest > 0.03);
    let legend_top = LATENCY_TOP + if is_far { HEIGHT - 10.0 } else { 14.0 };
    svg += &legend(legend_top, "Latency", "median", "99th percentile");

    let step =
        round_up(points.iter().map(|point| point.responses.max(point.errors)).fold(4.0, f64::max) / 4.0);
    svg += &grid(THROUGHPUT_TOP, &[0.0, 1.0, 2.0, 3.0, 4.0].map(|times| (times * step).to_string()));
    svg += &line("tail", THROUGHPUT_TOP, &points, |point| Some(point.errors / step / 4.0));
    svg += &line("main", THROUGHPUT_TOP, &points, |point| Some(point.responses / step / 4.0));
    svg += &legend(THROUGHPUT_TOP - 6.0, "Operations per second", "answered", "errors and timeouts");

    for second in
        (0..=length / history_checker::SECOND).step_by(round_up((seconds(length) / 13.0).max(1.0)) as usize)
    {
        svg += &format!(
            "<text x={:.1} y={} text-anchor=middle>{second} s</text>",
            x(second * history_checker::SECOND),
            BOTTOM + 22.0
        );
    }
    for finding in &checked_run.findings {
        let rule = finding.rule;
        svg += &format!(
            "<a href=#{rule}><circle cx={:.1} cy={} r=5 /><title>{rule}</title></a>",
            x(finding.time),
            LATENCY_TOP + HEIGHT + 8.0
        );
    }
    format!(
        "\n<div class=wide><svg viewBox='0 0 1060 425' role=img aria-label='Latency and throughput over time'>{svg}</svg></div>\
         <p class=dim><i class=kill></i>SIGKILL <i class=pause></i>pause <i class=network></i>network \
         <i class=upkeep></i>maintenance. Ticks are compactions, and red dots are violations. The clients limit their rate."
    )
}

/// Merges the recorded intervals into at most [`MAX_POINTS`] points. `x` maps a time to its coordinate.
fn points(checked_run: &CheckedRun, length: u64, x: impl Fn(u64) -> f64) -> Vec<Point> {
    // The checker has counted the operations in intervals of a fixed length. All times are in nanoseconds.
    let intervals = length / Interval::LENGTH;
    let intervals_per_point = intervals.div_ceil(MAX_POINTS);
    let width = intervals_per_point * Interval::LENGTH;
    let point = |number| {
        let parts = checked_run
            .traffic
            .intervals
            .range(number * intervals_per_point..(number + 1) * intervals_per_point);
        let mut latencies: Vec<f32> = parts.clone().flat_map(|(_, part)| part.latencies.clone()).collect();
        latencies.sort_unstable_by(f32::total_cmp);
        Point {
            x: x(number * width + width / 2),
            responses: latencies.len() as f64 / seconds(width),
            errors: parts.map(|(_, part)| part.errors).sum::<u64>() as f64 / seconds(width),
            latencies,
        }
    };
    (0..intervals / intervals_per_point).map(point).collect()
}

/// Draws a band for each fault, and a tick for each compaction.
fn bands(checked_run: &CheckedRun, x: impl Fn(u64) -> f64) -> String {
    let (compactions, faults): (Vec<_>, Vec<_>) =
        checked_run.journal.injections.iter().partition(|fault| fault.name == Fault::Compact.name());
    let compactions = compactions.iter().filter(|compaction| compaction.error.is_none());
    let ticks: String =
        compactions.map(|compaction| format!("M{:.1} {BOTTOM}v7", x(compaction.ended))).collect();
    let mut svg = format!("<path class=tick d='{ticks}'/>");
    let mut label_x = 0.0_f64;
    for fault in &faults {
        // A fault whose injection has failed is drawn too, since the attempt may still have disturbed the
        // clients.
        let name = escape(&fault.name) + if fault.error.is_some() { " (tried)" } else { "" };
        let left = x(fault.begun);
        let width = (x(fault.ended) - left).max(if faults.len() > MAX_LABELS { 0.3 } else { 3.0 });
        svg += &format!(
            "<rect class={} x={left:.1} y={LATENCY_TOP} width={width:.1} height={}><title>{name} {}, {:.1} to {:.1} s</title></rect>",
            family(&fault.name),
            BOTTOM - LATENCY_TOP,
            escape(&fault.target),
            seconds(fault.begun),
            seconds(fault.ended),
        );
        if faults.len() <= MAX_LABELS {
            // A label is moved to the right if it would overlap the previous one.
            label_x = (left + width / 2.0).max(label_x + 17.0);
            svg += &format!(
                "<text transform='translate({label_x:.1} {}) rotate(-40)'>{name}</text>",
                LATENCY_TOP - 4.0
            );
        }
    }
    svg
}

/// Horizontal lines with their labels, from the bottom up.
fn grid(top: f64, labels: &[String]) -> String {
    let lines = labels.iter().enumerate().map(|(at, label)| {
        let y = top + HEIGHT * (1.0 - at as f64 / (labels.len() - 1) as f64);
        format!("<path class=grid d='M{LEFT} {y:.1}H{RIGHT}'/><text x={} y={y:.1} dy=4 text-anchor=end>{label}</text>", LEFT - 6.0)
    });
    lines.collect()
}

/// Draws a curve. `value` returns a point's height from 0 to 1, or `None` for a gap in the curve.
fn line(class: &str, top: f64, points: &[Point], value: impl Fn(&Point) -> Option<f64>) -> String {
    let mut path = String::new();
    let mut command = 'M';
    for point in points {
        let y = value(point).map(|value| top + HEIGHT * (1.0 - value.clamp(0.0, 1.0)));
        path.extend(y.map(|y| format!("{command}{:.1} {y:.1}h0", point.x)));
        command = if y.is_some() { 'L' } else { 'M' };
    }
    format!("<path class={class} d='{path}'/>")
}

fn legend(y: f64, title: &str, main: &str, tail: &str) -> String {
    format!(
        "<text class=legend x={LEFT} dx=4 y={y}>{title}<tspan class=main dx=12>— {main}</tspan>\
         <tspan class=tail dx=12>— {tail}</tspan></text>"
    )
}

/// Rounds up to 1, 2, 3 or 5 times a power of ten.
fn round_up(value: f64) -> f64 {
    let decade = 10_f64.powi(value.log10().floor() as i32);
    decade * [1.0, 2.0, 3.0, 5.0].into_iter().find(|factor| factor * decade >= value).unwrap_or(10.0)
}
