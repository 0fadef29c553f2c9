//! Tests of the order and the columns of `drigs results`.

use expect_test::expect;
use serde_json::{Value, json};

use super::fake::{Fake, task};
use super::run_on;
use drigs_client::api::TaskView;
use drigs_client::api::results::{Curve, PRIVATE, Point, TaskCurves};
use drigs_core::model::{Results, TaskState};

/// Returns a cluster whose job 14 has one task for each list of values of the curve `name`.
fn sweep(name: &str, tasks: &[&[f64]]) -> Fake {
    let sweep = (0..).zip(tasks).map(|(index, values)| {
        let last = values.last().map(|it| (name.to_owned(), it.to_string()));
        let task = TaskView {
            parameters: [("lr".into(), format!("0.{}", index + 1))].into(),
            results: Some(Results { values: last.into_iter().collect(), error: None }),
            ..task(index, TaskState::Running)
        };
        let points = values.iter().map(|it| Point::new(1.0, *it)).collect();
        let (name, tag) = (name.into(), name.into());
        let curves = vec![Curve { name, tag, axis: "step".into(), points, ..Curve::default() }];
        let curves = TaskCurves { task_id: task.task_id.clone(), curves, ..TaskCurves::default() };
        (task, curves)
    });
    Fake { sweep: sweep.collect(), ..Fake::default() }
}

/// Returns the JSON that a command prints.
fn json_of(fake: &Fake, line: &str) -> Vec<Value> {
    let text = run_on(fake, &format!("{line} -o json"));
    serde_json::from_str(text.split("\n! ").next().unwrap()).unwrap()
}

/// Others sorted only by the last value (mlflow/mlflow#1422, aimhubio/aim#1971, clearml/clearml#31), or ranked NaN as zero
/// (microsoft/nni#2775).
#[test]
fn tasks_are_ranked_by_their_best_finite_value() {
    let (nan, infinity) = (f64::NAN, f64::INFINITY);
    let fake = sweep(
        "loss",
        &[&[nan, nan], &[3.0, 0.5, 2.0], &[1.0], &[nan, 10.0, 0.75, infinity, -infinity], &[]],
    );
    expect![[r#"
        TASK  min(loss)  lr   loss  STATE    TIME
        14.1  0.5        0.2  2     RUNNING  1m1s
        14.3  0.75       0.4  -inf  RUNNING  1m1s
        14.2  1          0.3  1     RUNNING  1m1s
        14.0  -          0.1  NaN   RUNNING  1m1s
        14.4  -          0.5  -     RUNNING  1m1s
    "#]]
    .assert_eq(&run_on(&fake, "results 14 --sort-min loss"));
    expect![[r#"
        task_id,lr,loss,status,seconds,max(loss)
        14.3,0.4,'-inf,RUNNING,61,10
        14.1,0.2,2,RUNNING,61,3
        14.2,0.3,1,RUNNING,61,1
        14.0,0.1,NaN,RUNNING,61,
        14.4,0.5,,RUNNING,61,
    "#]]
    .assert_eq(&run_on(&fake, "results 14 --sort-max loss -o csv"));
    let mut ranked = json_of(&fake, "results 14 --sort-min loss").swap_remove(0);
    let best =
        json!({"name": "loss", "mode": "min", "value": 0.5, "is_last": false, "error": null});
    assert_eq!(ranked.as_object_mut().unwrap().remove("best"), Some(best));
    assert_eq!(ranked, json_of(&fake, "results 14")[1]);
}

#[test]
fn a_rank_that_may_be_wrong_gets_a_warning() {
    let mut fake = sweep("loss", &[&[0.1], &[0.3], &[0.2], &[0.4], &[], &[]]);
    fake.sweep[0].1.curves.clear();
    fake.sweep[2].1.curves.clear();
    fake.sweep[0].1.error = Some("the read timed out".into());
    fake.sweep[1].1.error = Some("an earlier attempt's log is unavailable".into());
    fake.sweep[4].0.results.as_mut().unwrap().error = Some(PRIVATE.into());
    fake.sweep[5].0.attempt = 0;
    expect![[r#"
        TASK  min(loss)  lr   loss  STATE    TIME
        14.2  0.2        0.3  0.2   RUNNING  1m1s
        14.1  0.3        0.2  0.3   RUNNING  1m1s
        14.3  0.4        0.4  0.4   RUNNING  1m1s
        14.0  -          0.1  0.1   RUNNING  1m1s
        14.4  -          0.5  -     RUNNING  1m1s
        14.5  -          0.6  -     RUNNING  1m1s
        ! drigs: warning: the results are private
        ! drigs: warning: the rank of task 14.0 may be wrong: the read timed out
        ! drigs: warning: the rank of task 14.1 may be wrong: an earlier attempt's log is unavailable
        ! drigs: warning: the last value counts for 1 task without a curve `loss`: 14.2
    "#]].assert_eq(&run_on(&fake, "results 14 --sort-min loss"));
    assert_eq!(fake.calls.lock().unwrap().last().unwrap(), "curves [0, 1, 2, 3]");
    let ranked = json_of(&fake, "results 14 --sort-min loss");
    assert_eq!(ranked[0]["best"]["is_last"], true);
    assert_eq!(ranked[3]["best"]["error"], "the read timed out");
}

#[test]
fn a_large_sweep_is_ranked_as_a_whole() {
    let values = Vec::from_iter((0..70).map(|it| [f64::from(it), 0.0]));
    let fake = sweep("top1", &Vec::from_iter(values.iter().map(|it| it.as_slice())));
    let ranked = json_of(&fake, "results 14 --sort-max top1");
    assert!(ranked.iter().map(|it| it["index"].as_u64().unwrap()).eq((0..70).rev()));
}

/// A name with punctuation could not be used in a query (mlflow/mlflow#1941).
#[test]
fn any_name_can_be_chosen_and_stays_text() {
    let name = "=SUM(A1), <b>é: $x^2$/1";
    let mut fake = sweep(name, &[&[2.0], &[-1.0, 3.0]]);
    fake.sweep[0].0.results.as_mut().unwrap().values.insert(format!("min({name})"), "7".into());
    let line = format!("results 14 --sort-min '{name}' --column '{name}' --column lr --column lr");
    expect![[r#"
        task_id,"'=SUM(A1), <b>é: $x^2$/1",lr,status,seconds,"best.min(=SUM(A1), <b>é: $x^2$/1)"
        14.1,3,0.2,RUNNING,61,-1
        14.0,2,0.1,RUNNING,61,2
    "#]]
    .assert_eq(&run_on(&fake, &format!("{line} -o csv")));
    let chosen = json_of(&fake, &format!("results 14 --sort lr --column '{name}'")).swap_remove(0);
    assert_eq!((&chosen["numbers"], &chosen["parameters"]), (&json!({name: 2}), &Value::Null));
}

#[test]
fn a_wrong_name_or_combination_is_refused() {
    let fake = sweep("val/loss", &[&[1.0]]);
    let flags = [
        "--sort-min loss",
        "--column lr,val/loss",
        "--sort-min a --sort-max a",
        "--sort-max a -r",
        "--column lr --curves",
    ];
    expect![[r#"
        ! drigs: --sort-min: no task has a curve or result `loss`; choose one of: val/loss
        exit 2
        ! drigs: --column: no task has a result or parameter `lr,val/loss`; choose one of: lr, val/loss
        exit 2
        usage: the argument '--sort-min <KEY>' cannot be used with '--sort-max <KEY>'
        usage: the argument '--sort-max <KEY>' cannot be used with '--reverse'
        usage: the argument '--column <KEY>' cannot be used with '--curves'
    "#]].assert_eq(&flags.map(|it| run_on(&fake, &format!("results 14 {it}"))).concat());
}
