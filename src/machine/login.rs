//! The login of the person who runs a command, also through `sudo`.

use std::path::PathBuf;

use anyhow::Context as _;
use nix::unistd::User;
use tokio::process::Command;

use crate::{
    cluster::{self, Cluster},
    is_root,
    layout::{Layout, user_dir},
    note,
    process::output,
};
use drigs_client::rpc::account::current_user;

pub struct Login {
    /// The account behind `sudo`.
    person: Option<User>,
    config: PathBuf,
}

impl Login {
    pub fn of_caller() -> anyhow::Result<Login> {
        let name = std::env::var("SUDO_USER").ok().filter(|_| is_root());
        let find = |name: &str| User::from_name(name)?.context("SUDO_USER names no account");
        let person = name.as_deref().map(find).transpose()?;
        let config = match (&person, std::env::var_os("DRIGS_CONFIG")) {
            (_, Some(path)) => path.into(),
            (Some(person), None) => person.dir.join(".config/drigs/config.yaml"),
            (None, None) => user_dir("XDG_CONFIG_HOME", ".config")?.join("drigs/config.yaml"),
        };
        Ok(Login { person, config })
    }

    /// Makes a call with the login, which thereby learns the current machines. Returns whether it works.
    pub async fn refresh(&self, layout: &Layout) -> bool {
        self.exists().await
            && self.run(&mut cluster::drigs(layout, ["queue", "list"])).await.is_ok()
    }

    /// Logs the person in as an admin, unless their login works. One from before a rebuild also works if that is undone.
    pub async fn ensure(&self, layout: &Layout, cluster: &Cluster) -> anyhow::Result<()> {
        if self.exists().await {
            if self.is_for(layout, cluster).await && self.refresh(layout).await {
                return Ok(());
            }
            let copy = self.config.with_extension("previous");
            self.run(Command::new("cp").arg("-p").args([&self.config, &copy])).await?;
            note(format!("saved your previous login as {}", copy.display()));
        }
        let name =
            self.person.as_ref().map_or_else(|| current_user().to_string(), |it| it.name.clone());
        let line =
            output(&mut cluster.drigs(["user", "create", &name, "--role=admin", "--existing"]))
                .await?;
        self.run(cluster::drigs(layout, ["login"]).env("DRIGS_LOGIN", line.trim())).await?;
        note(format!("logged in {name} as an admin; `drigs user create NAME` invites others"));
        Ok(())
    }

    async fn is_for(&self, layout: &Layout, cluster: &Cluster) -> bool {
        self.run(&mut cluster::drigs(layout, ["queue", "list", "-H", &cluster.members]))
            .await
            .is_ok()
    }

    /// Root may be unable to see into a home directory on NFS.
    async fn exists(&self) -> bool {
        self.run(Command::new("test").arg("-e").arg(&self.config)).await.is_ok()
    }

    async fn run(&self, command: &mut Command) -> anyhow::Result<String> {
        if let Some(person) = &self.person {
            command.uid(person.uid.as_raw()).gid(person.gid.as_raw()).env("HOME", &person.dir);
        }
        output(command.env("DRIGS_CONFIG", &self.config)).await
    }
}
