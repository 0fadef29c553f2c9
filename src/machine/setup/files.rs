//! Creates a new machine's directory, account and files.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::{MetadataExt as _, fchown},
    path::Path,
};

use anyhow::{Context as _, bail, ensure};
use rustix::{
    fs::{Mode, StatVfsMountFlags, statvfs},
    process::geteuid,
};
use serde_json::{Map, Value};
use tokio::process::Command;

use crate::{
    is_root,
    layout::{ACCOUNT, Layout, Readers, account, create_dir, link, load, remove, save, write},
    process::output,
    programs,
    records::State,
};
use drigs_client::{api::machines::Management, durable};

/// Fails unless units can name the directory, all accounts can run the programs in it, and no other user can replace them.
pub fn check_directory(layout: &Layout) -> anyhow::Result<()> {
    const STICKY: u32 = 0o1000;
    let is_plain = |it: char| it.is_alphanumeric() || "/-_.+@".contains(it);
    ensure!(
        layout.root.to_str().is_some_and(|path| path.chars().all(is_plain)),
        "choose a --dir that has only letters, digits and / - _ . + @, unlike {}",
        layout.root.display()
    );
    for path in layout.root.ancestors().filter(|it| is_root() || *it == layout.root) {
        let (Ok(found), name) = (path.metadata(), path.display()) else { continue };
        let is_sticky = found.mode() & STICKY != 0 && path != layout.root;
        ensure!(found.is_dir(), "{name} is not a directory; choose another --dir");
        let is_own = found.uid() == geteuid().as_raw();
        // The lab's own data is in such a directory, so its owner and mode must stay.
        let is_safe = is_own && (is_sticky || found.mode() & 0o022 == 0);
        if !is_safe && path != layout.root && layout.root != Layout::system().root {
            let (dir, default) = (layout.root.display(), Layout::system().root);
            bail!(
                "other accounts can change {name}, and so could replace the programs that run as root. To use that disk, run `sudo install -d -m 755 {dir} {0} && sudo mount --bind {dir} {0}`, add `{dir} {0} none bind` to /etc/fstab, and omit --dir",
                default.display()
            );
        }
        ensure!(
            is_own,
            "{name} belongs to another user; run the command as that user, or choose another --dir"
        );
        ensure!(
            !is_root() || (is_sticky || found.mode() & 0o022 == 0) && found.mode() & 0o001 != 0,
            "other accounts must be able to enter {name}, but not to change it; give it mode 755, or choose another --dir"
        );
    }
    let disk = layout.root.ancestors().find_map(|it| statvfs(it).ok());
    ensure!(
        !disk.is_some_and(|it| it.f_flag.contains(StatVfsMountFlags::NOEXEC)),
        "{} is on a file system that is mounted with noexec, so programs cannot run from it; choose another --dir",
        layout.root.display()
    );
    Ok(())
}

pub fn lock_directory(layout: &Layout) -> anyhow::Result<File> {
    rustix::process::umask(Mode::from_raw_mode(0o022));
    if !layout.root.exists() {
        create_dir(&layout.root, Readers::Everyone)?;
    }
    layout.lock_for_command()
}

/// Clears what an interrupted command left, and fails if the directory has files of anyone else in the way.
pub fn claim(layout: &Layout, adopts: bool) -> anyhow::Result<()> {
    if let Ok(adopted) = fs::read_to_string(layout.incomplete()) {
        delete(layout, adopts || adopted != "false")?;
    }
    for path in layout.entries() {
        // systemd creates the packaged units' directories even if they never ran.
        if path.symlink_metadata().is_err() || fs::remove_dir(&path).is_ok() {
            continue;
        }
        let name = path.display();
        match is_data(layout, &path) {
            true if adopts => {}
            true => bail!(
                "{name} has the data of another installation; add --adopt to take that over, or choose another --dir"
            ),
            false => bail!("{name} is in the way; move it, or choose another --dir"),
        }
    }
    write(&layout.incomplete(), adopts.to_string(), Readers::Owner)
}

/// Deletes an installation that never ran. It has made no backups and has set nothing aside, so any such data is someone else's.
pub fn delete(layout: &Layout, keep_data: bool) -> anyhow::Result<()> {
    let (mut entries, kept) =
        (layout.entries(), [layout.backups(), layout.set_aside(), layout.retired()]);
    entries.retain(|it| !(kept.contains(it) || keep_data && is_data(layout, it)));
    entries.iter().try_for_each(|it| remove(it))
}

/// Clears the field of a daemon's identity file by which it recognizes a copy.
pub fn forget_home(path: &Path) -> anyhow::Result<()> {
    let (mut identity, old) = (load::<Map<String, Value>>(path)?, path.metadata()?);
    identity.insert(String::from("home"), Value::Null);
    let write = |file: &mut File| {
        fchown(&*file, Some(old.uid()), None)?;
        file.write_all(&serde_json::to_vec_pretty(&identity)?)
    };
    durable::replace_with(path, 0o600, write)
        .with_context(|| format!("cannot write {}", path.display()))
}

fn is_data(layout: &Layout, path: &Path) -> bool {
    path == layout.controller() || path == layout.worker()
}

/// Copies the running program into the directory, and returns a state that uses it.
pub fn install_program(layout: &Layout) -> anyhow::Result<State> {
    let program = layout.add_program(&fs::read("/proc/self/exe")?)?;
    link(&layout.agent_program(), &layout.program(&program))?;
    programs::commit(layout, &program)?;
    Ok(State { controller_program: program.clone(), program, ..State::default() })
}

pub fn install_ca(layout: &Layout, ca: &str) -> anyhow::Result<()> {
    create_dir(&layout.controller_config(), Readers::Owner)?;
    write(&layout.ca(), ca, Readers::Everyone)
}

/// Makes the machine a candidate.
pub async fn install_management(layout: &Layout, management: &Management) -> anyhow::Result<()> {
    create_account().await?;
    install_ca(layout, &management.ca)?;
    create_dir(&layout.controller_config(), Readers::Controller)?;
    write(&layout.secret(), &management.secret, Readers::Controller)?;
    save(&layout.management(), management, Readers::Controller).map(drop)
}

pub async fn create_account() -> anyhow::Result<()> {
    if is_root() && account().is_err() {
        let mut useradd = Command::new("useradd");
        useradd.args(["--system", "--user-group", "--no-create-home", "--home-dir=/nonexistent"]);
        let created = output(useradd.args(["--shell=/usr/sbin/nologin", ACCOUNT])).await;
        created.with_context(|| format!("cannot create the system account {ACCOUNT}"))?;
    }
    Ok(())
}

/// Gives a stopped controller's files to its account.
pub async fn hand_to_controller(dir: &Path) -> anyhow::Result<()> {
    if is_root() {
        output(Command::new("chown").args(["-R", &format!("{ACCOUNT}:")]).arg(dir.join(".")))
            .await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_that_was_brought_after_an_interrupted_setup_stays() {
        for (name, adopts) in
            [("backups/1", false), ("set-aside/1", false), ("controller/blobs", true)]
        {
            let dir = tempfile::tempdir().unwrap();
            let layout = Layout::at(dir.path().to_owned());
            claim(&layout, false).unwrap();
            fs::write(layout.state(), "").unwrap();
            fs::create_dir_all(dir.path().join(name)).unwrap();
            assert_eq!(claim(&layout, adopts).is_ok(), adopts);
            assert!(dir.path().join(name).exists() && !layout.state().exists());
        }
    }
}
