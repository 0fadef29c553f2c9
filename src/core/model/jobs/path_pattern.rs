//! Expands the placeholders in the paths of a job's [standard stream files](crate::model::StdioFiles).

use std::fmt::Write as _;

use super::sweep::Sweep;

/// The values of the placeholders for one node of one task.
#[derive(Clone, Copy, Debug, Default)]
pub struct PathValues<'a> {
    pub job: u64,
    /// The task's array index.
    pub task: u32,
    /// The task's own job id.
    pub number: u64,
    pub node: u32,
    pub worker: &'a str,
    pub sweep: Option<&'a Sweep>,
}

/// Maximum number of digits to which a placeholder is padded.
const MAX_WIDTH: usize = 20;

impl PathValues<'_> {
    /// Returns `pattern` with its placeholders replaced, or a message for the user if `pattern` is malformed.
    ///
    /// A sweep's `{NAME}` is replaced last, so also if its braces are doubled, as those of an `#SBATCH` line are.
    pub fn expand(&self, pattern: &str) -> Result<String, String> {
        let (mut path, mut rest) = (String::new(), pattern);
        while let Some(at) = rest.find(['{', '}']) {
            path += &rest[..at];
            rest = &rest[at..];
            if rest.starts_with("{{") || rest.starts_with("}}") {
                path += &rest[..1];
                rest = &rest[2..];
                continue;
            }
            let parts = rest.strip_prefix('{').and_then(|inside| inside.split_once('}'));
            let Some((placeholder, after)) = parts else {
                return Err(format!(
                    "the file name `{pattern}` has an unmatched brace; write a literal brace twice"
                ));
            };
            self.push(placeholder, &mut path).ok_or_else(|| {
                let braced = format!("{{{placeholder}}}");
                format!(
                    "the file name `{pattern}` has the invalid placeholder `{braced}`; between braces, write job, task, number, node, worker or a sweep parameter. \
                     A width, as in `job:6`, pads a number to at most {MAX_WIDTH} digits"
                )
            })?;
            rest = after;
        }
        path += rest;
        Ok(match self.sweep {
            Some(sweep) => sweep.path(&path, self.task, str::to_owned),
            None => path,
        })
    }

    /// Returns the parent directories of `pattern` whose paths contain the job's id, expanded and outermost first. For
    /// `logs/{job}/a/out`, those are `logs/12` and `logs/12/a`.
    pub fn job_directories(&self, pattern: &str) -> Vec<String> {
        let other_job = PathValues { job: self.job ^ 1, number: self.number ^ 1, ..*self };
        let directories = pattern.match_indices('/').map(|(at, _)| &pattern[..at]);
        let of_job = directories.filter(|it| self.expand(it) != other_job.expand(it));
        of_job.filter_map(|it| self.expand(it).ok()).collect()
    }

    fn push(&self, placeholder: &str, path: &mut String) -> Option<()> {
        let (name, width) = placeholder.split_once(':').unwrap_or((placeholder, "0"));
        let width = width.parse().ok().filter(|width: &usize| *width <= MAX_WIDTH)?;
        let number = match name {
            "job" => self.job,
            "task" => self.task.into(),
            "number" => self.number,
            "node" => self.node.into(),
            "worker" => return path.write_str(self.worker).ok(),
            _ if self.sweep.is_some_and(|sweep| sweep.0.contains_key(placeholder)) => {
                return write!(path, "{{{placeholder}}}").ok();
            }
            _ => return None,
        };
        write!(path, "{number:0width$}").ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALUES: PathValues<'_> =
        PathValues { job: 12, task: 3, number: 14, node: 1, worker: "w7", sweep: None };

    #[test]
    fn placeholders_are_replaced_and_padded() {
        for (pattern, path) in [
            ("plain/é.out", "plain/é.out"),
            ("{job}_{task}-{number}.{node}.{worker}", "12_3-14.1.w7"),
            ("{job:6}/{task:1}{job:1}", "000012/312"),
            ("{{job}}{{{job}}}", "{job}{12}"),
        ] {
            assert_eq!(VALUES.expand(pattern).as_deref(), Ok(path));
        }
    }

    #[test]
    fn directories_with_the_id_of_the_job_are_found() {
        for (pattern, expected) in [
            ("/logs/{job}_{task}/a/out", "/logs/12_3 /logs/12_3/a"),
            ("{worker}/{number:3}/out", "w7/014"),
            ("{task}/{{job}}/12/{job}.out", ""),
        ] {
            assert_eq!(VALUES.job_directories(pattern).join(" "), expected);
        }
    }

    #[test]
    fn sweep_parameters_are_replaced() {
        let sweep =
            Sweep([("lr".into(), ["a", "b", "c", "{job}"].map(String::from).into())].into());
        let values = PathValues { sweep: Some(&sweep), ..VALUES };
        assert_eq!(values.expand("{lr}/{{lr}}-{job}").as_deref(), Ok("{job}/{job}-12"));
        assert!(values.expand("{seed}").is_err());
    }

    #[test]
    fn malformed_patterns_are_refused() {
        for (pattern, problem) in [
            ("a{job", "unmatched brace"),
            ("a}b", "unmatched brace"),
            ("{}", "invalid placeholder `{}`"),
            ("{user}", "invalid placeholder `{user}`"),
            ("{job:x}", "invalid placeholder `{job:x}`"),
            ("{job:21}", "at most 20 digits"),
        ] {
            assert!(VALUES.expand(pattern).unwrap_err().contains(problem), "{pattern}");
        }
    }
}
