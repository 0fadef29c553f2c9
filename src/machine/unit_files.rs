//! The names and places of a machine's systemd units.
//!
//! Machines can share a home directory, and with it the user units. So those have the host in their name, and start only there. An
//! installation from before 0.7.0 keeps its *plain* names, which a program that it returns to would call.

use std::{fs, path::PathBuf};

use crate::{
    is_root,
    layout::{Layout, load, user_dir},
    records::Settings,
    service::Service,
};
use drigs_client::rpc::join::is_local as is_loopback;
use drigs_worker::system::machine::host_name;

/// The first line of a generated unit, before the machine's directory.
pub const HEADER: &str = "# Written by `drigs init` or `drigs join` for ";

#[derive(Clone)]
pub struct UnitFiles {
    pub directory: PathBuf,
    /// The host in the names.
    pub host: Option<String>,
}

impl UnitFiles {
    pub fn system() -> UnitFiles {
        UnitFiles { directory: PathBuf::from("/etc/systemd/system"), host: None }
    }

    /// Returns the caller's units without a host in their names.
    pub fn plain() -> anyhow::Result<UnitFiles> {
        if is_root() {
            return Ok(UnitFiles::system());
        }
        Ok(UnitFiles {
            directory: user_dir("XDG_CONFIG_HOME", ".config")?.join("systemd/user"),
            host: None,
        })
    }

    /// Returns the units of a new installation.
    pub fn of_host() -> anyhow::Result<UnitFiles> {
        let host =
            host_name().replace(|it: char| !it.is_ascii_alphanumeric() && !"-.".contains(it), "_");
        Ok(UnitFiles { host: (!is_root()).then_some(host), ..UnitFiles::plain()? })
    }

    /// Returns the units that run the machine in `layout`, or would.
    pub fn of(layout: &Layout) -> anyhow::Result<UnitFiles> {
        let (own, plain) = (UnitFiles::of_host()?, UnitFiles::plain()?);
        let is_plain = own.dir(Service::Machine).is_none()
            && plain.dir(Service::Machine).is_some_and(|it| layout.is_at(&it.root));
        Ok(if is_plain { plain } else { own })
    }

    pub fn name(&self, service: Service) -> String {
        match &self.host {
            Some(host) => format!("drigs-{}-{host}.service", service.name()),
            None => format!("drigs-{}.service", service.name()),
        }
    }

    pub fn path(&self, service: Service) -> PathBuf {
        self.directory.join(self.name(service))
    }

    /// Returns the directory for which a unit was generated.
    pub fn dir(&self, service: Service) -> Option<Layout> {
        let text = fs::read_to_string(self.path(service)).ok()?;
        Some(Layout::at(text.lines().next()?.strip_prefix(HEADER)?.into()))
    }

    /// Returns the directory of the units, unless they are another machine's.
    pub fn installed(&self) -> Option<Layout> {
        self.dir(Service::Machine).filter(|_| !self.are_foreign())
    }

    /// Whether these are plain user units of another machine with this home: their directory is not here, or is named after another
    /// host. A candidate that has only changed its name still has its address.
    pub fn are_foreign(&self) -> bool {
        let has_address = |it: &Layout| {
            let endpoint = load::<Settings>(&it.settings()).ok().and_then(|it| it.endpoint);
            endpoint.is_some_and(|it| !is_loopback(&it.address()) && it.is_local())
        };
        let is_foreign = |it: Layout| {
            !it.settings().exists()
                || it.personal_host().is_some_and(|host| host != host_name()) && !has_address(&it)
        };
        self.host.is_none()
            && self.directory != UnitFiles::system().directory
            && self.dir(Service::Machine).is_some_and(is_foreign)
    }

    /// Returns the units of the other hosts that share this home.
    pub fn of_other_hosts(&self) -> Vec<UnitFiles> {
        let files = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let hosts = files.filter_map(|it| {
            let name = it.file_name().into_string().ok()?;
            Some(name.strip_prefix("drigs-machine-")?.strip_suffix(".service")?.to_owned())
        });
        let all =
            hosts.map(|host| UnitFiles { host: Some(host), directory: self.directory.clone() });
        all.filter(|it| it.host != self.host).collect()
    }
}
