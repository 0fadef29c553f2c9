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
use crate::api::{Api as _, ErrorReason, SubmitRequest, write_key};
use crate::rpc::level::{HEADER, PATH_SUFFIX};
use crate::rpc::{DESCRIPTORS, samples, server::Services};
use drigs_core::level::{FEATURE_LEVEL, FLOOR};
use drigs_core::model::{JobId, JobSpec, Resume};

#[path = "../../build/levels.rs"]
mod generator;

const TABLE: &str = include_str!("../../../../proto/request-levels.txt");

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
    for level in [FLOOR - 1, FLOOR, FEATURE_LEVEL] {
        let fake = Arc::new(Fake::default());
        let admission = Arc::new(ClientAdmission(fake.clone()));
        let services = Services::default().api_up_to(level, admission.clone(), admission);
        let server = start(any_port().await, services).await;
        let answer = client(&[&server.address]).submit(request(true)).await;
        let expected = if level < FLOOR { Err(Some(ErrorReason::UpgradeNeeded)) } else { Ok(()) };
        assert_eq!(answer.map(drop).map_err(|it| it.reason), expected);
        assert_eq!(fake.requests().len(), usize::from(level >= FLOOR));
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
    let error = api.submit(request(false)).await.unwrap_err();
    assert!(error.message.contains("before 0.7.0 to that release first"), "{error}");
    assert!(fake.requests().is_empty());
}

/// Release 0.7.0 has the header only on some requests, 0.6.0 never has it, and earlier ones have no write key either.
#[tokio::test]
async fn a_client_below_the_floor_is_refused_and_the_previous_release_is_not() {
    let cases: [(&'static [&str], _, _); 4] = [
        (&[HEADER], false, true),
        (&[], true, true),
        (&[HEADER], true, false),
        (&[HEADER, write_key::HEADER], false, false),
    ];
    for (missing, resumes, is_served) in cases {
        let fake = Arc::new(Fake::default());
        let older = from_fn(move |mut request: Request, next: Next| {
            missing.iter().for_each(|name| drop(request.headers_mut().remove(*name)));
            next.run(request)
        });
        let routes = services(fake.clone()).into_routes().into_axum_router().layer(older);
        let server = start(any_port().await, Services::default().mount(routes.into())).await;
        let answer = client(&[&server.address]).submit(request(resumes)).await;
        assert_eq!(fake.requests().len(), usize::from(is_served), "{missing:?}");
        let refusal = answer.err().filter(|it| it.message.contains("install their release"));
        assert_eq!(refusal.is_none(), is_served, "{missing:?}");
    }
}

/// rocicorp/mono#3752: a field was added without raising the protocol's version.
#[test]
fn a_field_without_a_level_fails_the_build() {
    let pool = DescriptorPool::decode(DESCRIPTORS).unwrap();
    let error = |table: String| generator::generate(&pool, &table).unwrap_err();
    assert!(
        error(TABLE.replace(" resume ", " "))
            .starts_with("`drigs.v1.Remote.resume` has no feature level")
    );
    assert!(
        error(format!("{TABLE}32 StreamRequest node"))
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
    expect![[r#"{"33": 3, "34": 2, "35": 1, "36": 6, "base": 571, "hint": 2}"#]]
        .assert_eq(&format!("{counts:?}"));
}
