//! Turns the lines of a results file into curves. What it builds depends only on the lines, so a restored file restores its curves.

use std::{collections::BTreeMap, fs, io, path::PathBuf};

use super::attempt_dir::AttemptDir;
use super::results_format::{Values, parse_line};
use drigs_client::api::results::{Curve, LINE_AXIS, MAX_CURVES, TaskCurves, number};
use drigs_core::model::{Collect as _, Results};

/// The names that can give a line's step, in order of preference.
const AXES: [&str; 6] = ["global_step", "step", "_step", "iteration", "iter", "epoch"];
/// Maximum number of names that are tracked.
const MAX_NAMES: usize = 1000;
const MAX_NAME_BYTES: usize = 200;
/// Maximum number of places in a damaged line at which another line may start.
const MAX_RESTARTS: usize = 16;

/// A curve's name and axis.
type Key = (String, &'static str);

#[derive(Debug, Default)]
pub struct Builder {
    /// Number of lines that were objects.
    pub objects: u64,
    /// Whether [`Self::latest`] lacks values, because a line was invalid or a limit was reached.
    pub is_incomplete: bool,
    latest: BTreeMap<String, String>,
    /// The step and value of each name that has appeared once. Settings do that, and must not count as curves.
    first_points: BTreeMap<Key, (f64, f64)>,
    curves: BTreeMap<Key, Curve>,
    has_omitted: bool,
    /// The epoch and the step of the last line that had both.
    position: Option<(f64, f64)>,
    /// Whether a line had a higher epoch but a lower step than the one before it, so the program counts steps within each epoch.
    has_steps_per_epoch: bool,
}

/// Returns the path of the file with the attempt's [encoded](TaskCurves::encode) curves. It exists only if there are any.
pub fn path(dir: &AttemptDir) -> PathBuf {
    dir.path().join("curves")
}

/// Reads the file at [`path`], if it exists.
pub fn read(dir: &AttemptDir) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path(dir)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

impl Builder {
    /// Adds one line. `mask` hides the job's secrets in a name or value.
    pub fn add(&mut self, line: &str, mask: &dyn Fn(String) -> String) {
        let line = line.trim_start_matches('\u{feff}').trim_end();
        let Some(values) = parse_line(line).or_else(|| self.recover(line)) else { return };
        let values = values.into_iter().map(|(name, it)| (mask(name), it.map(mask))).into_map();
        self.objects += 1;
        let (axis, step) = step_of(&values).unwrap_or((LINE_AXIS, self.objects as f64));
        if let Some(epoch) = values.get("epoch").and_then(|it| float(it.as_deref()?)) {
            let last = self.position.replace((epoch, step));
            self.has_steps_per_epoch |= last.is_some_and(|it| epoch > it.0 && step < it.1);
        }
        for (name, text) in values {
            if let Some(value) = text.as_deref().and_then(float).filter(|_| name != axis) {
                self.add_point((name.clone(), axis), step, value);
            }
            let has_room = self.latest.len() < MAX_NAMES || self.latest.contains_key(&name);
            match text {
                Some(text) if has_room && name.len() + text.len() <= Results::MAX_SIZE => {
                    self.latest.insert(name, text);
                }
                text => {
                    self.is_incomplete |= text.is_some();
                    self.latest.remove(&name);
                }
            }
        }
    }

    /// Returns the last value of each name.
    pub fn latest(&self) -> Results {
        Results { values: self.latest.clone(), error: None }
    }

    pub fn curves(&self) -> TaskCurves {
        let error = self.has_omitted.then(|| {
            format!(
                "some curves are left out: a task has at most {MAX_CURVES}, whose names have at most {MAX_NAME_BYTES} bytes"
            )
        });
        let error = error.or(self.has_steps_per_epoch.then(|| {
            String::from("the step starts again in each epoch, so each epoch replaces earlier points; add a `global_step` to each line")
        }));
        TaskCurves {
            curves: self.curves.values().cloned().collect(),
            error,
            ..TaskCurves::default()
        }
    }

    /// Reads the end of a damaged line. An attempt can stop within a line, to which the next attempt then appends its first.
    fn recover(&mut self, line: &str) -> Option<Values> {
        self.is_incomplete |= !line.is_empty();
        let starts = line.match_indices("{\"").take(MAX_RESTARTS).filter(|_| line.starts_with('{'));
        starts.filter_map(|(at, _)| parse_line(&line[at..])).find(|it| step_of(it).is_some())
    }

    fn add_point(&mut self, key: Key, step: f64, value: f64) {
        let count = self.curves.len();
        if let Some(curve) = self.curves.get_mut(&key) {
            curve.push(step, value);
            curve.thin(count);
        } else if let Some(&(first, at_first)) =
            self.first_points.get(&key).filter(|it| it.0 < step)
        {
            if count == MAX_CURVES {
                self.has_omitted = true;
                return;
            }
            let (steps, values) = (vec![first, step], vec![at_first, value]);
            let curve =
                Curve { name: key.0.clone(), axis: key.1.into(), steps, values, thinned: false };
            self.curves.insert(key, curve);
            self.curves.values_mut().for_each(|it| it.thin(count + 1));
        } else if key.0.len() <= MAX_NAME_BYTES
            && (self.first_points.len() < MAX_NAMES || self.first_points.contains_key(&key))
        {
            self.first_points.insert(key, (step, value));
        } else {
            self.has_omitted = true;
        }
    }
}

fn step_of(values: &Values) -> Option<(&'static str, f64)> {
    AXES.into_iter().find_map(|axis| Some((axis, number(values.get(axis)?.as_deref()?)?.as_f64()?)))
}

/// Also reads words such as `NaN` and `-Infinity`, which show that a run has diverged.
fn float(text: &str) -> Option<f64> {
    let word = || text.parse::<f64>().ok().filter(|it| !it.is_finite());
    number(text).and_then(|it| it.as_f64()).or_else(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(text: &str) -> Builder {
        let mut builder = Builder::default();
        text.lines().for_each(|line| builder.add(line, &|it| it.replace("123456", "******")));
        builder
    }

    #[test]
    fn lines_form_curves() {
        for (lines, expected) in [
            (
                r#"{"a": 5, "lr": 1}|{"a": NaN}|{"a": null}|{"a": .5, "s": "x"}"#,
                "a/line 1=5 2=NaN 4=0.5",
            ),
            (
                r#"{"step": 0, "v": {"a": 1}}|{"step": 9, "v": {"a": 2}}|{"v": {"a": 3}}"#,
                "v.a/step 0=1 9=2",
            ),
            (
                r#"{"epoch": 0.5, "a": 1}|{"epoch": 1, "a": 2}|{"epoch": 1, "a": 3}"#,
                "a/epoch 0.5=1 1=3",
            ),
            (r#"{"step": 1, "epoch": 0}|{"step": 2, "epoch": 0}"#, "epoch/step 1=0 2=0"),
            // A late evaluation removes no other values (wandb/wandb#5913, wandb/wandb#2258).
            (
                r#"{"step": 5, "a": 1}|{"step": 6, "a": 2}|{"step": 2, "b": 3}|{"step": 4, "b": 4}"#,
                "a/step 5=1 6=2; b/step 2=3 4=4",
            ),
            // A crash left half a line (dbolya/yolact#710).
            (
                r#"{"step": 1, "a": 1}|{"step": 2, "a": 2}|{"step": 3, "a": 0.{"step": 2, "a": 7}"#,
                "a/step 1=1 2=7",
            ),
            (r#"{"a": 1}|{"b": {"a": 2}|[1]|  {"a": 3}"#, ""),
            (r#"{"a": 123456, "k123456": 1}|{"a": 1234567, "k123456": 2}"#, "k******/line 1=1 2=2"),
        ] {
            let describe = |curve: &Curve| {
                let points =
                    curve.steps.iter().zip(&curve.values).map(|(at, it)| format!(" {at}={it}"));
                format!("{}/{}{}", curve.name, curve.axis, String::from_iter(points))
            };
            let curves = build(&lines.replace('|', "\n")).curves().curves;
            assert_eq!(Vec::from_iter(curves.iter().map(describe)).join("; "), expected, "{lines}");
        }
    }

    #[test]
    fn steps_that_restart_in_each_epoch_are_reported_but_a_resumed_run_is_not() {
        for (positions, is_reported) in [
            ([(0, 1), (0, 2), (1, 1), (1, 2)], true),
            ([(0, 1), (0, 2), (1, 3), (1, 4)], false),
            ([(0, 1), (1, 2), (0, 1), (1, 2)], false),
            ([(0, 1), (0, 2), (0, 1), (1, 1)], false),
        ] {
            let lines = positions
                .map(|(epoch, step)| format!("{{\"epoch\": {epoch}, \"step\": {step}}}\n"));
            assert_eq!(
                build(&lines.concat()).curves().error.is_some(),
                is_reported,
                "{positions:?}"
            );
        }
    }

    #[test]
    fn the_largest_curves_fit_in_one_record_of_a_stored_log() {
        let line = |prefix: &str| {
            let members = (0..=MAX_CURVES).map(|it| format!(r#""{prefix}{it:0199}": 1"#));
            format!("{{{}}}\n", Vec::from_iter(members).join(","))
        };
        let curves = build(&(line("s") + &line("c").repeat(120))).curves();
        assert!(curves.error.is_some() && curves.curves.iter().all(|it| it.steps.len() == 120));
        assert_eq!(curves.curves.len(), MAX_CURVES);
        assert!(curves.encode().len() <= drigs_client::blob::log::MAX_OUTPUT_BYTES);
    }
}
