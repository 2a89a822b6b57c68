//! Draws ranges of time against the number of nodes as an SVG image, with logarithmic axes.

use obelysk_cuda::estimate::TimeRange;
use std::ops::Range;

const WIDTH: f64 = 760.0;
const HEIGHT: f64 = 460.0;
/// The plot's area in pixels. The legend is above it.
const PLOT_X: Range<f64> = 64.0..744.0;
const PLOT_Y: Range<f64> = 96.0..408.0;
const LEGEND_Y: f64 = 76.0;
/// The space beside the first and the last point, for their labels.
const MARGIN: f64 = 56.0;
const LINE_HEIGHT: f64 = 15.0;
/// The mean width of a character.
const CHARACTER_WIDTH: f64 = 6.6;
/// Colours that remain distinct with colour blindness.
const COLOURS: [&str; 4] = ["#0072b2", "#c45500", "#007a5a", "#777777"];
const TEXT_COLOUR: &str = "#333333";

/// The time of one job on one fleet.
pub(crate) struct Span {
    pub nodes: u32,
    pub time: TimeRange,
    pub remark: Option<&'static str>,
}

impl Span {
    pub(crate) const fn new(nodes: u32, time: TimeRange) -> Self {
        Self {
            nodes,
            time,
            remark: None,
        }
    }
}

/// The times of one step, by ascending number of nodes.
pub(crate) struct Series {
    pub name: String,
    pub spans: Vec<Span>,
}

impl Series {
    fn is_band(&self) -> bool {
        self.spans.iter().any(|span| span.time.low < span.time.high)
    }
}

/// A chart whose series have the same numbers of nodes, starting at one. Ranges are drawn as
/// labelled bands, and single times as dashed lines.
pub(crate) struct Chart<'a> {
    pub title: String,
    pub subtitle: String,
    pub x_label: &'a str,
    pub series: &'a [Series],
}

fn text(x: f64, y: f64, anchor: &str, colour: &str, content: &str) -> String {
    let content = content.replace('&', "&amp;").replace('<', "&lt;");
    format!(
        r#"<text x="{x:.1}" y="{y:.1}" text-anchor="{anchor}" fill="{colour}">{content}</text>"#
    )
}

fn grid_line(path: &str) -> String {
    format!(r##"<path d="{path}" stroke="#e5e5e5"/>"##)
}

/// Returns a series' band or line along these points.
fn shape(series: &Series, colour: &str, points: &str) -> String {
    if series.is_band() {
        format!(r#"<polygon points="{points}" fill="{colour}" fill-opacity="0.25"/>"#)
    } else {
        format!(
            r#"<polyline points="{points}" fill="none" stroke="{colour}" stroke-dasharray="4 4"/>"#
        )
    }
}

impl Chart<'_> {
    fn spans(&self) -> impl Iterator<Item = &Span> {
        self.series.iter().flat_map(|series| &series.spans)
    }

    /// Returns the exponents of the powers of ten at the bottom and the top of the plot.
    fn decades(&self) -> Range<i32> {
        let decade = |seconds: f64| seconds.log10().floor() as i32;
        let lowest = self.spans().map(|span| decade(span.time.low)).min();
        let highest = self.spans().map(|span| decade(span.time.high)).max();
        lowest.unwrap_or(0)..highest.unwrap_or(0) + 1
    }

    fn x(&self, nodes: u32) -> f64 {
        let most = self.spans().map(|span| span.nodes).fold(2, u32::max);
        let width = PLOT_X.end - PLOT_X.start - 2.0 * MARGIN;
        PLOT_X.start + MARGIN + width * f64::from(nodes).log(f64::from(most))
    }

    /// Returns the height of a time. The plot's edges leave room for the labels of extreme ones.
    fn y(&self, seconds: f64) -> f64 {
        let decades = self.decades();
        let height = (seconds.log10() - f64::from(decades.start)) / decades.len() as f64;
        let bottom = PLOT_Y.end - LINE_HEIGHT;
        bottom - (bottom - PLOT_Y.start - LINE_HEIGHT) * height
    }

    fn axes(&self) -> Vec<String> {
        let mut elements = Vec::new();
        for decade in self.decades().start..=self.decades().end {
            let seconds = 10f64.powi(decade);
            let y = self.y(seconds);
            let path = format!("M{} {y:.1}H{}", PLOT_X.start, PLOT_X.end);
            let label = format!("{seconds} s");
            elements.push(grid_line(&path));
            elements.push(text(
                PLOT_X.start - 6.0,
                y + 4.0,
                "end",
                TEXT_COLOUR,
                &label,
            ));
        }
        for span in self.series.iter().take(1).flat_map(|series| &series.spans) {
            let x = self.x(span.nodes);
            let path = format!("M{x:.1} {}V{}", PLOT_Y.start, PLOT_Y.end);
            let label = span.nodes.to_string();
            elements.push(grid_line(&path));
            elements.push(text(x, PLOT_Y.end + 18.0, "middle", TEXT_COLOUR, &label));
        }
        let middle = PLOT_X.start.midpoint(PLOT_X.end);
        let y = HEIGHT - 14.0;
        elements.push(text(middle, y, "middle", TEXT_COLOUR, self.x_label));
        elements
    }

    fn legend(&self) -> Vec<String> {
        let mut elements = Vec::new();
        let mut x = PLOT_X.start;
        for (series, colour) in self.series.iter().zip(COLOURS) {
            let right = x + 16.0;
            let [top, middle, bottom] = [LEGEND_Y - 10.0, LEGEND_Y - 4.0, LEGEND_Y + 2.0];
            let points = if series.is_band() {
                format!("{x:.1},{top} {right:.1},{top} {right:.1},{bottom} {x:.1},{bottom}")
            } else {
                format!("{x:.1},{middle} {right:.1},{middle}")
            };
            elements.push(shape(series, colour, &points));
            elements.push(text(right + 5.0, LEGEND_Y, "start", colour, &series.name));
            x = right + 16.0 + CHARACTER_WIDTH * series.name.len() as f64;
        }
        elements
    }

    /// Draws a series. The labels of a band are above it, or below it if `is_lower`.
    fn plot(&self, series: &Series, colour: &str, is_lower: bool) -> Vec<String> {
        let point =
            |span: &Span, seconds| format!("{:.1},{:.1}", self.x(span.nodes), self.y(seconds));
        let spans = series.spans.iter();
        let mut points: Vec<String> = spans.map(|span| point(span, span.time.low)).collect();
        if !series.is_band() {
            return vec![shape(series, colour, &points.join(" "))];
        }
        let spans = series.spans.iter().rev();
        points.extend(spans.map(|span| point(span, span.time.high)));
        let mut elements = vec![shape(series, colour, &points.join(" "))];
        // Labels are placed from the largest fleet down, where they have room.
        let mut free_until = f64::INFINITY;
        for span in series.spans.iter().rev() {
            let x = self.x(span.nodes);
            let [top, bottom] = [span.time.high, span.time.low].map(|seconds| self.y(seconds));
            elements.push(format!(
                r#"<path d="M{x:.1} {top:.1}V{bottom:.1}" stroke="{colour}" stroke-width="3"/>"#
            ));
            let label = span.time.to_string();
            let half_width = CHARACTER_WIDTH * label.len() as f64 / 2.0;
            if x + half_width > free_until {
                continue;
            }
            free_until = x - half_width;
            let y = if is_lower {
                bottom + LINE_HEIGHT
            } else {
                top - 6.0
            };
            elements.push(text(x, y, "middle", colour, &label));
            let remark = |remark| text(x, y - LINE_HEIGHT, "middle", colour, remark);
            elements.extend(span.remark.map(remark));
        }
        elements
    }

    pub(crate) fn to_svg(&self) -> String {
        let title = text(PLOT_X.start, 28.0, "start", TEXT_COLOUR, &self.title);
        let mut elements = vec![
            format!(
                r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}" viewBox="0 0 {WIDTH} {HEIGHT}" font-family="sans-serif" font-size="12">"#
            ),
            format!(r#"<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>"#),
            format!(r#"<g font-size="14" font-weight="bold">{title}</g>"#),
            text(PLOT_X.start, 50.0, "start", TEXT_COLOUR, &self.subtitle),
        ];
        elements.extend(self.axes());
        elements.extend(self.legend());
        // The first series is drawn last, on top of the others.
        for (index, (series, colour)) in self.series.iter().zip(COLOURS).enumerate().rev() {
            elements.extend(self.plot(series, colour, index > 0));
        }
        elements.join("\n") + "\n</svg>\n"
    }
}
