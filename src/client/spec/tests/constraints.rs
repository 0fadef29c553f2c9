//! Conditions, excluded workers and sweeps in flags, job files and scripts.

use crate::spec::{Draft, Span, SpecFlags, SubmitContext, read_file, read_script, to_job_file};
use drigs_core::model::{JobSpec, Timestamp};

fn finish(draft: Draft) -> Result<JobSpec, String> {
    let context =
        SubmitContext { now: Timestamp(0), time_zone: jiff::tz::TimeZone::UTC, directory: None };
    draft.finish(&context).map_err(|error| error.to_string())
}

fn flags(line: &str) -> Result<Draft, String> {
    let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
    let flags = SpecFlags::from_directive(&words, &Span::new("line"));
    let draft = flags.and_then(|flags| flags.into_draft(&|_| None, Span::new));
    Ok(Draft { command: Some(vec!["true".into()]), ..draft.map_err(|error| error.to_string())? })
}

#[test]
fn flags_files_and_scripts_give_the_same_constraints() {
    let list = "afterok:1:2_3,after:4:5.6,aftercorr:7,singleton,8.9";
    let spec = finish(flags(&format!("-d {list} -x g[1-2]")).unwrap()).unwrap();
    let expected = "afterok:1 afterok:2.3 after:4 after:5.6 aftercorr:7 singleton afterok:8.9";
    assert_eq!(spec.dependency_texts().collect::<Vec<_>>().join(" "), expected);
    assert_eq!(spec.constraints().exclude, ["g1".into(), "g2".into()].into());

    let text = format!("#!/bin/sh\n#DRIGS --dependency={list} --exclude=g[1-2]\ntrue\n");
    let script = read_script("job.sh", &text, &[], &|_| None).unwrap();
    assert_eq!(finish(script.draft.clone()).unwrap().constraints, spec.constraints);
    let overridden = finish(flags("-d 3").unwrap().over(script.draft)).unwrap();
    assert_eq!(overridden.dependency_texts().collect::<Vec<_>>(), ["afterok:3"]);

    let file = read_file("job.json", &to_job_file(&spec).to_string()).unwrap();
    assert_eq!(finish(file).unwrap(), spec);
}

#[test]
fn a_sweep_is_an_array_whose_values_stay_as_typed() {
    let file = "sweep: {lr: [0.10, 1e-3], seed: [007, no]}\nmax_running: 3\nexecution:\n  entrypoint: python3 t.py {lr}";
    let spec = finish(read_file("job.yaml", file).unwrap()).unwrap();
    let from_flags =
        finish(flags("--sweep seed=007,no --sweep lr=0.10,1e-3 -a 0-3%3").unwrap()).unwrap();
    assert_eq!((&spec.sweep, &spec.array), (&from_flags.sweep, &from_flags.array));
    assert_eq!(spec.sweep.as_ref().unwrap().command(&spec.command, 0), ["python3", "t.py", "0.10"]);
    assert_eq!(
        finish(read_file("job.json", &to_job_file(&spec).to_string()).unwrap()).unwrap(),
        spec
    );
}

#[test]
fn sweep_values_in_paths_are_checked() {
    let spec = |line: &str| flags(line).and_then(finish);
    spec("--sweep a=1,/b --artifacts runs/{a}").unwrap();
    spec("--sweep a=1,.. --checkpoint-dir /runs/{a}").unwrap();
    for (line, problem) in [
        (String::from("--sweep a=1,x/.. --artifacts runs/{a}"), "must stay inside"),
        (String::from("--sweep a=1,/x --checkpoint-sync --checkpoint-dir {a}"), "must stay inside"),
        (format!("--sweep a={} --artifacts {{a}}{{a}}", "x".repeat(3000)), "limit of 4095 bytes"),
    ] {
        assert!(spec(&line).unwrap_err().contains(problem), "{line:.80}");
    }
    let sweep = spec("--sweep a=1,2 --sweep b=x,y").unwrap();
    let dirs = ["/c", "/c/{a}", "/c/{a}-{b}"].map(|dir| sweep.task_dir(dir, 2));
    assert_eq!(dirs, ["/c/2", "/c/2/2", "/c/2-x"]);
}

#[test]
fn invalid_values_are_explained() {
    let values = vec!["1"; 1001].join(",");
    let too_many = format!("--sweep a={values} --sweep b={values}");
    let too_large = format!("--sweep a={}", "x".repeat(70_000));
    let lines = [
        "-d aftercorr:1.2",
        "-d after:0",
        "-d singleton,singleton",
        "-d singleton:1",
        "-x g[1-",
        "-a 0.1,0.01",
        "--sweep 0.1,0.01",
        "--sweep l-r=1",
        "--sweep a=1 --sweep a=2",
        "--sweep a=1 -e a=2",
        "--sweep a=1,2 -a 0-2",
        "--max-running 2",
        &too_many,
        &too_large,
    ];
    let errors = lines.map(|line| flags(line).and_then(finish).unwrap_err() + "\n");
    expect_test::expect![[r#"
        line: --dependency: `1.2` in `aftercorr:1.2` is not a job id (a number such as 12)
        --dependency: there is no job 0; job ids start at 1
        --dependency: singleton is listed twice
        line: --dependency: `singleton:1` is not a dependency (such as afterok:12:13, afterany:14.2, afternotok:15, after:16, aftercorr:17 or singleton)
        line: --exclude: `g[1-` is not a list of at most 1000 workers (such as gpu1,gpu2 or gpu[1-4])
        line: --array: `0.1,0.01` is not an array of tasks (such as 0-99, 1,5,9 or 0-99%4); for values other than task indices, use --sweep NAME=VALUE,VALUE
        line: --sweep: `0.1,0.01` is not NAME=VALUE,VALUE (such as lr=0.1,0.01)
        --sweep: "l-r" is not a parameter name; use letters, digits and `_`, not starting with a digit or DRIGS_
        --sweep: `a` is given twice; list all its values at once
        --sweep: `a` is also an environment variable or secret of the job; give the sweep parameter another name
        --array: the array index 2 is too high: the sweep has only the tasks 0-1; use lower indices in --array, or omit them to run the whole sweep
        --max-running: a limit on concurrent tasks requires an array (--array) or a sweep (--sweep)
        --sweep: the sweep's 1002001 combinations of parameter values exceed the limit of 1000000 tasks (one task per combination)
        --sweep: 68.3K exceeds the limit of 64K
    "#]].assert_eq(&errors.concat());
}
