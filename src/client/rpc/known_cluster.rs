//! Keeps a login with the newest cluster of its lab that it has seen, as a fencing token does.
//!
//! A request's [`HEADER`] names that cluster. A controller of an older one refuses the request, unless the newer one has given way.
//! Otherwise the response names the controller's cluster. `python/drigs/login.py` shares the format and the file.

use std::{fs, io, path::PathBuf, sync::Arc};

use axum::{
    Router,
    extract::Request,
    http::{self, HeaderValue},
    middleware::{Next, from_fn},
    response::Response,
};
use parking_lot::Mutex;
use tonic::body::Body;
use tower::{ServiceExt as _, service_fn, util::BoxCloneSyncService};

use crate::{api::ApiError, durable, telemetry::print_stderr};
use drigs_core::model::{Lineage, Timestamp};

type Channel<E> = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, E>;

/// Its value is `REBUILT_AT REBUILDS CLUSTER_ID`, or `refused` in a response.
pub const HEADER: &str = "drigs-known-cluster";

/// Returns the cluster that a client is to remember, given the one that it knows, or refuses the client.
pub type Check = Arc<dyn Fn(Lineage) -> Result<Lineage, ApiError> + Send + Sync>;

#[derive(Debug)]
pub struct KnownCluster {
    file: PathBuf,
    /// The default until the client has seen a rebuilt cluster.
    lineage: Mutex<Lineage>,
    last_warning: Mutex<String>,
}

impl KnownCluster {
    /// # Errors
    /// The file exists, and is unreadable or damaged.
    pub fn load(file: PathBuf) -> io::Result<KnownCluster> {
        let lineage = match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Lineage::default(),
            read => decode(&read?).ok_or(io::ErrorKind::InvalidData)?,
        };
        Ok(KnownCluster { file, lineage: Mutex::new(lineage), last_warning: Mutex::default() })
    }

    pub fn header(&self) -> HeaderValue {
        encode(&self.lineage.lock())
    }

    pub(super) fn attach<E: 'static>(self: Arc<Self>, channel: Channel<E>) -> Channel<E> {
        BoxCloneSyncService::new(service_fn(move |mut request: http::Request<Body>| {
            let (this, sent) = (self.clone(), self.lineage.lock().clone());
            request.headers_mut().insert(HEADER, encode(&sent));
            let observe = move |response: &http::Response<Body>| {
                // The gRPC library's own errors, such as a timeout, name no cluster.
                let answer = response.headers().get(HEADER);
                if answer.is_some() || !response.headers().contains_key("grpc-status") {
                    this.observe(&sent, answer);
                }
            };
            futures::TryFutureExt::inspect_ok(channel.clone().oneshot(request), observe)
        }))
    }

    fn observe(&self, sent: &Lineage, answer: Option<&HeaderValue>) {
        let (id, mut known) = (&sent.cluster_id, self.lineage.lock());
        if answer.is_none() && !id.is_empty() {
            self.warn(format!(
                "this lab was rebuilt as cluster {id}, but an older controller has answered, which may lack your recent work; see `drigs status`"
            ));
        }
        let Some(answer) = answer.and_then(|it| decode(it.as_bytes())) else { return };
        // A late response must not undo what another request or process has learned since.
        let replaces = |old: &Lineage| answer != *old && (old == sent || answer.is_newer_than(old));
        if !replaces(&known) {
            return;
        }
        if known.is_newer_than(&answer) {
            self.warn(format!(
                "cluster {id}, which you used before, has given way to cluster {}; what only it had was set aside",
                answer.cluster_id
            ));
        }
        if fs::read(&self.file).ok().and_then(|it| decode(&it)).as_ref().is_none_or(replaces)
            && let Err(error) = durable::replace(&self.file, encode(&answer).as_bytes(), 0o644)
        {
            self.warn(format!(
                "cannot save the lab's current cluster in {}: {error}",
                self.file.display()
            ));
        }
        *known = answer;
    }

    fn warn(&self, text: String) {
        if std::mem::replace(&mut *self.last_warning.lock(), text.clone()) != text {
            print_stderr(format_args!("drigs: warning: {text}"));
        }
    }
}

/// Applies `check` to each request that has the [`HEADER`].
pub fn guard(routes: Router, check: Option<Check>, refuse: fn(ApiError) -> Response) -> Router {
    let Some(check) = check else { return routes };
    routes.layer(from_fn(move |request: Request, next: Next| {
        let checked =
            request.headers().get(HEADER).and_then(|it| decode(it.as_bytes())).map(&*check);
        async move {
            let (mut response, value) = match checked {
                None => return next.run(request).await,
                Some(Ok(own)) => (next.run(request).await, encode(&own)),
                Some(Err(error)) => (refuse(error), HeaderValue::from_static("refused")),
            };
            response.headers_mut().insert(HEADER, value);
            response
        }
    }))
}

fn encode(Lineage { cluster_id, rebuilt_at, rebuilds, .. }: &Lineage) -> HeaderValue {
    let text = format!("{} {rebuilds} {}", rebuilt_at.0, cluster_id.escape_default());
    text.trim_end().parse().expect("the text is printable ASCII")
}

fn decode(bytes: &[u8]) -> Option<Lineage> {
    let mut words = str::from_utf8(bytes).ok()?.split_whitespace();
    Some(Lineage {
        rebuilt_at: Timestamp(words.next()?.parse().ok()?),
        rebuilds: words.next()?.parse().ok()?,
        cluster_id: words.next().unwrap_or_default().escape_default().to_string(),
        is_unconfirmed: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_goes_back_only_with_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        let load = || KnownCluster::load(dir.path().join("known")).unwrap();
        let slow_process = load();
        for (sent, answer, expected, warns) in [
            ("0 0", None, "0 0", false),
            ("0 0", Some("9 1 new"), "9 1 new", false),
            ("0 0", Some("5 1 old"), "9 1 new", false),
            ("9 1 new", Some("refused"), "9 1 new", false),
            ("9 1 new", None, "9 1 new", true),
            ("9 1 new", Some("5 1 old"), "5 1 old", true),
        ] {
            let (known, header) = (load(), answer.map(HeaderValue::from_static));
            known.observe(&decode(sent.as_bytes()).unwrap(), header.as_ref());
            assert_eq!([known.header(), load().header()], [expected; 2]);
            assert_eq!(!known.last_warning.lock().is_empty(), warns, "{sent}, {answer:?}");
        }
        slow_process.observe(&Lineage::default(), Some(&HeaderValue::from_static("1 1 first")));
        assert_eq!(load().header(), "5 1 old");
    }
}
