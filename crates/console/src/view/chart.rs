//! Charts, which the server draws as SVG.
//!
//! Horizontal positions are percentages and vertical positions are pixels, so a chart fills any
//! width without distorting its text. The Content Security Policy forbids inline styles, so sizes
//! are attributes and colors are classes. The legend contains the total of each series as text.
//!
//! A chart library would need JavaScript and inline styles, and the console needs only columns and
//! bars.

use maud::{Markup, html};

use crate::view::format::{compact_number, dollars_text, scaled, signed};
use crate::view::url::Url;
use crate::view::widgets::Tone;

/// The classes of the colors for series, in order. They avoid the colors of verdicts.
pub const SERIES_COLORS: [&str; 5] = ["series-1", "series-2", "series-3", "series-4", "series-5"];
/// The class of the color for the sum of all remaining series.
pub const OTHER_COLOR: &str = "series-other";

/// The position of the horizontal axis and the height of the area above it, in pixels.
const BASELINE: i64 = 168;
const PLOT_HEIGHT: i64 = 160;
/// The number of intervals between the lines of the grid.
const GRID_STEPS: i64 = 4;
/// The most labels on the horizontal axis. A phone shows every second one.
const LABELS_MAX: usize = 8;
/// The full width in hundredths of a percent.
const WIDTH: i64 = 10_000;

/// The quantity that a chart shows.
#[derive(Debug, Clone, Copy)]
pub enum Unit {
    /// Billionths of a dollar.
    Money,
    Count,
}

impl Unit {
    fn format(self, value: i64) -> String {
        match self {
            Self::Money => dollars_text(value),
            Self::Count => compact_number(value.unsigned_abs()),
        }
    }

    /// Returns the smallest distance between grid lines that has a distinct label.
    const fn smallest_step(self) -> i64 {
        match self {
            Self::Money => 100_000,
            Self::Count => 1,
        }
    }
}

/// One named row of values, with one value for each column.
#[derive(Debug)]
pub struct Series {
    pub name: String,
    pub color: &'static str,
    pub link: Option<Url>,
    pub values: Vec<i64>,
}

impl Series {
    pub fn total(&self) -> i64 {
        self.values.iter().copied().fold(0, i64::saturating_add)
    }

    /// Returns the value in a column. A negative value, which is a refund, is drawn as 0.
    fn drawn_value(&self, column: usize) -> i64 {
        self.values.get(column).copied().unwrap_or_default().max(0)
    }
}

/// Renders a chart of stacked columns, with one column for each label.
pub fn stacked_columns(title: &str, labels: &[String], series: &[Series], unit: Unit) -> Markup {
    let column_total = |column| {
        let values = series.iter().map(|series| series.drawn_value(column));
        values.fold(0, i64::saturating_add)
    };
    let highest = (0..labels.len()).map(column_total).max().unwrap_or_default();
    let step = grid_step(highest, unit.smallest_step());
    let top = step.saturating_mul(GRID_STEPS);
    let y = |value| BASELINE - scaled(value, top, PLOT_HEIGHT);
    // Returns the position that is `tenths` of a column's width from its left edge.
    let x = |column: usize, tenths: i64| {
        percent(scaled(
            signed(column) * 10 + tenths,
            signed(labels.len()) * 10,
            WIDTH,
        ))
    };
    let label_interval = labels.len().div_ceil(LABELS_MAX).max(1);
    html! {
        div.chart {
            svg height="192" role="img" aria-label=(title) {
                @for line in 0..=GRID_STEPS {
                    @let value = step.saturating_mul(line);
                    line x1="0" x2="100%" y1=(y(value)) y2=(y(value)) {}
                    text.y-label x="-8" y=(y(value) + 4) { (unit.format(value).trim_end_matches(".00")) }
                }
                @for (column, label) in labels.iter().enumerate() {
                    g {
                        title { (tooltip(label, column, series, unit)) }
                        rect.column x=(x(column, 0)) width=(x(0, 10)) y=(BASELINE - PLOT_HEIGHT) height=(PLOT_HEIGHT) {}
                        @for (color, from, to) in segments(series, column) {
                            rect class=(color) x=(x(column, 2)) width=(x(0, 6)) y=(y(to).min(y(from) - 1))
                                height=((y(from) - y(to)).max(1)) {}
                        }
                    }
                    @if column % label_interval == 0 {
                        text.x-label.optional[column / label_interval % 2 == 1] x=(x(column, 5)) y=(BASELINE + 18) { (label) }
                    }
                }
            }
        }
        ul.legend {
            @for series in series {
                li {
                    span class={ "swatch " (series.color) } {}
                    @if let Some(link) = &series.link { a href=(link) { (series.name) } } @else { span { (series.name) } }
                    " " b { (unit.format(series.total())) }
                }
            }
        }
    }
}

/// Returns the color, the lower value and the upper value of each part of a column.
fn segments(series: &[Series], column: usize) -> Vec<(&'static str, i64, i64)> {
    let mut segments = Vec::new();
    let mut from = 0_i64;
    for series in series.iter().filter(|series| series.drawn_value(column) > 0) {
        let to = from.saturating_add(series.drawn_value(column));
        segments.push((series.color, from, to));
        from = to;
    }
    segments
}

fn tooltip(label: &str, column: usize, series: &[Series], unit: Unit) -> String {
    let values = series.iter().filter_map(|series| {
        let value = series.values.get(column).filter(|value| **value != 0)?;
        Some(format!("{} {}", series.name, unit.format(*value)))
    });
    match Vec::from_iter(values).join(", ") {
        values if values.is_empty() => format!("{label}: none"),
        values => format!("{label}: {values}"),
    }
}

/// Returns the smallest round distance between grid lines at which `highest` fits into the chart.
fn grid_step(highest: i64, smallest: i64) -> i64 {
    let powers = std::iter::successors(Some(smallest), |power| power.checked_mul(10));
    let mut steps = powers.flat_map(|power| [1, 2, 3, 5].map(|factor| power.saturating_mul(factor)));
    steps
        .find(|step| step.saturating_mul(GRID_STEPS) >= highest)
        .unwrap_or(i64::MAX)
}

/// Renders a horizontal bar for `value` out of `total`. The adjacent text must state the value.
pub fn bar(color: &'static str, value: i64, total: i64) -> Markup {
    html! {
        svg.bar aria-hidden="true" { rect class=(color) width=(share(value, total)) height="100%" {} }
    }
}

/// Renders the progress bar of a budget. The amount on hold is drawn in a lighter color.
pub fn budget_bar(tone: Tone, spent: i64, held: i64, limit: i64) -> Markup {
    let used = spent.saturating_add(held);
    html! {
        svg class={ "bar " (tone.class()) } role="img" aria-label={ (scaled(used, limit, 100)) "% used" } {
            rect.held width=(share(used, limit)) height="100%" {}
            rect width=(share(spent, limit)) height="100%" {}
        }
    }
}

/// Renders a small column chart without axes, for a cell of a table.
pub fn sparkline(values: &[i64]) -> Markup {
    const HEIGHT: i64 = 20;
    let highest = values.iter().copied().max().unwrap_or_default();
    html! {
        svg.sparkline viewBox={ "0 0 " (values.len() * 4) " " (HEIGHT) } preserveAspectRatio="none" aria-hidden="true" {
            @for (column, value) in values.iter().enumerate() {
                @let height = scaled(*value, highest, HEIGHT).max(1);
                rect class=(if *value > 0 { "series-1" } else { OTHER_COLOR }) x=(column * 4) width="3"
                    y=(HEIGHT - height) height=(height) {}
            }
        }
    }
}

fn share(value: i64, total: i64) -> String {
    percent(scaled(value, total, WIDTH).clamp(0, WIDTH))
}

fn percent(hundredths: i64) -> String {
    format!("{}.{:02}%", hundredths / 100, hundredths % 100)
}

#[cfg(test)]
mod tests {
    use super::{Series, Unit, grid_step, stacked_columns};

    #[test]
    fn grid_has_round_steps_that_cover_the_highest_value() {
        for (highest, step) in [(0, 1), (4, 1), (5, 2), (13, 5), (790, 200), (801, 300)] {
            assert_eq!(grid_step(highest, 1), step, "{highest}");
        }
    }

    #[test]
    fn columns_are_stacked_and_extreme_values_do_not_overflow() {
        let series = |color, values: [i64; 2]| Series {
            name: "name".to_owned(),
            color,
            link: None,
            values: values.to_vec(),
        };
        let labels = ["first".to_owned(), "second".to_owned()];
        let small = [series("a", [1, -5]), series("b", [3, 0])];
        let chart = stacked_columns("", &labels, &small, Unit::Count).into_string();
        for (color, position) in [("a", r#"y="128" height="40""#), ("b", r#"y="8" height="120""#)] {
            assert_eq!(chart.matches(&format!("<rect class=\"{color}\"")).count(), 1);
            assert!(chart.contains(position), "{chart}");
        }
        let large = [series("a", [i64::MAX; 2]), series("b", [i64::MAX, i64::MIN])];
        let chart = stacked_columns("", &labels, &large, Unit::Money).into_string();
        assert!(!chart.contains("height=\"-"), "{chart}");
    }
}
