//! Job files and traces as users write them give the result of their clean form, or an error that names the cause.

mod progress;

use std::fs;

use drigs_client::spec;
use drigs_core::model::{Bytes, JobId, JobSpec, Millis, TaskState, Timestamp};
use drigs_core::replay;

use crate::lab::{Lab, wait_until};

const JOB: &str =
    "name: a\nresources: {gpus: 1, memory: 16G}\ntime_limit: 4h\nexecution: {entrypoint: env}\n";
const TRACE: &str = "job_id,num_gpu,submit_time,model_name,duration\n0,1,0,resnet,600000\n1,2,1000,bert large,1200000\n";

fn job(text: &str) -> Result<JobSpec, String> {
    let around = spec::SubmitContext {
        now: Timestamp(0),
        time_zone: jiff::tz::TimeZone::UTC,
        directory: None,
    };
    spec::read_file("job.yaml", text)
        .and_then(|draft| draft.finish(&around))
        .map_err(|fault| fault.to_string())
}

fn url(lab: &Lab, path: &str) -> String {
    format!("http://{}{path}", lab.flag("controller-1", "--http"))
}

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn forms_of_a_job_file_give_the_same_job() {
    let clean = job(JOB).unwrap();
    assert_eq!(
        (clean.request.memory, clean.time_limit),
        (Bytes::from_gib(16), Some(Millis::from_hours(4)))
    );
    let forms = [
        JOB.replace('\n', "\r"),
        JOB.replace('\n', "\r\n"),
        format!("```yaml\n{JOB}```\n"),
        format!("---\n{JOB}---\n"),
        format!("x-defaults: &d {{gpus: 1}}\n{}", JOB.replace("gpus: 1", "<<: *d")),
        format!("{JOB}hold: \"false\""),
        JOB.replace("gpus: 1", "gpus: 1.0"),
        JOB.replace("16G", "16Gi"),
        JOB.replace("16G", "17179869184"),
        JOB.replace("16G", "1.7179869184e10"),
        JOB.replace("4h", "4 hours"),
    ];
    for text in forms {
        assert_eq!(job(&text).as_ref(), Ok(&clean), "{text}");
    }
    assert_eq!(
        job(&JOB.replace("memory: 16G", "memory_bytes: 16")).unwrap().request.memory,
        Bytes(16)
    );
}

#[test]
fn errors_in_job_files_name_the_cause() {
    let cases = [
        (
            JOB.replace("16G", "16"),
            "job.yaml:2:30: `16` has no unit, so it means 16 bytes; did you mean 16G?",
        ),
        (JOB.replace("memory: 16G", "gpu_memory: 8000"), "did you mean 8000M?"),
        (format!("{JOB}runtime: {{container: a, shm_size: 0.5}}"), "did you mean 0.5G?"),
        (format!("{JOB}---\n{JOB}"), "contains several YAML documents"),
        (JOB.replace(": 4h", ":\u{a0}4h"), "job.yaml:3: the line contains a no-break space"),
        (format!("// note\n{JOB}"), "job.yaml:1: JSON and YAML have no `//`"),
        (JOB.replace("name", "NAME"), "did you mean `name`?"),
    ];
    for (text, cause) in cases {
        let error = job(&text).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn forms_of_a_trace_give_the_same_jobs() {
    let clean = replay::read(TRACE).unwrap();
    assert_eq!((clean.jobs.len(), clean.jobs[1].run_times[0]), (2, Millis(1_200_000)));
    let (header, rows) = TRACE.split_once('\n').unwrap();
    let forms = [
        format!("{}\n{rows}", header.to_uppercase().replace('_', " ")),
        format!("{header}\n   \n{rows},,,,\n"),
        format!("Jobs of May\nExported,today\n\n{TRACE}"),
        format!("sep=;\n{}", TRACE.replace(',', ";").replace("000\n", "000,0\n")),
        format!("\"{}\"", TRACE.trim().replace(',', "\",\"").replace('\n', "\"\n\"")),
        TRACE.replace(',', "\t"),
        TRACE.replace('\n', ",\r"),
        TRACE.replace(",2,", ",2.0,").replace("600000", "6E+05"),
    ];
    for text in forms {
        assert_eq!(replay::read(&text).as_ref(), Ok(&clean), "{text}");
    }
}

#[test]
fn errors_in_traces_name_the_cause() {
    let cases = [
        (TRACE.replace("1000,", "1.000,"), "line 3: submit_time `1.000` is ambiguous"),
        (format!("Title\n{TRACE}\nTotal,3,1000,,1800000"), "line 6: this is a row of totals"),
        (TRACE.replace(",2,", ",,"), "line 3: num_gpu is empty"),
        (TRACE.replace("job_id", "Duration"), "line 1: several columns are named `duration`"),
        (TRACE.replace("num_gpu", "cards"), "line 1: unknown CSV columns: job_id, cards,"),
        (String::from("[{}]"), "line 1: this is a JSON array"),
    ];
    for (text, cause) in cases {
        let error = replay::read(&text).unwrap_err().to_string();
        assert!(error.starts_with(cause), "{error}");
    }
}

#[test]
fn an_entrypoint_string_runs_all_its_commands_and_a_list_never_uses_a_shell() {
    let lab = Lab::start(&["--workers", "1"]);
    let cases = [
        ("execution:\n  entrypoint: echo one && echo two", "one\ntwo\n", TaskState::Completed),
        (
            "execution:\n  entrypoint: |\n    echo one\n    false\n    echo two",
            "one\n",
            TaskState::Failed,
        ),
        (
            r#"{"execution": {"entrypoint": "echo one | tr", "args": ["o", "*"]}}"#,
            "*ne\n",
            TaskState::Completed,
        ),
        (
            r#"{"execution": {"entrypoint": ["echo", "&&", "$HOME"]}}"#,
            "&& $HOME\n",
            TaskState::Completed,
        ),
    ];
    let file = lab.dir.path().join("job.yaml");
    for ((text, output, state), first_id) in cases.into_iter().zip((1..).step_by(2)) {
        fs::write(&file, text).unwrap();
        lab.run_ok(&["submit", file.to_str().unwrap()]);
        ureq::post(url(&lab, "/v1/jobs"))
            .header("x-api-key", &lab.token)
            .content_type("application/yaml")
            .send(text)
            .unwrap();
        for id in [JobId(first_id), JobId(first_id + 1)] {
            lab.wait_for_state(id, state);
            assert_eq!(lab.run_ok(&["logs", &id.to_string()]), output, "{text}");
            assert_eq!(lab.job(id).job.name, "echo");
        }
    }
    let shown = lab.run_ok(&["inspect", "1"]);
    assert!(
        shown.contains("Command      echo one && echo two\n") && shown.contains("Umask"),
        "{shown}"
    );
    assert!(!shown.contains("DRIGS_"), "{shown}");
}

#[test]
fn the_command_line_reads_utf16_and_prints_unambiguous_values() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "1"]);
    let file = lab.dir.path().join("trace.CSV");
    let [clean, saved_by_excel] = [TRACE.into(), utf16(TRACE)].map(|bytes| {
        fs::write(&file, bytes).unwrap();
        lab.run_ok(&["simulate", file.to_str().unwrap(), "--cluster", "1x4xV100"])
    });
    assert_eq!(saved_by_excel, clean);

    lab.run_ok(&["submit", "-W", "-J", "=1+1", "--", "true"]);
    for command in [&["jobs", "-a", "-o", "csv"][..], &["usage", "--by", "name", "-o", "csv"]] {
        let csv = lab.run_ok(command);
        assert!(csv.contains("'=1+1,"), "{csv}");
    }

    let next_year = jiff::Timestamp::now() + jiff::SignedDuration::from_hours(370 * 24);
    let start = next_year.strftime("%Y-%m-%d 14:30").to_string();
    lab.run_ok(&["submit", "--begin", &start, "--", "true"]);
    lab.wait_for_feature_level();
    lab.run_ok(&[
        "reservation",
        "create",
        "demo",
        "--workers",
        "worker-1",
        "--users",
        "ann",
        "--from",
        &start,
        "--for",
        "2h",
    ]);
    for shown in [lab.run_ok(&["inspect", "2"]), lab.run_ok(&["reservation", "list"])] {
        assert!(shown.contains(&start), "{shown}");
    }

    let follower = lab.leader() % 3 + 1;
    lab.kill(&format!("controller-{follower}"));
    wait_until("the unreachable controller has neither APPLIED nor LAG", || {
        let status = crate::lab::text(&lab.drigs(&["cluster", "status"]));
        status.lines().any(|row| row.split_whitespace().skip(3).take(3).eq(["no", "-", "-"]))
    });
}
