//! `drigs cluster init`: creates the cluster's certificate authority (CA) and the controllers' TLS certificates.

use std::{
    fs::{self, OpenOptions},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use clap::Args;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use serde_json::json;

use crate::{Failure, Session};
use drigs_client::rpc::tls::CONTROLLER;
use drigs_core::model::{Millis, Timestamp};

#[derive(Args, Clone, Debug)]
pub struct InitArgs {
    /// Output directory. If it already has a CA, that CA signs the new certificates
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Host names or IP addresses of the controllers as browsers use them, comma-separated
    #[arg(long, value_name = "NAMES", value_delimiter = ',', required = true)]
    hosts: Vec<String>,
}

const CA_NAME: &str = "DRIGS cluster authority";
const CA_DAYS: u64 = 3650;
/// Number of days for which a controller's certificate is valid. Some TLS clients reject certificates that last longer.
const CONTROLLER_DAYS: u64 = 820;

pub fn init(args: &InitArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let InitArgs { dir, hosts } = args;
    if let Some(invalid) =
        hosts.iter().find(|host| host.is_empty() || *host == "ca" || host.contains(['/', ' ']))
    {
        return Err(Failure::usage(format!("--hosts: `{invalid}` is not a valid host name")));
    }
    fs::create_dir_all(dir).map_err(|error| Failure::cannot_write(dir, error))?;
    let now = session.screen.now();
    let ca = load_or_create_ca(dir, now)?;
    for host in hosts {
        let (cert, key) = issue_certificate(host, &ca, now).map_err(cert_error)?;
        write_atomic(&dir.join(format!("{host}.key")), &key, 0o600)?;
        write_atomic(&dir.join(format!("{host}.pem")), &cert, 0o644)?;
    }
    let path = dir.display();
    session.screen.note(format!(
        "{path}/ca.key can sign any certificate; do not copy it to cluster machines. Start each controller with the TLS flags listed for its host:"
    ));
    let result = json!({ "ca": format!("{path}/ca.pem"), "hosts": hosts });
    session.screen.show(&result, |_| {
        let line = |host: &String| {
            format!(
                "--tls-cert {path}/{host}.pem --tls-key {path}/{host}.key --tls-ca {path}/ca.pem\n"
            )
        };
        hosts.iter().map(line).collect()
    })
}

/// Loads the CA from `dir`, or creates one there.
fn load_or_create_ca(dir: &Path, now: Timestamp) -> Result<Issuer<'static, KeyPair>, Failure> {
    let (path, key_path) = (dir.join("ca.pem"), dir.join("ca.key"));
    let mut params = base_params(Vec::new(), now, CA_DAYS).map_err(cert_error)?;
    params.distinguished_name.push(DnType::CommonName, CA_NAME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    if let Ok(text) = fs::read_to_string(&key_path) {
        let key = KeyPair::from_pem(&text).map_err(|error| {
            Failure::failed(format!("{} is not a valid private key: {error}", key_path.display()))
        })?;
        return Ok(Issuer::new(params, key));
    }
    let key = KeyPair::generate().map_err(cert_error)?;
    write_atomic(&key_path, &key.serialize_pem(), 0o600)?;
    write_atomic(&path, &params.self_signed(&key).map_err(cert_error)?.pem(), 0o644)?;
    Ok(Issuer::new(params, key))
}

/// Returns a controller's certificate and private key in PEM format.
fn issue_certificate(
    host: &str,
    ca: &Issuer<'_, KeyPair>,
    now: Timestamp,
) -> Result<(String, String), rcgen::Error> {
    let names = [CONTROLLER, host, "localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let mut params = base_params(names.into(), now, CONTROLLER_DAYS)?;
    params.distinguished_name.push(DnType::CommonName, host);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // Controllers are also TLS clients of each other.
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    Ok((params.signed_by(&key, ca)?.pem(), key.serialize_pem()))
}

/// Returns certificate parameters valid for `days`, backdated by one day to allow for clock skew.
fn base_params(
    names: Vec<String>,
    now: Timestamp,
    days: u64,
) -> Result<CertificateParams, rcgen::Error> {
    let day = Millis::from_hours(24);
    let date = |at: Timestamp| {
        let instant = jiff::Timestamp::from_millisecond(at.0 as i64).unwrap_or_default();
        let date = instant.to_zoned_datetime(jiff::tz::TimeZone::UTC).date();
        date_time_ymd(date.year().into(), date.month() as u8, date.day() as u8)
    };
    let mut params = CertificateParams::new(names)?;
    params.not_before = date(Timestamp(now.0.saturating_sub(day.0)));
    params.not_after = date(now + Millis(days * day.0));
    params.distinguished_name = rcgen::DistinguishedName::new();
    Ok(params)
}

/// Writes a certificate or key file atomically, because a controller may reload it at any time.
fn write_atomic(path: &Path, text: &str, mode: u32) -> Result<(), Failure> {
    let temp = path.with_extension("new");
    let written = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(&temp)
        .and_then(|mut file| file.write_all(text.as_bytes()))
        .and_then(|()| fs::rename(&temp, path));
    written.map_err(|error| Failure::cannot_write(path, error))
}

fn cert_error(error: rcgen::Error) -> Failure {
    Failure::failed(format!("cannot create a certificate: {error}"))
}
