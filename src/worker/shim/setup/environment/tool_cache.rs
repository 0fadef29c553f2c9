//! Shows a package manager only that part of its cache which does not depend on earlier jobs.
//!
//! These tools reuse a wheel that they have built, whatever it was built against, and uv trusts an index's page for minutes. So each
//! command gets a *view*: a directory with links to the downloads in the main cache. What it builds stays in the view.

use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use super::store::{children, file_name};
use crate::data::attempt_dir::remove_tree;

/// The layout of a tool's cache.
#[derive(Clone, Copy)]
pub enum Layout<'a> {
    /// `has_new_pages`: the pages of indexes are fetched again. `has_builds`: what was built in the main cache is used, which suits
    /// only a command that installs nothing.
    Uv {
        has_new_pages: bool,
        has_builds: bool,
    },
    /// Also that of PDM and Pipenv.
    Pip,
    /// With the text of the lock, which names every file that can be downloaded.
    Poetry(&'a str),
    Pixi,
}

pub struct View<'a> {
    pub dir: PathBuf,
    main: PathBuf,
    layout: Layout<'a>,
}

/// What a view has of a path in the main cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Shared,
    /// A directory whose children differ.
    Mixed,
    /// The view's own files, which then replace those of the main cache.
    Pages,
    /// The view's own files, which may be saved for jobs with the same inputs.
    Built,
    Temporary,
}

impl<'a> View<'a> {
    /// Creates a view at `dir`, which must be on the file system of `main`.
    pub fn create(main: &Path, dir: PathBuf, layout: Layout<'a>) -> io::Result<View<'a>> {
        // uv's other files point into this directory, so two first commands must not each make their own.
        let archives = matches!(layout, Layout::Uv { .. }).then_some("archive-v0");
        fs::create_dir_all(main.join(archives.unwrap_or_default()))?;
        let view = View { dir, main: std::path::absolute(main)?, layout };
        view.link(Path::new("")).map(|()| view)
    }

    /// Whether `name`, which is relative to the view, is or may contain something that was built.
    pub fn is_built(&self, name: &Path) -> bool {
        matches!(self.layout.part(name, self.dir.join(name).is_dir()), Part::Mixed | Part::Built)
    }

    /// Keeps the view for the job's own commands, and returns its path.
    pub fn keep(mut self) -> PathBuf {
        std::mem::take(&mut self.dir)
    }

    fn link(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(self.dir.join(dir))?;
        for path in children(&self.main.join(dir)) {
            let name = dir.join(path.file_name().unwrap_or_default());
            match self.layout.part(&name, path.is_dir()) {
                Part::Shared => symlink(&path, self.dir.join(&name))?,
                Part::Mixed => self.link(&name)?,
                Part::Pages | Part::Built | Part::Temporary => {}
            }
        }
        Ok(())
    }

    /// Moves the new downloads to the main cache. After an error, they are downloaded again.
    fn publish(&self, dir: &Path) {
        for path in children(&self.dir.join(dir)).filter(|it| !it.is_symlink()) {
            let name = dir.join(path.file_name().unwrap_or_default());
            match self.layout.part(&name, path.is_dir()) {
                Part::Mixed => self.publish(&name),
                Part::Pages if path.is_dir() => self.publish(&name),
                Part::Shared | Part::Pages => {
                    let target = self.main.join(name);
                    let _ = fs::create_dir_all(target.with_file_name(""))
                        .and_then(|()| fs::rename(path, target));
                }
                Part::Built | Part::Temporary => {}
            }
        }
    }
}

impl Drop for View<'_> {
    fn drop(&mut self) {
        if !self.dir.as_os_str().is_empty() {
            self.publish(Path::new(""));
            let _ = remove_tree(&self.dir);
        }
    }
}

impl Layout<'_> {
    pub fn tool(self) -> &'static str {
        match self {
            Layout::Uv { .. } => "uv",
            Layout::Pip => "pip",
            Layout::Poetry(_) => "poetry",
            Layout::Pixi => "pixi",
        }
    }

    fn part(self, name: &Path, is_dir: bool) -> Part {
        let words = Vec::from_iter(name.iter().map(|it| it.to_str().unwrap_or_default()));
        match (self, &words[..]) {
            (_, [first, ..]) if first.starts_with(".tmp") || first.starts_with(".drigs") => {
                Part::Temporary
            }
            (Layout::Uv { has_new_pages, has_builds }, words) => {
                uv_part(words, has_new_pages, has_builds)
            }
            (Layout::Pixi, ["uv-cache"]) => Part::Mixed,
            (Layout::Pixi, ["uv-cache", rest @ ..]) => uv_part(rest, false, false),
            (Layout::Pip, ["wheels", ..]) => Part::Built,
            (Layout::Poetry(_), ["artifacts", ..]) if is_dir => Part::Mixed,
            (Layout::Poetry(lock), ["artifacts", ..])
                if !lock.contains(&format!("{}\"", file_name(name))) =>
            {
                Part::Built
            }
            (Layout::Pixi | Layout::Pip | Layout::Poetry(_), _) => Part::Shared,
        }
    }
}

/// The names of uv's directories end in the version of their format.
fn uv_part(words: &[&str], has_new_pages: bool, has_builds: bool) -> Part {
    let bucket = words[0].rsplit_once("-v").map_or("", |it| it.0);
    match (bucket, &words[1..]) {
        ("simple" | "flat-index", _) if has_new_pages => Part::Pages,
        _ if has_builds => Part::Shared,
        // A repository's checkout holds the objects of its last build.
        ("git", []) => Part::Mixed,
        ("git", ["checkouts", ..]) | ("sdists", ["path" | "editable", ..] | [_, _, .., "src"]) => {
            Part::Temporary
        }
        ("sdists", _) => Part::Built,
        _ => Part::Shared,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// astral-sh/uv#7028 and #8130: a wheel was reused although its build would now give another.
    #[test]
    fn only_downloads_pass_between_two_views() {
        let uv = Layout::Uv { has_new_pages: false, has_builds: false };
        for (layout, download, built) in [
            (uv, "wheels-v6/pypi/a/1.http", "sdists-v9/pypi/a/1/r/a-1.whl"),
            (uv, "git-v1/db/a/HEAD", "git-v1/checkouts/a/c/build/a.o"),
            (Layout::Pixi, "pkgs/a/info", "uv-cache/sdists-v9/git/a/c/a-1.whl"),
            (Layout::Pip, "http-v2/a/b", "wheels/a/a-1.whl"),
            (
                Layout::Poetry(r#"{file = "a-1.tar.gz"}"#),
                "artifacts/a/b/a-1.tar.gz",
                "artifacts/a/b/a-1.whl",
            ),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let view =
                || View::create(&dir.path().join("main"), dir.path().join("view"), layout).unwrap();
            let first = view();
            for path in [download, built].map(|it| first.dir.join(it)) {
                fs::create_dir_all(path.with_file_name(""))
                    .and_then(|()| fs::write(path, ""))
                    .unwrap();
            }
            drop(first);
            let second = view();
            assert_eq!(
                [download, built].map(|it| second.dir.join(it).exists()),
                [true, false],
                "{built}"
            );
        }
    }
}
