//! Reads and writes [requirements files](https://pip.pypa.io/en/stable/reference/requirements-file-format/).

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use drigs_client::spec::dependency_file;

/// Returns the lines of a file and of those that it includes, without comments and without the options of single requirements.
/// Leaves out what cannot be read, which uv reports.
pub fn read(file: &Path) -> Vec<String> {
    let bare = |line: String| {
        if line.starts_with('-') {
            line
        } else {
            line.split(" --").next().unwrap_or_default().trim().to_owned()
        }
    };
    traverse(file).1.into_iter().map(bare).collect()
}

/// Like [`read`], with the options of single requirements.
pub fn read_whole(file: &Path) -> Vec<String> {
    traverse(file).1
}

/// Returns the file, and those that it includes.
pub fn files(file: &Path) -> Vec<PathBuf> {
    traverse(file).0
}

/// Returns the directory that a line installs, as written.
pub fn directory(line: &str) -> Option<PathBuf> {
    let path = ["--editable", "-e"].iter().find_map(|it| line.strip_prefix(it)).unwrap_or(line);
    let path = Path::new(path.trim_start_matches('=').split(['[', ';']).next()?.trim());
    (name(line).is_none() && path.is_dir()).then(|| path.to_owned())
}

/// Whether a line is an option that applies to all requirements, such as an index.
pub fn is_option(line: &str) -> bool {
    line.starts_with('-')
        && !["-e", "--editable", "--require-hashes"].iter().any(|it| line.starts_with(it))
}

fn traverse(file: &Path) -> (Vec<PathBuf>, Vec<String>) {
    let (mut found, mut lines) = (Vec::new(), Vec::new());
    let (mut files, mut seen) = (vec![file.to_owned()], BTreeSet::new());
    while let Some(file) = files.pop() {
        if !file.canonicalize().is_ok_and(|it| seen.insert(it)) {
            continue;
        }
        let text = dependency_file::read(Path::new("."), &file.to_string_lossy()).ok().flatten();
        for line in split(&text.unwrap_or_default()) {
            match included(&line) {
                Some(name) => files.push(file.with_file_name(name)),
                None => lines.push(line),
            }
        }
        found.push(file);
    }
    (found, lines)
}

/// Returns the name of the file that a line includes.
pub fn included(line: &str) -> Option<&str> {
    let name = ["--requirement", "--constraint", "-r", "-c"]
        .iter()
        .find_map(|it| line.strip_prefix(it))?;
    Some(name.trim_matches([' ', '=', '"', '\'']))
}

/// Returns the normalized name of a requirement. An option, path or URL has none.
pub fn name(line: &str) -> Option<String> {
    let name = line.split([' ', '[', '(', '<', '>', '=', '!', '~', '@', ';']).next()?;
    let is_name = name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        && ![".whl", ".zip", ".gz", ".tgz", ".bz2"].iter().any(|it| name.ends_with(it));
    is_name.then(|| name.to_lowercase().replace(['_', '.'], "-"))
}

fn split(text: &str) -> Vec<String> {
    let text = text.replace("\r\n", "\n").replace('\t', " ");
    let before = |line: &str, mark| line.split(mark).next().unwrap_or_default().trim().to_owned();
    let text = Vec::from_iter(text.split(['\r', '\n']).map(|it| before(&format!(" {it}"), " #")));
    let text = text.join("\n").replace("\\\n", " ");
    text.lines().filter(|it| !it.is_empty()).map(String::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn the_layout_of_a_file_does_not_change_its_pins() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("sub")).unwrap();
        for include in ["-r sub/b", "-rsub/b", "--requirement=sub/b", "  -c\t'sub/b' # why"] {
            for pin in ["a==1", "\u{feff}a==1\t# b", "# c \\\n a==1", "a==1 \\\n  --hash=sha256:0"]
            {
                for end in ["\n", "\r\n", "\r"] {
                    let text =
                        format!("{pin}\n\n-r ../a\n-r absent\n-f http://h/#x").replace('\n', end);
                    fs::write(dir.path().join("a"), include).unwrap();
                    fs::write(dir.path().join("sub/b"), &text).unwrap();
                    assert_eq!(
                        read(&dir.path().join("a")),
                        ["a==1", "-f http://h/#x"],
                        "{include} {text:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn only_a_named_requirement_has_a_name() {
        for line in ["A_b", "a.b[c]>=1", "a-b @ https://h/a.whl", "a-b;os_name=='nt'", "a-b (<2)"] {
            assert_eq!(name(line).as_deref(), Some("a-b"), "{line}");
        }
        for line in ["", ".", ".[a]", "-e a", "lib/a", "git+https://h/a@1", "a-1.tar.gz"] {
            assert_eq!(name(line), None, "{line}");
        }
    }
}
