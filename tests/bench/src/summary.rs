//! The summary and the charts at the top of `docs/benchmarks.md`. They are generated from the
//! results in `benchmarks.json` in the same directory, so their layout can change without a new
//! measurement.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// The paths of the charts, relative to `docs/benchmarks.md`.
pub(super) const DELIVERY_CHART: &str = "images/delivery.svg";
pub(super) const CHART: &str = "images/performance.svg";

/// The last results of all scenarios.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SavedBenchResults(Vec<BenchScenarioResult>);

/// The results of one benchmark scenario, reduced to the values that the summary needs.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct BenchScenarioResult {
    pub(super) scenario: String,
    /// The date, the commit and the machine of the benchmark run.
    pub(super) run: String,
    pub(super) throughput: Vec<ThroughputRatio>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) deliveries: Vec<DeliveryTime>,
    /// The result rows that miss their performance target.
    pub(super) missed: Vec<String>,
}

/// The ratio of our throughput to upstream's throughput, summarized over all pairs of runs. Both
/// throughputs are measured in messages per second.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ThroughputRatio {
    pub(super) load: String,
    pub(super) median: f64,
    pub(super) low: f64,
    pub(super) high: f64,
    /// Whether the upstream broker had warmed up, meaning that its throughput had stopped rising.
    /// If not, the ratio must not be quoted.
    pub(super) warm: bool,
}

/// One percentile of the time from a send to its delivery. The percentile is measured in each run,
/// and the median of all runs is used.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct DeliveryTime {
    /// The offered load, in send requests per second.
    pub(super) rate: u32,
    pub(super) percentile: u8,
    pub(super) upstream_ms: f64,
    pub(super) ours_ms: f64,
}

impl SavedBenchResults {
    pub(super) fn load(page: &Path) -> Result<Self> {
        let file = page.with_extension("json");
        match fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            read => serde_json::from_slice(&read?)
                .with_context(|| format!("reading {}", file.display())),
        }
    }

    /// Writes the results and their charts next to the benchmark page at `page`.
    pub(super) fn save(&self, page: &Path) -> Result<()> {
        let json = serde_json::to_string_pretty(self)? + "\n";
        fs::write(page.with_extension("json"), json)?;
        let chart = page.with_file_name(CHART);
        fs::create_dir_all(chart.with_file_name(""))?;
        fs::write(page.with_file_name(DELIVERY_CHART), self.delivery_chart())?;
        Ok(fs::write(chart, self.chart())?)
    }

    pub(super) fn replace(&mut self, result: BenchScenarioResult) {
        match self
            .0
            .iter_mut()
            .find(|old| old.scenario == result.scenario)
        {
            Some(old) => *old = result,
            None => self.0.push(result),
        }
    }

    pub(super) fn ratios(&self, warm: bool) -> impl Iterator<Item = &ThroughputRatio> {
        let all = self.0.iter().flat_map(|result| &result.throughput);
        all.filter(move |ratio| ratio.warm == warm)
    }

    /// Date, commit and machine of the results.
    pub(super) fn runs(&self) -> BTreeSet<&str> {
        self.0.iter().map(|result| &*result.run).collect()
    }

    pub(super) fn summary(&self) -> String {
        let mut text = format!(
            "![Time from send to delivery, by messages sent per second]({DELIVERY_CHART})\n\n![Messages per second, as a multiple of Apache RocketMQ's]({CHART})\n\n"
        );
        for run in self.runs() {
            let _ = writeln!(text, "- Measured on {run}.");
        }
        let _ = writeln!(
            text,
            "- Loads left out of the chart (†): {}.",
            self.ratios(false).count()
        );
        for row in self.0.iter().flat_map(|result| &result.missed) {
            let _ = writeln!(text, "- Misses its bar: {row}.");
        }
        text
    }

    /// Draws the delivery times of the `pubsub` scenario as a chart, with one line for each broker
    /// and percentile, on a logarithmic scale.
    pub(super) fn delivery_chart(&self) -> String {
        const LEFT: f64 = 76.0;
        const WIDTH: f64 = 520.0;
        const BOTTOM: f64 = 290.0;
        const HEIGHT: f64 = 230.0;
        let rows = self.0.iter().filter(|result| result.scenario == "pubsub");
        let times: Vec<_> = rows.flat_map(|result| &result.deliveries).collect();
        let decades = times
            .iter()
            .flat_map(|time| [time.upstream_ms, time.ours_ms].map(f64::log10));
        let (low, high) = decades.fold((-1, 0), |(low, high), decade| {
            (
                low.min(decade.floor() as i32),
                high.max(decade.ceil() as i32),
            )
        });
        let rates = BTreeSet::from_iter(times.iter().map(|time| time.rate));
        let x = |rate| LEFT + WIDTH * f64::from(rate) / f64::from(*rates.last().unwrap_or(&1));
        let y = |ms: f64| BOTTOM - HEIGHT * (ms.log10() - f64::from(low)) / f64::from(high - low);
        let mut svg = r##"<svg xmlns="http://www.w3.org/2000/svg" width="760" height="340" viewBox="0 0 760 340" font-family="sans-serif" font-size="13" fill="#1f2328">
<rect width="760" height="340" rx="6" fill="#fff"/>
<text x="16" y="24" font-size="15" font-weight="bold">Time from send to delivery</text>
<text x="16" y="42" fill="#59636e">50 topics, two consumer groups. Lower is better; the scale is logarithmic.</text>
<text x="336" y="328" text-anchor="middle" fill="#59636e">messages sent per second</text>
"##.to_owned();

        for ms in (low..=high).map(|decade| 10f64.powi(decade)) {
            let _ = writeln!(
                svg,
                r##"<g transform="translate({LEFT} {:.1})"><path d="M0 0H{WIDTH}" stroke="#d1d9e0"/><text x="-8" y="4" text-anchor="end">{ms} ms</text></g>"##,
                y(ms)
            );
        }

        for &rate in &rates {
            let _ = writeln!(
                svg,
                r#"<text x="{:.1}" y="308" text-anchor="middle">{rate}</text>"#,
                x(rate)
            );
        }

        let lines = [(false, 99), (false, 50), (true, 99), (true, 50)];
        for (row, (is_ours, percentile)) in (0..).zip(lines) {
            let (name, colour) = if is_ours {
                ("ours", "#0969da")
            } else {
                ("Apache", "#bc4c00")
            };
            let point = |time: &&DeliveryTime| {
                let ms = if is_ours {
                    time.ours_ms
                } else {
                    time.upstream_ms
                };
                (time.percentile == percentile).then(|| format!("{:.1},{:.1}", x(time.rate), y(ms)))
            };
            let points = Vec::from_iter(times.iter().filter_map(point)).join(" ");
            let dashes = if percentile == 50 { "none" } else { "5" };
            let legend = 70 + 22 * row;
            let _ = writeln!(
                svg,
                r#"<g fill="none" stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}"><polyline points="{points}"/><path d="M616 {legend}h25"/></g><text x="650" y="{}">{name}, p{percentile}</text>"#,
                legend + 4
            );
        }

        svg + "</svg>\n"
    }

    /// Draws the throughput ratios as a chart. Each load has a bar for the median ratio, and a line
    /// for the range of the ratios. The background is opaque, because an image cannot adapt to the
    /// colours of the page that shows it.
    pub(super) fn chart(&self) -> String {
        const LEFT: f64 = 290.0;
        const BAR_SPACE: f64 = 400.0;
        const TOP: usize = 56;
        const ROW: usize = 24;
        let scale = BAR_SPACE
            / self
                .ratios(true)
                .map(|ratio| ratio.high)
                .fold(1.0, f64::max);
        let bottom = TOP + ROW * self.ratios(true).count();
        let height = bottom + 32;
        let parity = LEFT + scale;
        let mut svg = format!(
            r##"<svg xmlns="http://www.w3.org/2000/svg" width="760" height="{height}" viewBox="0 0 760 {height}" font-family="sans-serif" font-size="13" fill="#1f2328">
<rect width="760" height="{height}" rx="6" fill="#fff"/>
<text x="16" y="24" font-size="15" font-weight="bold">Messages per second, as a multiple of Apache RocketMQ's</text>
<text x="16" y="42" fill="#59636e">Bar: median of the pairs of runs. Line: their range.</text>
"##
        );

        for (n, ratio) in self.ratios(true).enumerate() {
            let y = TOP + ROW * n + ROW / 2;
            let low = LEFT + ratio.low * scale;
            let high = LEFT + ratio.high * scale;
            let _ = writeln!(
                svg,
                r##"<g transform="translate(0 {y})"><text x="{}" y="4" text-anchor="end">{}</text><rect x="{LEFT}" y="-8" width="{:.1}" height="16" fill="#7db4ea"/><path d="M{low:.1} 0H{high:.1}" stroke="#1f2328"/><text x="{:.1}" y="4">{:.1}×</text></g>"##,
                LEFT - 8.0,
                ratio.load,
                ratio.median * scale,
                high + 6.0,
                ratio.median,
            );
        }

        let _ = writeln!(
            svg,
            r##"<path d="M{parity:.1} {TOP}V{bottom}" stroke="#59636e" stroke-dasharray="3"/>
<text x="{parity:.1}" y="{}" text-anchor="middle" fill="#59636e">Apache RocketMQ = 1×</text>
</svg>"##,
            bottom + 16
        );

        svg
    }
}
