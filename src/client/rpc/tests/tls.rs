//! Tests certificate checks and renewal.

use std::{fs, path::Path, sync::Arc, time::Duration};

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinHandle,
};
use tokio_rustls::TlsAcceptor;

use super::fake::{Fake, TOKEN, any_port, services};
use crate::api::{Api, ApiError, ErrorKind};
use crate::rpc::samples;
use crate::rpc::{
    authority::{self, CONTROLLER, fingerprint},
    client::{Client, ClientConfig},
    connector::Connector,
    encryption::Caller,
    pinned_ca::{Pins, add_to_token, in_token},
    server::{Services, maybe_tls::MaybeTlsStream, serve},
    tls::Tls,
};

/// Writes a new CA, a controller certificate (`own`) and a certificate for another name (`other`).
fn write_certs(dir: &Path) {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    fs::write(dir.join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
    let authority = Issuer::new(params, key);
    for (file, name) in [("own", CONTROLLER), ("other", "somebody.else")] {
        let (params, key) = (CertificateParams::new([name.to_owned()]), KeyPair::generate());
        let (mut params, key) = (params.unwrap(), key.unwrap());
        params.not_after = date_time_ymd(2100, 1, 1);
        let cert = params.signed_by(&key, &authority).unwrap().pem();
        fs::write(dir.join(format!("{file}.pem")), cert).unwrap();
        fs::write(dir.join(format!("{file}.key")), key.serialize_pem()).unwrap();
    }
}

fn load(dir: &Path, file: &str) -> Tls {
    let path = |end: &str| dir.join(format!("{file}.{end}"));
    Tls::for_controller(dir.join("ca.pem"), path("pem"), path("key")).unwrap()
}

async fn start(services: Services, tls: Tls) -> (String, JoinHandle<std::io::Result<()>>) {
    let listener = any_port().await;
    let address = listener.local_addr().unwrap().to_string();
    let serving = serve(listener, services, Some(tls), std::future::pending(), Duration::ZERO);
    (address, tokio::spawn(serving))
}

async fn call(address: &str, connector: impl Into<Connector>) -> Result<(), ApiError> {
    let config = ClientConfig {
        controllers: vec![address.to_owned()],
        token: Some(TOKEN.into()),
        deadline: Duration::from_secs(5),
    };
    let answer = Client::over(connector.into(), config).unwrap().cluster().await;
    answer.map(|cluster| assert_eq!(cluster, samples::cluster()))
}

#[tokio::test]
async fn peer_routes_require_a_controller_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_certs(dir);
    let client = || Tls::for_client(dir.join("ca.pem")).unwrap();
    let denied = |message: &str| Err(ApiError::new(ErrorKind::Denied, message));

    let (open, serving) = start(services(Arc::new(Fake::default())), load(dir, "own")).await;
    assert_eq!(call(&open, Some(client())).await, Ok(()));
    assert_eq!(call(&open, Some(load(dir, "own"))).await, Ok(()));
    let plain = "this cluster requires TLS: run a new `drigs login` line, or give a new token or the cluster secret; and do not set --tls off";
    let required = ApiError::new(ErrorKind::Denied, plain);
    assert_eq!(
        call(&open, None).await,
        Err(required.with_reason(crate::api::ErrorReason::TlsRequired))
    );
    serving.abort();

    let routes = services(Arc::new(Fake::default())).into_routes();
    let (inner, serving) = start(Services::default().merge(routes), load(dir, "own")).await;
    let no_cert = "this call requires a controller certificate, and the caller did not present one";
    assert_eq!(call(&inner, Some(client())).await, denied(no_cert));
    assert_eq!(call(&inner, Some(load(dir, "other"))).await, denied(no_cert));
    assert_eq!(call(&inner, Some(load(dir, "own"))).await, Ok(()));
    serving.abort();

    // Clients reject a server without a controller certificate.
    let (impostor, serving) = start(services(Arc::new(Fake::default())), load(dir, "other")).await;
    let error = call(&impostor, Some(client())).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
    serving.abort();
}

#[tokio::test]
async fn the_dialled_name_is_sent_and_the_fixed_name_verified() {
    let dir = tempfile::tempdir().unwrap();
    write_certs(dir.path());
    let ca = CertificateDer::from_pem_file(dir.path().join("ca.pem")).unwrap();
    let with_file = || Tls::for_client(dir.path().join("ca.pem")).unwrap();
    let pinned = || Tls::pinned(Pins::given(vec![fingerprint(&ca)])).unwrap();
    for (certificate, host, sent) in [
        ("own", "a.example", Some("a.example")),
        ("own", "10.0.0.1", Some(CONTROLLER)),
        ("own", "[::1]", Some(CONTROLLER)),
        ("other", "somebody.else", None),
    ] {
        for client in [with_file(), pinned()] {
            let acceptor = TlsAcceptor::from(load(dir.path(), certificate).grpc().unwrap());
            let listener = any_port().await;
            let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let accepting = acceptor.accept(listener.accept().await.unwrap().0);
            let (client, server) = tokio::join!(client.handshake(stream, host), accepting);
            assert_eq!(client.is_ok(), sent.is_some(), "{host}");
            assert_eq!(server.as_ref().ok().and_then(|it| it.get_ref().1.server_name()), sent);
        }
    }
}

#[tokio::test]
async fn a_client_sends_the_name_that_it_resolved() {
    let dir = tempfile::tempdir().unwrap();
    write_certs(dir.path());
    let acceptor = TlsAcceptor::from(load(dir.path(), "own").grpc().unwrap());
    let listener = any_port().await;
    let address = format!("localhost:{}", listener.local_addr().unwrap().port());
    let accepting = async { acceptor.accept(listener.accept().await.unwrap().0).await.unwrap() };
    tokio::select! {
        server = accepting => assert_eq!(server.get_ref().1.server_name(), Some("localhost")),
        result = call(&address, Some(load(dir.path(), "own"))) => panic!("no handshake: {result:?}"),
    }
}

#[tokio::test]
async fn the_https_port_rejects_plaintext() {
    let dir = tempfile::tempdir().unwrap();
    write_certs(dir.path());
    let listener = any_port().await;
    let mut caller = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (stream, _) = listener.accept().await.unwrap();
    let mut wire = MaybeTlsStream::http(stream, Some(&load(dir.path(), "own")));
    caller.write_all(b"GET /v1/jobs HTTP/1.1\r\n\r\n").await.unwrap();
    let read = wire.read_u8().await.unwrap_err();
    assert_eq!(read.kind(), std::io::ErrorKind::InvalidData);
    assert!(wire.write_all(b"HTTP/1.1 200 OK").await.is_err());
}

#[test]
fn invalid_and_expiring_certificates_cause_warnings() {
    let dir = tempfile::tempdir().unwrap();
    write_certs(dir.path());
    let end = Duration::from_secs(4_102_444_800);
    let check = |file: &str, days_left: i64| {
        let day = Duration::from_secs(86_400);
        let away = day * u32::try_from(days_left.abs()).unwrap();
        let now = if days_left < 0 { end + away } else { end - away };
        let warning = load(dir.path(), file).certificate_warning(now).unwrap();
        warning.map(|warning| warning.replace(&dir.path().display().to_string(), "DIR"))
    };
    assert_eq!(check("own", 31), None);
    let soon = "DIR/own.pem expires within 30 days; renew the certificate with `drigs cluster certificates`";
    assert_eq!(check("own", 29).as_deref(), Some(soon));
    let refused = |file, days_left, why| {
        let warning = check(file, days_left).unwrap();
        assert!(
            warning.starts_with("other controllers will reject DIR/") && warning.contains(why),
            "{warning}"
        );
    };
    refused("own", -1, "expired");
    refused("other", 99, "not valid for name");
    // A certificate from another CA.
    let others = tempfile::tempdir().unwrap();
    write_certs(others.path());
    fs::copy(others.path().join("ca.pem"), dir.path().join("ca.pem")).unwrap();
    refused("own", 99, "BadSignature");
}

#[tokio::test]
async fn renewed_certificates_are_used_without_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (now, before) = (dir.path().join("now"), dir.path().join("before"));
    fs::create_dir(&now).unwrap();
    write_certs(&now);
    fs::copy(now.join("ca.pem"), &before).unwrap();
    let (address, serving) = start(services(Arc::new(Fake::default())), load(&now, "own")).await;
    let by_old = || Some(Tls::for_client(before.clone()).unwrap());
    assert_eq!(call(&address, by_old()).await, Ok(()));

    fs::write(now.join("own.pem"), "half a cert").unwrap();
    assert_eq!(
        call(&address, by_old()).await,
        Ok(()),
        "an invalid certificate file must be ignored"
    );
    write_certs(&now);
    assert_eq!(call(&address, Some(Tls::for_client(now.join("ca.pem")).unwrap())).await, Ok(()));
    assert!(call(&address, by_old()).await.is_err());
    serving.abort();
}

/// https://github.com/openssl/openssl/issues/14771 and https://github.com/moby/moby/issues/25112: the error did not name the clock.
#[tokio::test]
async fn only_a_certificate_outside_its_dates_names_the_clock() {
    use drigs_core::model::{Millis, Timestamp};

    let (now, year) = (crate::wall_clock(), Millis::from_hours(365 * 24));
    let check = async |issued_at, is_trusted, expected| {
        let dir = tempfile::tempdir().unwrap();
        let [ca, other] = [(); 2].map(|()| authority::create(now, year).unwrap());
        let key = if is_trusted { ca.key } else { other.key };
        let own = authority::issue(&key, "a", issued_at, year).unwrap();
        for (name, text) in
            [("ca.pem", ca.certificate), ("own.pem", own.certificate), ("own.key", own.key)]
        {
            fs::write(dir.path().join(name), text).unwrap();
        }
        let tls = load(dir.path(), "own");
        let (address, serving) = start(services(Arc::new(Fake::default())), tls.clone()).await;
        let error = call(&address, Some(tls)).await.unwrap_err();
        let message = &error.message;
        assert!(message.contains(expected), "{message}");
        assert_eq!(error.blames_clock(), is_trusted, "{message}");
        assert_eq!(message.contains("start a controller"), !is_trusted, "{message}");
        serving.abort();
    };
    tokio::join!(
        check(now + year, true, "certificate not valid yet"),
        check(Timestamp(year.0), true, "certificate expired at 1972-01-01"),
        check(now, false, "invalid peer certificate"),
    );
}

#[test]
fn a_token_carries_the_fingerprints_and_keeps_its_name() {
    use drigs_core::model::TokenName;

    let name = TokenName::from("ann_at-home");
    let fingerprints = [1, 2].map(|it| fingerprint(&CertificateDer::from(vec![it])));
    let token = add_to_token(&name.token([7; 32]), &fingerprints);
    assert_eq!(
        (TokenName::of(&token), in_token(&token)),
        (Some(name.clone()), fingerprints.into())
    );
    for other in [&*name.token([7; 32]), "a secret_with-0a-parts"] {
        assert_eq!(in_token(other), [""; 0]);
    }
}

#[tokio::test]
async fn a_caller_on_loopback_follows_the_first_answer_and_never_goes_back_to_plain_text() {
    const SECRET: &str = "correct horse battery staple";
    let services = || services(Arc::new(Fake::default()));
    let derived = Tls::derived(SECRET, "a".into(), Vec::new()).unwrap();
    let (encrypted, _serving) = start(services(), derived.clone()).await;
    let listener = any_port().await;
    let plain = listener.local_addr().unwrap().to_string();
    let _plain =
        tokio::spawn(serve(listener, services(), None, std::future::pending(), Duration::ZERO));
    let connector = |secret| {
        let addresses = [plain.clone(), encrypted.clone()];
        let caller = Caller { token: Some(secret), addresses: &addresses, ..Caller::default() };
        Connector::from(caller.tls().unwrap())
    };

    let caller = connector(SECRET);
    assert_eq!(call(&plain, caller.clone()).await, Ok(()));
    assert!(caller.tls().is_none());

    let caller = connector(SECRET);
    assert_eq!(call(&encrypted, caller.clone()).await, Ok(()));
    assert_eq!(caller.tls().unwrap().ca_pem().unwrap(), derived.ca_pem().unwrap());
    let (back, wrong) = tokio::join!(
        call(&plain, caller),
        call(&encrypted, connector("another secret of this length"))
    );
    for (result, cause) in
        [(back, "does not use TLS"), (wrong, "does not follow from this cluster secret")]
    {
        let message = result.unwrap_err().message;
        assert!(message.contains(cause), "{message}");
    }
}
