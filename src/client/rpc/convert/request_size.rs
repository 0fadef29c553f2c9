//! Limits the size of an API request before it is decoded. Two bytes of protobuf can take 64 bytes of memory.

use bytes::Bytes;
use prost::Message;

use super::{failure::too_large, wire::Malformed};
use crate::api::{ApiError, ErrorKind, Method, SubmitRequest};
use drigs_core::model::JobSpec;

/// Maximum size of a request in bytes, without the archive of a job's files. Any valid job fits.
const MAX_REQUEST: usize = JobSpec::MAX_SIZE + JobSpec::MAX_SIZE / 8;

/// The way to the archive in a `SubmitRequest`. Decoding skips all other fields.
#[derive(Message)]
struct Submission {
    #[prost(message, tag = "1")]
    spec: Option<Spec>,
    #[prost(message, tag = "7")]
    remote_spec: Option<Spec>,
    #[prost(message, tag = "84")]
    batch_spec: Option<Spec>,
    #[prost(message, tag = "175")]
    exact_spec: Option<Spec>,
    #[prost(message, tag = "180")]
    project_spec: Option<Spec>,
}

#[derive(Message)]
struct Spec {
    #[prost(message, tag = "23")]
    files: Option<Files>,
}

#[derive(Message)]
struct Files {
    #[prost(bytes = "bytes", tag = "1")]
    packed: Bytes,
}

/// A `SubmitBatchRequest` whose jobs are not decoded. An empty one takes two bytes, and kilobytes of memory.
#[derive(Message)]
struct Batch {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    requests: Vec<Bytes>,
}

pub(crate) fn check_request_size(method: Method, request: &Bytes) -> Result<(), ApiError> {
    let mut size = request.len();
    if size > MAX_REQUEST && method == Method::Submit {
        let Submission { spec, remote_spec, batch_spec, exact_spec, project_spec } =
            Message::decode(request.clone()).map_err(Malformed::from)?;
        let spec = project_spec.or(exact_spec).or(batch_spec).or(remote_spec).or(spec);
        let files = spec.and_then(|spec| spec.files);
        size -= files.map_or(0, |files| files.packed.len());
    }
    if size > MAX_REQUEST {
        return Err(ApiError::new(ErrorKind::Invalid, too_large(size, MAX_REQUEST)));
    }
    if method == Method::SubmitBatch {
        let Batch { requests } = Message::decode(request.clone()).map_err(Malformed::from)?;
        SubmitRequest::check_batch(requests.len())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Call;
    use crate::rpc::{convert::encode_call, samples};
    use drigs_core::model::Files;

    fn check(spec: JobSpec) -> Result<(), ApiError> {
        let request = SubmitRequest { spec, ..samples::submit() };
        check_request_size(Method::Submit, &encode_call(Call::Submit { request }))
    }

    #[test]
    fn the_jobs_of_a_batch_are_counted_before_they_are_decoded() {
        let check = |jobs| check_request_size(Method::SubmitBatch, &[10, 0].repeat(jobs).into());
        assert_eq!(check(500), Ok(()));
        assert!(check(500_000).unwrap_err().message.contains("the limit is 500"));
    }

    #[test]
    fn the_largest_job_fits_with_its_archive_and_a_larger_one_is_not_decoded() {
        let files = Some(Box::new(Files::new(vec![0; Files::MAX_SIZE.0 as usize].into())));
        // Entries of this length have the most overhead in protobuf, compared with JSON.
        let env = (0..7600).map(|number| (format!("A{number:04}"), "x".repeat(126))).collect();
        let mut spec = JobSpec { files, env, ..JobSpec::default() };
        let changes: [fn(&mut JobSpec); 3] = [
            |_| (),
            |spec| spec.remote_mut().ports.push(1),
            |spec| spec.batch_mut().no_requeue = true,
        ];
        for change in changes {
            change(&mut spec);
            assert_eq!(spec.check(), Ok(()));
            assert_eq!(check(spec.clone()), Ok(()));
        }
        spec.command.resize(100_000, String::new());
        assert!(check(spec).unwrap_err().message.ends_with("the limit is 1179648 bytes"));
    }
}
