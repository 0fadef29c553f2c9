//! Tests client failover when controllers are down, hang, or have no leader.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use test_support::{
    ports::reserve_address,
    wait::{TIMEOUT, wait_until_async},
};
use tokio::{net::TcpListener, time::timeout};

use super::fake::{Fake, any_port, client, client_within, run, services, start, start_with_drain};
use crate::api::{Acted, Api, ApiError, ErrorKind, JobAction, TargetRef};
use crate::rpc::samples;
use crate::rpc::{
    client::{Client, ClientConfig},
    connector::Connector,
};
use drigs_core::model::{JobId, UserName};

#[tokio::test]
async fn the_client_stays_with_the_working_controller() {
    let follower = Arc::new(Fake::refusing(ErrorKind::Unavailable, "no leader"));
    let leader = Arc::new(Fake::default());
    let (first, second) = (run(follower.clone()).await, run(leader.clone()).await);
    let api = client(&[&reserve_address(), &first.address, &second.address]);
    for _ in 0..3 {
        assert_eq!(api.submit(samples::submit()).await, Ok(samples::submitted()));
    }
    assert_eq!((follower.requests().len(), leader.requests().len()), (1, 3));
}

#[tokio::test]
async fn the_error_lists_unreachable_addresses() {
    let (one, two) = (reserve_address(), reserve_address());
    let api = client_within(&[&one, &two], Duration::from_secs(1));
    let error = timeout(TIMEOUT, api.cluster()).await.expect("the call gives up").unwrap_err();
    assert_eq!(
        error,
        ApiError::new(
            ErrorKind::Unavailable,
            format!(
                "no controller reachable: tried {one} (connection refused), {two} (connection refused); \
                 start a controller or check DRIGS_CONTROLLERS"
            )
        ).with_reason(crate::api::ErrorReason::NoConnection)
    );
}

#[tokio::test]
async fn the_slow_call_callback_runs_once() {
    let api = client_within(&[&reserve_address()], Duration::from_millis(3500));
    let (sender, notices) = std::sync::mpsc::channel();
    api.on_slow_call(move |left| sender.send(left).unwrap());
    assert_eq!(api.cluster().await.unwrap_err().kind, ErrorKind::Unavailable);
    let notices: Vec<Duration> = notices.iter().collect();
    assert!(matches!(&*notices, [left] if *left <= Duration::from_millis(1500)), "{notices:?}");
}

#[tokio::test]
async fn the_error_reports_a_missing_leader() {
    let server = run(Arc::new(Fake::refusing(ErrorKind::Unavailable, "no leader"))).await;
    let dead = reserve_address();
    let api = client_within(&[&server.address, &dead], Duration::from_secs(3));
    assert_eq!(
        api.cluster().await,
        Err(ApiError::new(
            ErrorKind::Unavailable,
            format!(
                "no controller could answer: tried {} (no leader), {dead} (connection refused)",
                server.address
            )
        )
        .with_reason(crate::api::ErrorReason::NoService))
    );
}

#[tokio::test]
async fn the_error_includes_a_slow_controllers_reply() {
    let refusal = ApiError::new(ErrorKind::Unavailable, "no leader");
    let living = run(Arc::new(Fake {
        refusal: std::sync::Mutex::new(Some(refusal)),
        // During this delay the client tries the other addresses, which refuse at once.
        delay: Duration::from_millis(900),
        ..Fake::default()
    }))
    .await;
    let (one, two) = (reserve_address(), reserve_address());
    let api = client_within(&[&living.address, &one, &two], Duration::from_secs(3));
    let error = api.submit(samples::submit()).await.unwrap_err();
    let expected = format!("{} (no leader)", living.address);
    assert!(error.message.starts_with("no controller could answer: tried "), "{error}");
    assert!(error.message.contains(&expected), "{error}");
}

#[tokio::test]
async fn a_final_timeout_does_not_hide_an_earlier_error() {
    let refusal = ApiError::new(ErrorKind::Unavailable, "no quorum");
    let server = run(Arc::new(Fake {
        refusal: std::sync::Mutex::new(Some(refusal)),
        delay: Duration::from_millis(800),
        ..Fake::default()
    }))
    .await;
    // Three tries are answered; the fourth has less time than its answer takes.
    let api = client_within(&[&server.address], Duration::from_secs(3));
    let error = api.cluster().await.unwrap_err();
    assert_eq!(
        error.message,
        format!("no controller could answer: tried {} (no quorum)", server.address)
    );
}

#[tokio::test]
async fn an_unreachable_worker_is_not_blamed_on_the_controllers() {
    let reason = crate::api::ErrorReason::WorkerUnreachable;
    let refusal = ApiError::new(ErrorKind::Unavailable, "worker w is down").with_reason(reason);
    let fake = Fake { refusal: std::sync::Mutex::new(Some(refusal)), ..Fake::default() };
    let server = run(Arc::new(fake)).await;
    let api = client_within(&[&reserve_address(), &server.address], Duration::from_secs(3));
    let error = api.cluster().await.unwrap_err();
    assert_eq!(error.message, "worker w is down; see `drigs workers`");
    assert_eq!((error.kind, error.reason), (ErrorKind::Unavailable, Some(reason)));
}

#[tokio::test]
async fn the_error_names_an_unresolved_host() {
    let api = client_within(&["no-such-host.invalid:7070"], Duration::from_millis(100));
    let error = api.cluster().await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unavailable);
    assert!(
        error.message.contains("tried no-such-host.invalid:7070 (the host name "),
        "{}",
        error.message
    );
}

#[tokio::test]
async fn a_name_with_several_addresses_is_tried_at_each() {
    let server = run(Arc::new(Fake::default())).await;
    let name = format!("localhost:{}", server.socket().port());
    assert_eq!(client(&[&name]).cluster().await, Ok(samples::cluster()));
}

#[tokio::test]
async fn a_hung_controller_does_not_use_up_the_deadline() {
    let hanging = run(Arc::new(Fake { hangs: true, ..Fake::default() })).await;
    // Accepts connections and never responds, like a stopped process.
    let silent = any_port().await;
    let silent_address = silent.local_addr().unwrap().to_string();
    let good = run(Arc::new(Fake::default())).await;
    // Each try may take a third of the deadline, but a hedged request goes to the next controller much sooner.
    for deadline in [Duration::from_secs(3), Duration::from_secs(24 * 3600)] {
        let api = client_within(&[&hanging.address, &silent_address, &good.address], deadline);
        let answered = timeout(TIMEOUT, api.cluster());
        assert_eq!(
            answered.await.expect("the call finishes long before the deadline"),
            Ok(samples::cluster())
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_go_on_while_controllers_are_killed_and_restarted() {
    let fake = Arc::new(Fake { delay: Duration::from_millis(5), ..Fake::default() });
    let mut servers = [run(fake.clone()).await, run(fake.clone()).await];
    let addresses = servers.each_ref().map(|server| server.address.clone());
    let api = client(&addresses.each_ref().map(String::as_str));
    let done = Arc::new(AtomicUsize::new(0));
    let callers: Vec<_> = (0..20)
        .map(|_| {
            let (api, done) = (api.clone(), done.clone());
            tokio::spawn(async move {
                for _ in 0..CALLS {
                    assert_eq!(api.submit(samples::submit()).await, Ok(samples::submitted()));
                    done.fetch_add(1, Ordering::SeqCst);
                }
            })
        })
        .collect();
    for kill in 1..=KILLS {
        let calls = kill * 20 * CALLS / (KILLS + 1);
        wait_until_async("more calls succeed", async || done.load(Ordering::SeqCst) >= calls).await;
        let server = &mut servers[kill % 2];
        server.task.abort();
        let _ = (&mut server.task).await;
        *server = start(bind(server.socket()).await, services(fake.clone())).await;
    }
    for caller in callers {
        caller.await.unwrap();
    }
}

const CALLS: usize = 50;
const KILLS: usize = 10;

/// Binds `socket`, retrying until the previous server has released it.
async fn bind(socket: std::net::SocketAddr) -> TcpListener {
    let mut listener = None;
    wait_until_async("the port is released", async || {
        listener = TcpListener::bind(socket).await.ok();
        listener.is_some()
    })
    .await;
    listener.expect("waited for")
}

#[tokio::test]
async fn forwarding_does_not_retry() {
    let dead = reserve_address();
    let config = ClientConfig {
        controllers: vec![dead.clone()],
        token: None,
        deadline: Duration::from_secs(30),
    };
    let error = Client::forwarding(Connector::Tcp, config).unwrap().cluster().await.unwrap_err();
    let message = format!("the leader at {dead}: connection refused");
    assert_eq!(error, ApiError::new(ErrorKind::Unavailable, message));
}

#[tokio::test]
async fn shutdown_drains_calls_and_closes_the_port() {
    let fake = Arc::new(Fake { delay: Duration::from_millis(100), ..Fake::default() });
    let long = Duration::from_secs(3600);
    let server = start_with_drain(any_port().await, services(fake.clone()), long).await;
    let api = client_within(&[&server.address], Duration::from_secs(3));
    let in_flight = tokio::spawn(api.clone().submit(samples::submit()));
    wait_until_async("the call arrives", async || !fake.requests().is_empty()).await;
    server.shutdown.cancel();
    let socket = server.socket();
    let is_refused = async || tokio::net::TcpStream::connect(socket).await.is_err();
    wait_until_async("the port is closed", is_refused).await;
    assert_eq!(in_flight.await.unwrap(), Ok(samples::submitted()));
    assert_eq!(api.cluster().await.unwrap_err().kind, ErrorKind::Unavailable);
    timeout(TIMEOUT, server.task).await.expect("the server stops").unwrap().unwrap();
}

#[tokio::test]
async fn job_actions_are_retried_with_the_same_key() {
    let silent = Arc::new(Fake { hangs: true, ..Fake::default() });
    let good = Arc::new(Fake::default());
    let (one, two) = (run(silent.clone()).await, run(good.clone()).await);
    let api = client_within(&[&one.address, &two.address], Duration::from_secs(30));
    assert_eq!(requeue(&api).await, Ok(samples::acted()));
    assert_eq!(requeue(&api).await, Ok(samples::acted()));
    let (lost, done) = (silent.keys.lock().unwrap().clone(), good.keys.lock().unwrap().clone());
    assert!(lost[0].is_some() && lost[0] == done[0], "{lost:?} {done:?}");
    assert_ne!(done[0], done[1], "a new action needs a new key");
}

async fn requeue(api: &Client) -> Result<Acted, ApiError> {
    api.act(TargetRef::Job(JobId(12)), JobAction::Requeue, UserName::from("ann")).await
}

#[tokio::test]
async fn a_client_finds_the_controllers_that_took_over() {
    let successor = run(Arc::new(Fake::default())).await;
    let members = vec![reserve_address(), successor.address.clone()];
    let given = run(Arc::new(Fake { members, ..Fake::default() })).await;
    let api = client(&[&given.address]);
    assert_eq!(api.cluster().await, Ok(samples::cluster()));
    given.kill().await;
    assert_eq!(api.cluster().await, Ok(samples::cluster()));
}

#[tokio::test]
async fn shutdown_aborts_hung_calls() {
    let fake = Arc::new(Fake { hangs: true, ..Fake::default() });
    let server = run(fake.clone()).await;
    let api = client_within(&[&server.address], Duration::from_secs(2));
    let hanging = tokio::spawn(api.cluster());
    wait_until_async("the call arrives", async || !fake.requests().is_empty()).await;
    server.shutdown.cancel();
    timeout(TIMEOUT, server.task).await.expect("the server stops").unwrap().unwrap();
    assert_eq!(hanging.await.unwrap().unwrap_err().kind, ErrorKind::Unavailable);
}
