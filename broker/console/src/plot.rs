//! Renders time series of the last hour as SVG.
//!
//! Plots contain no translatable text, and `style.css` overrides their colors, so one plot works
//! for every language of the console and for the light and dark themes.

use plotters::prelude::{
    BLUE, ChartBuilder, DrawingAreaErrorKind, IntoDrawingArea, LineSeries, SVGBackend,
};
use tonic::Status;

/// The scale and the suffix of each axis unit, smallest first.
type Units = [(f64, &'static str); 4];

pub(super) const COUNT: Units = [(1.0, ""), (1e3, "k"), (1e6, "M"), (1e9, "G")];
/// Units for values in milliseconds.
pub(super) const TIME: Units = [(1e3, " s"), (6e4, " min"), (3.6e6, " h"), (8.64e7, " d")];

const SIZE: (u32, u32) = (440, 170);
const MINUTES: f64 = 60.0;
/// The minimum range of the y axis, in units, so that its ticks are whole numbers.
const Y_RANGE_MIN: f64 = 4.0;

/// Plots `samples`, each (Unix time in milliseconds, value), over the hour before `now_ms`.
pub(super) fn draw(
    samples: impl Iterator<Item = (u64, f64)>,
    units: &Units,
    now_ms: u64,
) -> Result<String, Status> {
    let minute = |time_ms: u64| -(now_ms.saturating_sub(time_ms) as f64) / 60_000.0;
    let mut points = samples.map(|(time_ms, value)| (minute(time_ms), value)).collect::<Vec<_>>();
    points.retain(|(minute, _)| *minute >= -MINUTES);
    let max_value = points.iter().map(|(_, value)| *value).fold(0.0, f64::max);
    let (size, symbol) =
        *units.iter().rfind(|unit| max_value >= Y_RANGE_MIN * unit.0).unwrap_or(&units[0]);
    for (_, value) in &mut points {
        *value /= size;
    }
    let mut svg = String::new();
    let drawn = draw_into(&mut svg, points, (max_value / size).max(Y_RANGE_MIN), symbol);
    drawn.map_err(|error| Status::internal(error.to_string()))?;
    Ok(svg)
}

fn draw_into(
    svg: &mut String,
    points: Vec<(f64, f64)>,
    y_max: f64,
    symbol: &str,
) -> Result<(), DrawingAreaErrorKind<std::io::Error>> {
    let x_label = |minute: &f64| format!("{minute:.0} min");
    let y_label = |value: &f64| format!("{value:.0}{symbol}");
    let area = SVGBackend::with_string(svg, SIZE).into_drawing_area();
    let mut chart = ChartBuilder::on(&area)
        .margin_top(12)
        .margin_right(28)
        .x_label_area_size(30)
        .y_label_area_size(72)
        .build_cartesian_2d(-MINUTES..0.0_f64, 0.0_f64..y_max * 1.05)?;
    chart
        .configure_mesh()
        .max_light_lines(0)
        .x_labels(4)
        .y_labels(5)
        .x_label_formatter(&x_label)
        .y_label_formatter(&y_label)
        .draw()?;
    // Draw points too, because a line with a single sample would be invisible.
    chart.draw_series(LineSeries::new(points, BLUE).point_size(1))?;
    area.present()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plot_covers_the_last_hour_and_scales_its_unit() {
        let samples = [(0, 1e12), (3_600_000, 0.0), (7_000_000, 1_200_000.0)];
        let svg = draw(samples.into_iter(), &TIME, 7_200_000).unwrap();
        for label in ["-60 min", "0 min", "20 min"] {
            assert!(svg.lines().any(|line| line == label), "{label}: {svg}");
        }
        assert_eq!(svg.matches("<circle").count(), 2, "{svg}");
        // The style sheet selects the line by this color, and the content security policy forbids
        // inline styles.
        assert!(svg.contains("stroke=\"#0000FF\"") && !svg.contains("style"), "{svg}");
        assert!(draw(std::iter::empty(), &COUNT, 0).unwrap().trim_end().ends_with("</svg>"));
    }
}
