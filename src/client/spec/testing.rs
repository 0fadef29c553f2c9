//! Generates valid job specs with extreme values from the [field table](super::fields), so that a new field is covered at once.

use std::{collections::BTreeMap, sync::LazyLock};

use proptest::prelude::*;
use serde_json::{Value as Json, json};

use super::{
    Draft, Kind, Span, SubmitContext, keys,
    node::{Node, Value},
    read_file,
};
use drigs_core::model::{
    Batch, Features, Files, JobSpec, NodeRequirements, StdioFiles, Steps, Timestamp,
};

/// The values to try for every key, separated by spaces. A key gets those that it accepts, or the last few if it accepts any text.
const TEXTS: &str = "0 1 2 64 100 1024 65535 65536 100000 1000000 4294967295 9007199254740991 0.001 1.01 1ms 1s 24h 500000000d \
        (?P<a>.) uv.lock {} 1970-01-01T00:00Z aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa \
    1B 1G 1024T ddp any keep stop all never oom exit:255 docker distributed torchrun 8.0 USR1@24h USR1@1ms \
    now+1h 9999-01-01T00:00Z 0-999999 0-1998:2%1 4294967293-4294967295 singleton after:1 aftercorr:1 afternotok:2.4294967295 \
    w[1-1000] 1.0:a=b 0000000000000000000000000000000000000000000000000000000000000000:1 a100:80GB:1 a q /a";
/// The settings that a key may require.
const CONTEXTS: [&str; 11] = [
    "",
    "array: 0-2",
    "resources: {gpus: 1, gpu_memory: 1G}\nretry: 1",
    "runtime: {container: a}",
    "distribution: {world_size: 2}",
    "service: a",
    "service: {name: a, sleep_after: 1m}",
    "notify: end",
    "files_handle: '0000000000000000000000000000000000000000000000000000000000000000:1'",
    "files_handle: '0000000000000000000000000000000000000000000000000000000000000000:1'\nproject: true",
    "git_commit: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa",
];
/// Extremes that a gRPC client can send, although a job file cannot express them.
const NUMBERS: [u64; 7] = [0, 1, 1024, i32::MAX as u64, u32::MAX as u64, i64::MAX as u64, u64::MAX];

/// The accepted settings of each key. Each changes the job.
static SAMPLES: LazyLock<BTreeMap<&str, Vec<Draft>>> = LazyLock::new(|| {
    let context =
        |text| read_file("job", &format!("execution: {{entrypoint: x}}\n{text}")).unwrap();
    let contexts = CONTEXTS.map(context).map(|draft| (finish(draft.clone()).unwrap(), draft));
    let samples = keys().map(|(_, key)| {
        let sample = |node: Node| {
            let mut own = Draft::default();
            (key.read)(&mut own, &node).ok()?;
            contexts.iter().find_map(|(before, context)| {
                let draft = own.clone().over(context.clone());
                (finish(draft.clone())? != *before).then_some(draft)
            })
        };
        let mut all: Vec<Draft> = nodes(key.kind).into_iter().filter_map(sample).collect();
        if all.len() > 24 {
            all.drain(..all.len() - 10);
        }
        (key.path, all)
    });
    // `files` reads the disk. Its archive is in `without_key`.
    samples.filter(|(path, _)| *path != "files").collect()
});

/// Returns a valid spec that combines the samples of a few keys, and may have one number replaced by an extreme.
pub fn any_spec() -> impl Strategy<Value = JobSpec> {
    let sample = (0..SAMPLES.len(), any::<prop::sample::Index>())
        .prop_map(|(key, index)| index.get(SAMPLES.values().nth(key).unwrap()).clone());
    let number =
        prop::option::of((any::<prop::sample::Index>(), prop::sample::select(&NUMBERS[..])));
    (prop::collection::vec(sample, 1..7), without_key(), number).prop_map(
        |(drafts, other, number)| {
            let add = |all: Draft, draft: Draft| {
                Some(draft.over(all.clone()))
                    .filter(|it| finish(it.clone()).is_some())
                    .unwrap_or(all)
            };
            let spec = finish(drafts.into_iter().reduce(add).unwrap()).unwrap();
            let (batch, files) = other;
            let spec = valid(JobSpec { batch, files, ..spec.clone() }).unwrap_or(spec);
            let changed = number.and_then(|(index, number)| {
                with_number(&spec, index.get::<String>(&number_paths(&spec)), number)
            });
            changed.unwrap_or(spec)
        },
    )
}

/// Returns a spec for each sample, and one for each accepted extreme of each number in a spec.
pub fn all_specs() -> Vec<JobSpec> {
    let mut specs: Vec<JobSpec> = SAMPLES.values().flatten().cloned().filter_map(finish).collect();
    let mut paths = BTreeMap::new();
    for spec in &specs {
        number_paths(spec)
            .into_iter()
            .for_each(|path| _ = paths.entry(path).or_insert_with(|| spec.clone()));
    }
    for (path, spec) in paths {
        specs.extend(NUMBERS.into_iter().filter_map(|number| with_number(&spec, &path, number)));
    }
    specs
}

/// Generates the settings that no key sets. The struct literals name every field, so that a new one is not missed.
fn without_key() -> impl Strategy<Value = (Option<Box<Batch>>, Option<Box<Files>>)> {
    let batch = prop::array::uniform12(prop::bool::weighted(0.3)).prop_map(|on| {
        let path = on[0].then(|| "{job:20}".repeat(512));
        Box::new(Batch {
            steps: on[1].then(|| Steps { wrapper: vec![String::new(); 64], signal_steps: on[2] }),
            stdio: StdioFiles {
                stdin: path.clone(),
                stdout: path.clone(),
                stderr: path,
                append: on[3],
                optional: on[4],
            },
            nodes: NodeRequirements {
                exclusive: on[5],
                all_memory: on[6],
                required: on[7].then(|| "a".into()).into_iter().collect(),
                features: vec![Features { all: [String::from("a")].into() }; usize::from(on[8])],
            },
            no_requeue: on[9],
            numbered_tasks: on[10],
            annotations: [(String::from("a"), String::new())].into(),
            needs_owner_token: on[11],
        })
    });
    (prop::option::of(batch), prop::option::weighted(0.1, Just(Box::new(Files::new("a".into())))))
}

fn nodes(kind: Kind) -> Vec<Node> {
    let node = |value| Node { span: Span::new("job"), value };
    let text = |text: &str| node(Value::Text(text.to_owned()));
    let long = ["a".repeat(JobSpec::MAX_NAME), "/".to_owned() + &"a".repeat(4094)];
    let texts = TEXTS.split(' ').chain(long.iter().map(String::as_str)).map(text);
    let list = |item| node(Value::List(vec![item]));
    let table =
        |name: &str, item| node(Value::Table(vec![(name.to_owned(), Span::new("job"), item)]));
    match kind {
        Kind::Bool => vec![text("true"), text("false")],
        Kind::Count
        | Kind::CountUpTo(_)
        | Kind::ByteCount
        | Kind::Number
        | Kind::Text
        | Kind::Named(_) => texts.collect(),
        Kind::TextList | Kind::CountList => texts.map(list).collect(),
        Kind::TextMap | Kind::IntegerMap => {
            texts.flat_map(|it| [table("a", it.clone()), table("/a", it)]).collect()
        }
        Kind::TextListMap => vec![table("a", node(Value::List(texts.collect())))],
    }
}

fn finish(draft: Draft) -> Option<JobSpec> {
    let time_zone = jiff::tz::TimeZone::UTC;
    draft.finish(&SubmitContext { now: Timestamp(0), time_zone, directory: None }).ok()
}

fn valid(spec: JobSpec) -> Option<JobSpec> {
    spec.check().is_ok().then_some(spec)
}

/// Returns the JSON pointers of all numbers in a spec.
fn number_paths(spec: &JobSpec) -> Vec<String> {
    let (mut paths, mut pending) = (Vec::new(), vec![(String::new(), json!(spec))]);
    while let Some((path, value)) = pending.pop() {
        match value {
            Json::Number(_) => paths.push(path),
            Json::Array(items) => {
                pending.extend(items.into_iter().next().map(|it| (path + "/0", it)))
            }
            Json::Object(fields) => {
                pending.extend(fields.into_iter().map(|(name, it)| (format!("{path}/{name}"), it)))
            }
            Json::Null | Json::Bool(_) | Json::String(_) => {}
        }
    }
    paths
}

fn with_number(spec: &JobSpec, path: &str, number: u64) -> Option<JobSpec> {
    let mut json = json!(spec);
    *json.pointer_mut(path)? = json!(number);
    valid(serde_json::from_value(json).ok()?)
}

#[test]
fn every_key_has_a_sample() {
    let missing =
        Vec::from_iter(SAMPLES.iter().filter(|(_, it)| it.is_empty()).map(|(key, _)| key));
    assert!(missing.is_empty(), "add values to TEXTS or CONTEXTS for {missing:?}");
}

#[test]
fn every_field_of_a_spec_is_generated() {
    let specs = all_specs();
    macro_rules! assert_varied {
        ($($field:ident),+) => {
            // `without_key` generates the last two.
            let JobSpec { $($field,)+ batch: _, files: _ } = JobSpec::default();
            $(assert!(specs.iter().any(|spec| spec.$field != $field), stringify!($field));)+
        };
    }
    assert_varied! {
        name, queue, priority, request, layout, backend, command, env, working_dir, container, distribution, checkpoint,
        time_limit, retry, stop, array, dependencies, begin, lost_after, held, labels, preemptible, remote, constraints, sweep,
        notify, project
    }
}
