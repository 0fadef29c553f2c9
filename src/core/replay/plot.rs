//! Plots utilization and queue length over time as an SVG image, which has no scripts and supports light and dark themes.

use std::fmt::Write as _;

use crate::{
    model::Millis,
    replay::report::{Point, Report},
};

const WIDTH: f64 = 960.0;
const LEFT: f64 = 64.0;
const RIGHT: f64 = 24.0;
/// Height of each of the two panels, in pixels.
const HEIGHT: f64 = 190.0;
const TOPS: [f64; 2] = [72.0, 308.0];

/// Okabe and Ito's colour-blind-safe palette, for light and dark backgrounds.
const COLOURS: [(&str, &str); 7] = [
    ("#0072b2", "#56b4e9"),
    ("#d55e00", "#ff9248"),
    ("#009e73", "#2fd0a2"),
    ("#b0457f", "#e59ac4"),
    ("#a87400", "#f0c04a"),
    ("#444444", "#dddddd"),
    ("#6a51a3", "#b3a2e8"),
];

/// Returns an SVG with labelled curves for each replay. `unit` names the measured resource, such as `GPUs`.
pub fn plot(title: &str, unit: &str, replays: &[(String, &Report)]) -> String {
    let end = replays.iter().map(|(_, report)| report.makespan_ms.0).max().unwrap_or(0).max(1);
    let max = replays.iter().flat_map(|(_, report)| &report.timeline).map(|it| it.waiting);
    let max = round_up(max.fold(1.0, f64::max));
    let mut svg = String::new();
    let _ = write!(
        svg,
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} 540\" role=\"img\" \
         font-family=\"system-ui, sans-serif\" font-size=\"12\">\n<title>{}</title>\n<style>\n{}</style>\n\
         <rect class=\"ground\" width=\"{WIDTH}\" height=\"540\"/>\n",
        escaped(title),
        style(),
    );
    text(&mut svg, LEFT, 22.0, "start", "name", title);
    legend(&mut svg, replays);
    panel(&mut svg, TOPS[0], &format!("{unit} in use, %"), 100.0, end);
    panel(&mut svg, TOPS[1], "Tasks waiting", max, end);
    for (number, (name, report)) in replays.iter().enumerate() {
        let mut curve = |top, max, value: fn(&Point) -> f64| {
            let points = path(report, top, max, end, value);
            let class = number % COLOURS.len();
            let _ = writeln!(
                svg,
                "<path class=\"curve c{class}\" d=\"{points}\"><title>{}</title></path>",
                escaped(name)
            );
        };
        curve(TOPS[0], 100.0, |point| point.used);
        curve(TOPS[1], max, |point| point.waiting);
    }
    svg + "</svg>\n"
}

fn style() -> String {
    let colours = |dark: bool| {
        let line = |(number, (light, night)): (usize, &(&str, &str))| {
            let colour = if dark { night } else { light };
            format!(".c{number}{{stroke:{colour}}}")
        };
        COLOURS.iter().enumerate().map(line).collect::<String>()
    };
    format!(
        ".ground{{fill:#fff}}text{{fill:#555}}.name{{fill:#111;font-weight:600}}.grid{{stroke:#ddd}}\
         .curve{{fill:none;stroke-width:1.8;stroke-linejoin:round}}{}\n\
         @media(prefers-color-scheme:dark){{.ground{{fill:#16181c}}text{{fill:#aab}}.name{{fill:#eee}}\
         .grid{{stroke:#333a44}}{}}}\n",
        colours(false),
        colours(true),
    )
}

fn legend(svg: &mut String, replays: &[(String, &Report)]) {
    let mut left = LEFT;
    for (number, (name, _)) in replays.iter().enumerate() {
        let class = number % COLOURS.len();
        let (from, to) = (left, left + 18.0);
        let _ = writeln!(svg, "<path class=\"curve c{class}\" d=\"M{from} 38H{to}\"/>");
        text(svg, to + 6.0, 42.0, "start", "key", name);
        left = to + 24.0 + 7.0 * name.chars().count() as f64;
    }
}

/// Draws a panel's title, grid and axis labels.
fn panel(svg: &mut String, top: f64, name: &str, max: f64, end: u64) {
    text(svg, LEFT, top - 6.0, "start", "name", name);
    for quarter in 0..=4 {
        let part = f64::from(quarter) / 4.0;
        let y = top + HEIGHT * (1.0 - part);
        let _ = writeln!(svg, "<path class=\"grid\" d=\"M{LEFT} {y:.1}H{}\"/>", WIDTH - RIGHT);
        text(svg, LEFT - 8.0, y + 4.0, "end", "scale", &short(max * part));
        let x = LEFT + (WIDTH - LEFT - RIGHT) * part;
        let at = Millis((end as f64 * part) as u64).to_string();
        text(
            svg,
            x,
            top + HEIGHT + 18.0,
            if quarter == 4 { "end" } else { "middle" },
            "scale",
            &at,
        );
    }
}

fn path(report: &Report, top: f64, max: f64, end: u64, value: fn(&Point) -> f64) -> String {
    let last = report.makespan_ms.0;
    let mut path = String::new();
    for point in report.timeline.iter().filter(|point| point.after_ms.0 <= last) {
        let x = LEFT + (WIDTH - LEFT - RIGHT) * point.after_ms.0 as f64 / end as f64;
        let y = top + HEIGHT * (1.0 - value(point) / max);
        let _ = write!(path, "{}{x:.1} {y:.1}", if path.is_empty() { 'M' } else { 'L' });
    }
    path
}

fn text(svg: &mut String, x: f64, y: f64, anchor: &str, class: &str, text: &str) {
    let text = escaped(text);
    let _ = writeln!(
        svg,
        "<text class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{text}</text>"
    );
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Rounds an axis maximum up to a value whose quarters are round numbers.
fn round_up(number: f64) -> f64 {
    let mut scale = 4.0;
    loop {
        for step in [1.0, 2.0, 5.0] {
            if number <= scale * step {
                return scale * step;
            }
        }
        scale *= 10.0;
    }
}

fn short(number: f64) -> String {
    match number {
        _ if number >= 10_000.0 => format!("{:.0}k", number / 1000.0),
        _ => format!("{number:.0}"),
    }
}
