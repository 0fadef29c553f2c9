//! A controller honours every option of a request, or the request is refused.

use std::sync::Arc;

use axum::{
    extract::Request,
    middleware::{Next, from_fn},
};
use expect_test::expect;
use prost_reflect::{self, DescriptorPool};
use tonic::Status;

use super::fake::{ClientAdmission, Fake, any_port, client, services, start};
use crate::api::{Api as _, Call, ErrorReason, Method, SubmitRequest};
use crate::rpc::level::{PATH_SUFFIX, Requirement};
use crate::rpc::{DESCRIPTORS, convert::encode_call, samples, server::Services};
use drigs_core::level::{FEATURE_LEVEL, RESUME_AND_GRANTS};
use drigs_core::model::{JobId, JobSpec, Resume};
use drigs_core::state::spec_level;

#[path = "../../build/levels.rs"]
mod generator;

const TABLE: &str = include_str!("../../../../proto/request-levels.txt");
/// The feature level of the first release.
const OLDEST: u32 = 7;

fn request(resumes: bool) -> SubmitRequest {
    let mut spec = JobSpec::default();
    if resumes {
        spec.remote_mut().resume = Some(Resume { job: JobId(1), task: None });
    }
    SubmitRequest { spec, ..samples::submit() }
}

/// etcd-io/etcd#6579, typedb/typedb#7626: an older server ignores a newer client's options.
#[tokio::test]
async fn a_controller_refuses_only_the_levels_above_its_own() {
    for level in [OLDEST, RESUME_AND_GRANTS - 1, RESUME_AND_GRANTS, FEATURE_LEVEL] {
        let fake = Arc::new(Fake::default());
        let admission = Arc::new(ClientAdmission(fake.clone()));
        let server = start(
            any_port().await,
            Services::default().api_up_to(level, admission.clone(), admission),
        )
        .await;
        let api = client(&[&server.address]);
        api.submit(request(false)).await.unwrap();
        let answer = api.submit(request(true)).await;
        assert_eq!(fake.requests().len(), if level < RESUME_AND_GRANTS { 1 } else { 2 });
        if level < RESUME_AND_GRANTS {
            let error = answer.unwrap_err();
            assert_eq!(error.reason, Some(ErrorReason::UpgradeNeeded));
            assert!(
                error.message.starts_with("a request with `resume` needs feature level 25"),
                "{error}"
            );
            let batch = api.submit_batch(vec![request(true), request(false)]).await;
            assert_eq!(batch, Ok(vec![Err(error), Ok(samples::submitted())]));
        }
    }
}

#[tokio::test]
async fn a_release_without_the_check_does_not_get_the_request() {
    let fake = Arc::new(Fake::default());
    let older = from_fn(async |request: Request, next: Next| {
        match request.uri().path().ends_with(PATH_SUFFIX) {
            true => Status::unimplemented("").into_http(),
            false => next.run(request).await,
        }
    });
    let routes = services(fake.clone()).into_routes().into_axum_router().layer(older);
    let server = start(any_port().await, Services::default().mount(routes.into())).await;
    let api = client(&[&server.address]);
    assert_eq!(
        api.submit(request(true)).await.unwrap_err().reason,
        Some(ErrorReason::UpgradeNeeded)
    );
    assert_eq!(fake.requests(), ["cluster"]);
    assert_eq!(api.submit(request(false)).await, Ok(samples::submitted()));
}

/// The samples set every key of a job file. A job's level must be the same for its request and for the Raft log.
#[test]
fn every_job_option_has_one_level() {
    for mut spec in crate::spec::testing::all_specs() {
        // These are the table's hints.
        spec.notify = None;
        spec.take_added_files();
        spec.remove_build_hints();
        spec.remove_origin_details();
        spec.project.take_if(|it| !it.affects_run());
        let body = encode_call(Call::Submit {
            request: SubmitRequest { spec: spec.clone(), ..samples::submit() },
        });
        let needed = Requirement::of(Method::Submit, &body).map_or(OLDEST, |it| it.level);
        assert_eq!(needed, spec_level(&spec).max(OLDEST), "{spec:?}");
    }
}

/// rocicorp/mono#3752: a field was added without raising the protocol's version.
#[test]
fn a_field_without_a_level_fails_the_build() {
    let pool = DescriptorPool::decode(DESCRIPTORS).unwrap();
    let error = |table: String| generator::generate(&pool, &table).unwrap_err();
    assert!(
        error(TABLE.replace(" resume\n", "\n"))
            .starts_with("`drigs.v1.Remote.resume` has no feature level")
    );
    assert!(
        error(format!("{TABLE}26 StreamRequest node"))
            .contains("would ignore `drigs.v1.StreamRequest.node`")
    );
}

/// If this fails, give the new field a new level. Raise the number of `base` only for a new message, and that of `hint` only for a
/// field whose loss changes nothing that the user has asked for.
#[test]
fn no_field_is_added_to_a_released_level() {
    let mut counts = std::collections::BTreeMap::<_, usize>::new();
    for (level, names) in
        TABLE.lines().filter(|it| !it.starts_with('#')).filter_map(|it| it.split_once(' '))
    {
        assert!(level.parse().unwrap_or(0) <= FEATURE_LEVEL, "{names}");
        *counts.entry(level).or_default() += names.split_whitespace().count() - 1;
    }
    expect![[r#"{"10": 10, "11": 2, "14": 5, "15": 6, "16": 5, "18": 2, "19": 4, "20": 2, "25": 2, "27": 4, "28": 6, "29": 3, "31": 1, "8": 1, "9": 11, "base": 493, "hint": 12}"#]].assert_eq(&format!("{counts:?}"));
}
