//! Draws simulated time against the number of nodes as an SVG image, with logarithmic axes.

use serde::Serialize;
use std::ops::Range;

const WIDTH: f64 = 760.0;
const HEIGHT: f64 = 440.0;
/// The plot's area in pixels. The names of the curves are to its right.
const PLOT_X: Range<f64> = 64.0..600.0;
const PLOT_Y: Range<f64> = 72.0..384.0;
/// The distance from a point to its label. Only the first curve has one at every point.
const LABEL_OFFSET: f64 = 10.0;
const LINE_HEIGHT: f64 = 16.0;
/// Colours that remain distinct with colour blindness.
const COLOURS: [&str; 3] = ["#0072b2", "#007a5a", "#c45500"];
const TEXT_COLOUR: &str = "#333333";

/// The time of one job.
#[derive(Serialize)]
pub struct Point {
    pub nodes: u32,
    pub seconds: f64,
}

/// The times of one registration, by ascending number of nodes.
#[derive(Serialize)]
pub struct Curve {
    pub name: String,
    pub points: Vec<Point>,
}

/// A chart whose curves have the same numbers of nodes, starting at one.
pub struct Chart<'a> {
    pub title: String,
    pub subtitle: String,
    pub x_label: &'a str,
    pub curves: &'a [Curve],
}

fn text(x: f64, y: f64, anchor: &str, colour: &str, content: &str) -> String {
    let content = content.replace('&', "&amp;").replace('<', "&lt;");
    format!(
        r#"<text x="{x:.1}" y="{y:.1}" text-anchor="{anchor}" fill="{colour}">{content}</text>"#
    )
}

fn grid_line(path: &str) -> String {
    format!(r##"<path d="{path}" stroke="#dddddd"/>"##)
}

fn format_seconds(seconds: f64) -> String {
    format!("{seconds:.*} s", usize::from(seconds < 10.0))
}

impl Chart<'_> {
    fn points(&self) -> impl Iterator<Item = &Point> {
        self.curves.iter().flat_map(|curve| &curve.points)
    }

    /// Returns the exponents of the powers of ten at the bottom and the top of the plot.
    fn decades(&self) -> Range<i32> {
        let decades = || {
            self.points()
                .map(|point| point.seconds.log10().floor() as i32)
        };
        decades().min().unwrap_or(0)..decades().max().unwrap_or(0) + 1
    }

    fn x(&self, nodes: u32) -> f64 {
        let most = self.points().map(|point| point.nodes).fold(2, u32::max);
        let start = PLOT_X.start + 2.0 * LABEL_OFFSET;
        start + (PLOT_X.end - start) * f64::from(nodes).log(f64::from(most))
    }

    fn y(&self, seconds: f64) -> f64 {
        let decades = self.decades();
        let height = (seconds.log10() - f64::from(decades.start)) / decades.len() as f64;
        PLOT_Y.end - (PLOT_Y.end - PLOT_Y.start) * height
    }

    fn axes(&self) -> Vec<String> {
        let mut elements = Vec::new();
        for decade in self.decades().start..=self.decades().end {
            let seconds = 10f64.powi(decade);
            let y = self.y(seconds);
            elements.push(grid_line(&format!(
                "M{} {y:.1}H{}",
                PLOT_X.start, PLOT_X.end
            )));
            elements.push(text(
                PLOT_X.start - 6.0,
                y + 4.0,
                "end",
                TEXT_COLOUR,
                &format!("{seconds} s"),
            ));
        }
        for point in self.curves.iter().take(1).flat_map(|curve| &curve.points) {
            let x = self.x(point.nodes);
            elements.push(grid_line(&format!(
                "M{x:.1} {}V{}",
                PLOT_Y.start, PLOT_Y.end
            )));
            elements.push(text(
                x,
                PLOT_Y.end + 18.0,
                "middle",
                TEXT_COLOUR,
                &point.nodes.to_string(),
            ));
        }
        elements.push(text(
            PLOT_X.start.midpoint(PLOT_X.end),
            HEIGHT - 14.0,
            "middle",
            TEXT_COLOUR,
            self.x_label,
        ));
        elements
    }

    /// Names each curve at its end, and moves the names apart where curves end close together.
    fn names(&self) -> Vec<String> {
        let ends = self
            .curves
            .iter()
            .zip(COLOURS)
            .filter_map(|(curve, colour)| {
                Some((curve.points.last()?.seconds, &curve.name, colour))
            });
        let mut ends: Vec<_> = ends.collect();
        ends.sort_by(|a, b| b.0.total_cmp(&a.0));
        let mut elements = Vec::new();
        let mut y = 0.0;
        for (seconds, name, colour) in ends {
            y = f64::max(y + LINE_HEIGHT, self.y(seconds) + 4.0);
            let label = format!("{name}: {}", format_seconds(seconds));
            elements.push(text(PLOT_X.end + LABEL_OFFSET, y, "start", colour, &label));
        }
        elements
    }

    pub fn to_svg(&self) -> String {
        let title = text(PLOT_X.start, 28.0, "start", TEXT_COLOUR, &self.title);
        let mut elements = vec![
            format!(
                r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}" viewBox="0 0 {WIDTH} {HEIGHT}" font-family="sans-serif" font-size="13">"#
            ),
            format!(r#"<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>"#),
            format!(r#"<g font-size="16" font-weight="bold">{title}</g>"#),
            text(PLOT_X.start, 50.0, "start", TEXT_COLOUR, &self.subtitle),
        ];
        elements.extend(self.axes());
        // The first curve is drawn last, on top of the others.
        for (curve, colour) in self.curves.iter().zip(COLOURS).rev() {
            let mut line = Vec::new();
            for point in &curve.points {
                let x = self.x(point.nodes);
                let y = self.y(point.seconds);
                line.push(format!("{x:.1},{y:.1}"));
                elements.push(format!(
                    r#"<circle cx="{x:.1}" cy="{y:.1}" r="3.5" fill="{colour}"/>"#
                ));
                if colour == COLOURS[0] && line.len() < curve.points.len() {
                    elements.push(text(
                        x + LABEL_OFFSET,
                        y - LABEL_OFFSET / 3.0,
                        "start",
                        colour,
                        &format_seconds(point.seconds),
                    ));
                }
            }
            let line = line.join(" ");
            elements.push(format!(
                r#"<polyline points="{line}" fill="none" stroke="{colour}" stroke-width="2"/>"#
            ));
        }
        elements.extend(self.names());
        elements.join("\n") + "\n</svg>\n"
    }
}
