//! Finds sweeps, variables and artifact paths that are valid, but probably not what the user meant.

use crate::model::{
    JobSpec, Sweep,
    jobs::sweep,
    path_pattern::PathValues,
    submit_context::{SCRIPT, script::ScriptCommand},
    text::shorten,
};

/// Returns at most one warning for each kind of mistake.
pub fn warnings(spec: &JobSpec) -> Vec<String> {
    let of_sweep = |sweep: &Sweep| [split_value(sweep), joined_values(sweep)];
    let of_sweep = spec.sweep.as_deref().into_iter().flat_map(of_sweep);
    of_sweep
        .chain([artifact_list(spec), unexpanded_path(spec), recursive_pattern(spec)])
        .chain([unexpanded_variable(spec)])
        .flatten()
        .map(shorten)
        .collect()
}

/// Returns why a sweep is refused, if a placeholder would reach its tasks as text.
pub fn refusal(spec: &JobSpec) -> Option<String> {
    let sweep = spec.sweep.as_deref()?;
    let checks =
        [unknown_placeholder, placeholder_in_code, placeholder_in_setting, formatted_placeholder];
    let mistake = shorten(checks.iter().find_map(|check| check(spec, sweep))?);
    Some(format!("{mistake}. If the program needs the braces themselves, pass them from a script"))
}

/// Returns the words of the command in which braces may be placeholders. That leaves out a submitted script's text, and code in a language
/// that has its own use for braces.
fn arguments(spec: &JobSpec) -> impl Iterator<Item = &String> {
    let script = ScriptCommand::decode(&spec.command).filter(|_| spec.env.contains_key(SCRIPT));
    let words = script.map_or(&spec.command[..], |it| it.args);
    let is_code = |index: usize| {
        let runs = |names: &[&str]| {
            let mut programs = words[..index].iter().map(|it| it.rsplit('/').next().unwrap_or(it));
            programs.any(|it| {
                names.contains(&it.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.'))
            })
        };
        let follows = |option: &str| words[..index].last().is_some_and(|it| it == option);
        runs(&["awk", "gawk", "mawk", "jq", "sed"])
            || follows("-c") && runs(&["python"])
            || follows("-e") && runs(&["perl", "node", "Rscript", "julia"])
    };
    words
        .iter()
        .enumerate()
        .filter(move |(index, word)| word.contains('{') && !is_code(*index))
        .map(|it| it.1)
}

fn unknown_placeholder(spec: &JobSpec, sweep: &Sweep) -> Option<String> {
    // Templates, such as Jinja's, double their braces.
    let arguments =
        arguments(spec).filter(|word| !sweep::is_program_text(word) && !word.contains("{{"));
    // These paths have further placeholders, and validation rejects the unknown ones unless their braces are doubled.
    let (stdio, values) =
        (&spec.batch().stdio, PathValues { sweep: Some(sweep), ..PathValues::default() });
    let streams = [&stdio.stdin, &stdio.stdout, &stdio.stderr].into_iter().flatten();
    let streams = Vec::from_iter(streams.filter_map(|path| values.expand(path).ok()));
    let texts = arguments.chain(result_paths(spec)).chain(&streams);
    let name = texts.flat_map(|it| placeholders(it)).find(|name| !sweep.0.contains_key(*name))?;
    let known = Vec::from_iter(sweep.0.keys().map(|it| format!("{{{it}}}"))).join(", ");
    Some(format!(
        "{{{name}}} is not a parameter of the sweep, so every task would get it literally; the placeholders are {known}"
    ))
}

fn placeholder_in_code(spec: &JobSpec, sweep: &Sweep) -> Option<String> {
    let code = arguments(spec).filter(|word| sweep::is_program_text(word));
    let (typed, name) = code.flat_map(|it| placeholders(it)).find_map(|typed| {
        let similar = || sweep.0.keys().find(|name| name.eq_ignore_ascii_case(typed));
        Some((typed, sweep.0.get_key_value(typed).map(|(name, _)| name).or_else(similar)?))
    })?;
    Some(format!(
        "the sweep placeholder {{{typed}}} is not replaced in a shell command or other text with spaces, so the job would get it literally; use the environment variable, as in \"${name}\""
    ))
}

fn placeholder_in_setting(spec: &JobSpec, sweep: &Sweep) -> Option<String> {
    // The other variables are the submitter's own.
    let variables = spec.env.iter().filter(|(name, _)| !name.starts_with("DRIGS_"));
    let variables = variables.map(|(name, value)| (format!("the variable {name}"), value));
    let directory = spec.working_dir.iter().map(|it| (String::from("the working directory"), it));
    variables.chain(directory).find_map(|(place, text)| {
        let (name, _) = sweep.parameters_in(text).next()?;
        Some(format!(
            "the sweep placeholder {{{name}}} is not replaced in {place}, so every task would get it literally; set that in a script, from \"${name}\""
        ))
    })
}

fn formatted_placeholder(spec: &JobSpec, sweep: &Sweep) -> Option<String> {
    let arguments = arguments(spec).filter(|word| !sweep::is_program_text(word));
    let mut parts = arguments.chain(result_paths(spec)).flat_map(|it| sweep::parts(it));
    parts.find_map(|(_, placeholder)| {
        let typed = placeholder?.0;
        let (name, _) = sweep.0.get_key_value(typed.split_once(':')?.0)?;
        Some(format!(
            "{{{typed}}} is not replaced, because a sweep placeholder takes no format; write {{{name}}}, and the values as they should appear"
        ))
    })
}

/// Returns the job's `--artifacts` paths, its `--results` and its `--checkpoint-dir`.
fn result_paths(spec: &JobSpec) -> impl Iterator<Item = &String> {
    let checkpoints = spec.checkpoint.iter().flat_map(|it| &it.dir);
    spec.remote().artifacts.iter().chain(&spec.remote().results).chain(checkpoints)
}

/// Returns the text between braces in `text` that could name a parameter. That leaves out JSON, `{}` and `a{2}`.
fn placeholders(text: &str) -> impl Iterator<Item = &str> {
    let is_name = |name: &&str| {
        name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-')
    };
    sweep::parts(text).filter_map(|(_, placeholder)| Some(placeholder?.0)).filter(is_name)
}

fn split_value(sweep: &Sweep) -> Option<String> {
    let is_unbalanced = |value: &&String| {
        let count = |c: char| value.matches(c).count();
        let pairs = [('[', ']'), ('(', ')'), ('{', '}')];
        let has_open_quote = count('"') % 2 == 1 || value.starts_with('\'') && count('\'') == 1;
        has_open_quote || pairs.into_iter().any(|(open, close)| count(open) != count(close))
    };
    let (name, value) =
        sweep.0.iter().find_map(|(name, all)| Some((name, all.iter().find(is_unbalanced)?)))?;
    Some(format!(
        r"the value `{value}` of the sweep parameter `{name}` has an unmatched bracket or quote; --sweep splits at every comma, so write a comma within a value as `\,`, as in '{name}=[1\,2],[3\,4]'"
    ))
}

/// Returns a warning if sweep values seem to have a wrong separator, as in `1, 2`, `0-4` or `1,2,bs=3`.
fn joined_values(sweep: &Sweep) -> Option<String> {
    sweep.0.iter().find_map(|(name, all)| {
        let starts_parameter = |it: &&String| it.contains('=') && !all[0].contains('=');
        let (value, problem) = if let Some(value) = all.iter().find(|it| it.trim() != it.as_str()) {
            (value, "starts or ends with a space, which the task gets too; write only a comma between values")
        } else if let Some(value) = all.iter().find(starts_parameter) {
            (value, "looks like another parameter; repeat --sweep for each parameter")
        } else {
            let value = all.first().filter(|it| all.len() == 1 && is_list_of_numbers(it))?;
            (value, "is one value, not a list or range; write out each value, with commas between them")
        };
        Some(format!("the value `{value}` of the sweep parameter `{name}` {problem}"))
    })
}

/// Whether `text` looks like `1 2 3`, `{1..5}`, `0.1:0.5` or `0-4`.
fn is_list_of_numbers(text: &str) -> bool {
    let is_number = |it: &str| it.parse::<f64>().is_ok();
    let is_range = text.split_once('-').is_some_and(|(a, b)| is_number(a) && is_number(b));
    let words = text.split("..").flat_map(|it| it.split([' ', ';', ':', '[', ']', '{', '}']));
    let words = Vec::from_iter(words.filter(|it| !it.is_empty()));
    is_range || words.len() > 1 && words.into_iter().all(is_number)
}

/// Returns a warning if an artifact or checkpoint path has a variable or placeholder that DRIGS does not expand, such as `$HOME`.
fn unexpanded_path(spec: &JobSpec) -> Option<String> {
    result_paths(spec).find_map(|path| {
        // With a sweep, `unknown_placeholder` reports the braces.
        let braces = placeholders(path).next().filter(|_| spec.sweep.is_none());
        let symbol = ["$", "%j", "%A", "%a", "%x"].into_iter().find(|it| path.contains(it));
        let symbol = symbol.or(path.starts_with("~/").then_some("~"));
        let text = braces.map(|it| format!("{{{it}}}")).or(symbol.map(String::from))?;
        Some(format!(
            "`{text}` is not expanded in the path `{path}`; only a sweep's {{NAME}} is. Write out the path, or name a directory above it"
        ))
    })
}

/// Returns a warning if one of DRIGS's variables, such as `$DRIGS_CHECKPOINT_DIR`, is in an argument or value that no shell reads.
fn unexpanded_variable(spec: &JobSpec) -> Option<String> {
    let is_shell_code = |index: usize| {
        spec.command[..index].split_last().is_some_and(|(option, before)| {
            option.starts_with('-')
                && option.ends_with('c')
                && before.iter().any(|it| it.ends_with("sh"))
        })
    };
    let arguments = spec.command.iter().enumerate().filter(|(index, _)| !is_shell_code(*index));
    let arguments = arguments.map(|(_, word)| (String::from("an argument"), word));
    let values = spec.env.iter().filter(|(name, _)| !name.starts_with("DRIGS_"));
    let values = values.map(|(name, value)| (format!("the variable {name}"), value));
    arguments.chain(values).filter(|it| !sweep::is_program_text(it.1)).find_map(|(place, text)| {
        let mut names = text.split('$').skip(1).map(|it| it.trim_start_matches(['{', '(']));
        let name = names.find(|it| it.starts_with("DRIGS_"))?;
        let name = name.split(|it: char| !it.is_ascii_alphanumeric() && it != '_').next()?;
        Some(format!(
            "${name} is not expanded in {place}, so the program gets that text; let a shell expand it, as in `-- sh -c 'exec PROGRAM \"${name}\"'`"
        ))
    })
}

fn recursive_pattern(spec: &JobSpec) -> Option<String> {
    // At the end it makes no difference, because a directory is stored with all its contents.
    let path =
        spec.remote().artifacts.iter().find(|it| it.trim_end_matches('/').contains("**/"))?;
    Some(format!(
        "--artifacts: `**` in `{path}` matches exactly one directory, like `*`, so files at other depths are not stored; name the directory above it, or give one pattern for each depth"
    ))
}

fn artifact_list(spec: &JobSpec) -> Option<String> {
    let path = spec.remote().artifacts.iter().find(|it| it.contains(','))?;
    Some(format!(
        "--artifacts: `{path}` is one path with a comma in its name, and the job fails if it does not exist; for several paths, repeat the flag, or give a list in a job file or in Python"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(values: &[&str], command: &[&str]) -> JobSpec {
        let texts = |all: &[&str]| Vec::from_iter(all.iter().map(|it| (*it).to_owned()));
        let sweep = Some(Box::new(Sweep([(String::from("lr"), texts(values))].into())));
        JobSpec { sweep, command: texts(command), ..JobSpec::default() }
    }

    #[track_caller]
    fn check(spec: &JobSpec, start: &str) {
        let all = Vec::from_iter(refusal(spec).into_iter().chain(warnings(spec)));
        assert_eq!(all.len(), usize::from(!start.is_empty()), "{all:?}");
        assert!(all.iter().all(|it| it.starts_with(start)), "{all:?}");
    }

    #[test]
    fn unknown_placeholders_are_found_in_arguments_and_paths() {
        for (word, start) in [
            ("runs/{LR}", "{LR} is not a parameter"),
            ("{lr}/{learning-rate}", "{learning-rate} is not a parameter"),
            ("train --lr {lr}", "the sweep placeholder {lr} is not replaced"),
            ("train --lr {LR}", "the sweep placeholder {LR} is not replaced"),
            ("{lr}{}a{2}${HOME}{\"a\":1}{loss:.2f}", ""),
            ("awk {print} file", ""),
        ] {
            check(&job(&["1"], &["run", word]), start);
        }
        for innocent in [
            &["awk", "{print}"][..],
            &["/bin/python3.12", "-c", "print(f'{lr} {a}')"],
            &["run", "{{name}}"],
        ] {
            check(&job(&["1"], innocent), "");
        }
        check(&job(&["1"], &["python", "train.py", "--out={rl}"]), "{rl} is not a parameter");
        let mut spec = job(&["1"], &["run"]);
        spec.batch.get_or_insert_default().stdio.stdout = Some("{job}-{lr}-{{lr}}.out".into());
        check(&spec, "");
        spec.batch.get_or_insert_default().stdio.stderr = Some("{job}-{{LR}}.err".into());
        check(&spec, "{LR} is not a parameter");
        spec.checkpoint.get_or_insert_default().dir = Some("/ckpt/{rl}".into());
        check(&spec, "{rl} is not a parameter");
        spec.remote_mut().artifacts.push("out/{seed}".into());
        check(&spec, "{seed} is not a parameter");
        check(&JobSpec { sweep: None, ..job(&[], &["run", "{LR}"]) }, "");
    }

    /// Lists are a common sweep value (hydra-ecosystem/hydra#573), and can be nested (lsst/daf_butler#725).
    #[test]
    fn values_that_were_split_inside_brackets_are_found() {
        for (first, second) in
            [("[64", "64]"), ("(0.9", "0.99)"), ("{a:1", "b:2}"), ("\"a", "b\""), ("[[1]", "[2]]")]
        {
            check(&job(&[first, second], &["run"]), &format!("the value `{first}` of"));
        }
        check(&job(&["[64,64]", "f(x)", "\"a\"", "it's"], &["run"]), "");
    }

    #[test]
    fn values_with_other_separators_are_found() {
        for (values, odd) in [
            ("1 2 3", "1 2 3"),
            ("{1..5}", "{1..5}"),
            ("0-4", "0-4"),
            ("0.1:0.5:0.1", "0.1:0.5:0.1"),
            ("a, b", " b"),
            ("1,2,bs=3,4", "bs=3"),
            ("'a,b'", "'a"),
        ] {
            let values = Vec::from_iter(values.split(','));
            check(&job(&values, &["run"]), &format!("the value `{odd}` of"));
        }
        for values in ["1e-3", "-1", "2026-01-31", "a b", "1 2,3 4", "k=1,k=2", "0-4,5-9", "../a"] {
            check(&job(&Vec::from_iter(values.split(',')), &["run"]), "");
        }
    }

    #[test]
    fn placeholders_that_are_not_replaced_are_found() {
        check(&job(&["1"], &["run", "{lr:.2f}"]), "{lr:.2f} is not replaced");
        let mut spec = job(&["1"], &["run"]);
        spec.env.insert("DRIGS_EXPORT_PROMPT".into(), "{lr}".into());
        check(&spec, "");
        spec.working_dir = Some("/runs/{lr}".into());
        check(&spec, "the sweep placeholder {lr} is not replaced in the working directory");
        spec.env.insert("RUN".into(), "lr-{lr}".into());
        check(&spec, "the sweep placeholder {lr} is not replaced in the variable RUN");
    }

    /// d2iq-archive/marathon#3416 and #1828, microsoft/pai#818.
    #[test]
    fn a_variable_that_no_shell_reads_is_found() {
        let spec = |words: &[&str]| JobSpec { sweep: None, ..job(&[], words) };
        let found = "$DRIGS_CHECKPOINT_DIR is not expanded in an argument";
        for (words, start) in [
            (&["sh", "train.sh", "--output_dir", "$DRIGS_CHECKPOINT_DIR"][..], found),
            (&["train", "out=${DRIGS_CHECKPOINT_DIR}/a"], found),
            (&["train", "--out=$HOME/$(DRIGS_CHECKPOINT_DIR)"], found),
            (&["train", "-c", "$DRIGS_CHECKPOINT_DIR"], found),
            (&["sh", "-c", "train \"$1\"", "-", "$DRIGS_CHECKPOINT_DIR"], found),
            (&["sh", "-c", "train $DRIGS_CHECKPOINT_DIR"], ""),
            (&["env", "/bin/bash", "-lc", "./task-$DRIGS_TASK_ID"], ""),
            (&["train", "out=${oc.env:DRIGS_CHECKPOINT_DIR}", "$1"], ""),
            (&["printenv", "DRIGS_CHECKPOINT_DIR"], ""),
        ] {
            check(&spec(words), start);
        }
        let mut spec = spec(&["train"]);
        spec.env.insert("OUT".into(), "$DRIGS_CHECKPOINT_DIR/a".into());
        check(&spec, "$DRIGS_CHECKPOINT_DIR is not expanded in the variable OUT");
    }

    #[test]
    fn lists_and_variables_in_an_artifact_path_are_questioned() {
        for (path, start) in [
            ("out,logs", "--artifacts: `out,logs`"),
            ("out/{task}", "`{task}` is not expanded"),
            ("out/$DRIGS_TASK_ID", "`$` is not expanded"),
            ("slurm-%j.out", "`%j` is not expanded"),
            ("~/out", "`~` is not expanded"),
            ("out/**/*.pt", "--artifacts: `**` in"),
            ("out/**", ""),
            ("out/*.pt", ""),
            ("50%/a~", ""),
        ] {
            let mut spec = JobSpec::default();
            spec.remote_mut().artifacts.push(path.into());
            check(&spec, start);
        }
    }
}
