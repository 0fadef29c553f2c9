//! `drigs cluster certificates`, which creates a certificate authority (CA) and the controllers' certificates, and `drigs cluster ca`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::json;

use crate::{Failure, Session, context::connect::usage_error};
use drigs_client::rpc::authority;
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

const CA_LIFETIME: Millis = Millis::from_hours(3650 * 24);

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
        let issued =
            authority::issue(&ca, host, now, authority::MAX_LIFETIME).map_err(cert_error)?;
        write_atomic(&dir.join(format!("{host}.key")), &issued.key, 0o600)?;
        write_atomic(&dir.join(format!("{host}.pem")), &issued.certificate, 0o644)?;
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

/// Prints the CA certificate with which this client has verified a controller.
pub async fn show_ca(session: &mut Session<'_>) -> Result<(), Failure> {
    session.api.rules(drigs_client::api::Consistency::Stale).await?;
    let tls = session.connection()?.connector().tls();
    let tls = tls.ok_or_else(|| {
        Failure::failed("this cluster does not use TLS, so use http:// and no CA")
    })?;
    let pem = tls.ca_pem().map_err(usage_error)?;
    session.screen.show(&json!({ "ca": pem }), |_| pem.clone())
}

/// Returns the key of the CA in `dir`, which is created if there is none.
fn load_or_create_ca(dir: &Path, now: Timestamp) -> Result<String, Failure> {
    let key_path = dir.join("ca.key");
    let failed = |problem| Failure::failed(format!("{} {problem}", key_path.display()));
    match fs::read_to_string(&key_path) {
        Ok(text) => {
            let key = rcgen::KeyPair::from_pem(&text).map(|_| text);
            return key.map_err(|error| failed(format!("is not a valid private key: {error}")));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            return Err(failed(format!(
                "cannot be read: {error}; repair it, or choose another --dir"
            )));
        }
    }
    let ca = authority::create(now, CA_LIFETIME).map_err(cert_error)?;
    // The key comes last, because it marks the CA as complete.
    write_atomic(&dir.join("ca.pem"), &ca.certificate, 0o644)?;
    write_atomic(&key_path, &ca.key, 0o600)?;
    Ok(ca.key)
}

/// Writes a certificate or key file atomically, because a controller may reload it at any time.
fn write_atomic(path: &Path, text: &str, mode: u32) -> Result<(), Failure> {
    drigs_client::durable::replace(path, text.as_bytes(), mode)
        .map_err(|error| Failure::cannot_write(path, error))
}

fn cert_error(error: rcgen::Error) -> Failure {
    Failure::failed(format!("cannot create a certificate: {error}"))
}
