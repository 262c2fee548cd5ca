//! Draws the results of `bench router` as horizontal bars in SVG.

use super::Row;
use std::fmt::Write as _;

const BAR: usize = 18;
const LEFT: f64 = 240.0;

/// The length of the best peer's bar.
const UNIT: f64 = 180.0;

/// Longer bars are cut, and keep their label.
const RATIO_MAX: f64 = 2.5;

pub(super) fn svg(rows: &[Row]) -> String {
    let mut bars = String::new();
    let mut y = 2 * BAR;
    for rows in rows.chunk_by(|one, next| one.workload == next.workload) {
        writeln!(
            bars,
            r#"<text x="10" y="{}" font-weight="bold">{}</text>"#,
            y + 12,
            rows[0].workload
        )
        .ok();
        for row in rows {
            let width = UNIT * row.to_best_peer.min(RATIO_MAX);
            let color = if row.system == super::PONTOON {
                "#0969da"
            } else {
                "#afb8c1"
            };
            let text = y + 12;
            let end = LEFT + width + 6.0;
            writeln!(
                bars,
                r#"<text x="{}" y="{text}" text-anchor="end">{}</text><rect x="{LEFT}" y="{y}" width="{width:.0}" height="14" fill="{color}"/><text x="{end:.0}" y="{text}">{:.2}</text>"#,
                LEFT - 6.0,
                row.system,
                row.to_best_peer
            )
            .ok();
            y += BAR;
        }
        y += BAR / 2;
    }
    format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="740" height="{y}" font-family="sans-serif" font-size="12">
<rect width="100%" height="100%" fill="#fff"/>
<text x="10" y="20" font-size="14">Mean call time relative to the best peer, on simulated GPUs (lower is better)</text>
{bars}</svg>
"##
    )
}
