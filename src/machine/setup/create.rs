//! Prepares the first managed machine of a cluster.

use anyhow::{Context as _, bail, ensure};

use super::{adopt::Installation, files, options};
use crate::{
    args::InitArgs,
    is_root,
    layout::{Layout, Readers, load_if_present, save},
    records::Settings,
};
use drigs_client::api::machines::Management;
use drigs_client::rpc::authority;
use drigs_core::model::Millis;
use drigs_worker::system::clock::wall_clock;

/// Logins and join lines pin the CA, and nobody is there to replace it.
const CA_LIFETIME: Millis = Millis::from_hours(100 * 365 * 24);

pub async fn cluster(layout: &Layout, args: &InitArgs) -> anyhow::Result<Settings> {
    let old = Installation::read(layout, &args.machine)?;
    let mut settings = Installation::settings(old.as_ref(), layout, &args.machine)?;
    if let Some(reason) = options::unsuitability(&settings.worker_env) {
        bail!("this machine cannot run a controller, because {reason}; start with another one");
    }
    let (secret, ca) = match &old {
        Some(old) => old.credentials(layout, args.ca_key.as_deref())?,
        None => {
            settings.endpoint = Some(options::endpoint(&args.machine, &[])?);
            settings.needs_policies = true;
            let secret = blake3::Hash::from_bytes(rand::random()).to_string();
            (secret, authority::create(wall_clock(), CA_LIFETIME)?)
        }
    };
    let mut controller_env = settings.controller_env.clone();
    // The gateway's addresses differ between machines.
    controller_env.retain(|name, _| !name.starts_with("DRIGS_GATEWAY"));
    let management = Management {
        secret,
        ca: ca.certificate,
        ca_key: ca.key,
        isolated: is_root(),
        replace_after: args.replace_after.unwrap_or(Millis::from_secs(15 * 60)),
        certificate_lifetime: args.certificate_lifetime.unwrap_or(Millis::from_hours(90 * 24)),
        backup_every: args.backup_every.unwrap_or(Millis::from_hours(24)),
        controller_env,
    };
    let mut state = files::install_program(layout)?;
    files::install_management(layout, &management).await?;
    match old {
        Some(old) => old.take_over(layout, &mut settings, &mut state).await?,
        None => state.begin_with(1, settings.endpoint.as_ref().expect("set above").address()),
    }
    save(&layout.state(), &state, Readers::Owner).map(|_| settings)
}

/// Fails if `drigs init` asks an existing cluster for other settings than it has.
pub fn check_unchanged(layout: &Layout, args: &InitArgs) -> anyhow::Result<()> {
    let management: Management = load_if_present(&layout.management())?.context(
        "this machine is a worker of an existing cluster; run `drigs leave` before creating another",
    )?;
    for (flag, given, stored) in [
        ("--replace-after", args.replace_after, management.replace_after),
        ("--certificate-lifetime", args.certificate_lifetime, management.certificate_lifetime),
        ("--backup-every", args.backup_every, management.backup_every),
    ] {
        let is_same = given.is_none_or(|it| it == stored);
        ensure!(
            is_same,
            "the cluster was created with {flag} {stored}, which is fixed; omit the flag"
        );
    }
    Ok(())
}
