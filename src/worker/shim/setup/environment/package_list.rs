//! The lines of a [`PackageList`](drigs_core::model::PackageList) of Python packages. Each is one of these:
//!
//! ```text
//! NAME==VERSION
//! [-e ]NAME @ git+URL@COMMIT[#FRAGMENT]
//! NAME @ URL#sha256=HASH
//! [-e ]NAME @ ./PATH_IN_THE_PROJECT
//! [-e ]NAME @ file:///PATH_OF_A_DIRECTORY
//! # COMMENT
//! ```
//!
//! A URL has no credentials. They are put back from the dependency files.

use std::path::{Path, PathBuf};

use super::requirements;
use drigs_core::model::{Collect as _, submit_context::Variables};

/// A shorter value could be a part of a URL by chance.
const MIN_SECRET_LEN: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source<'a> {
    Index,
    /// A repository or an archive, with its commit or hash.
    Url(&'a str),
    /// A file or directory in the project, or another directory.
    Local(&'a str),
}

#[derive(Clone, Copy, Debug)]
pub struct Pin<'a> {
    pub line: &'a str,
    pub name: &'a str,
    pub source: Source<'a>,
    pub is_editable: bool,
}

/// A URL in its parts, each with its delimiter. The path has no revision.
#[derive(Default)]
struct Url<'a> {
    scheme: &'a str,
    login: &'a str,
    path: &'a str,
    revision: &'a str,
    query: &'a str,
    fragment: &'a str,
}

pub fn pins(lines: &[String]) -> impl Iterator<Item = Pin<'_>> {
    lines.iter().filter(|it| !it.starts_with('#')).map(|line| {
        let rest = line.trim_start_matches("-e ");
        let (name, source) = match rest.split_once(" @ ") {
            None => (rest.split("==").next().unwrap_or_default(), Source::Index),
            Some((name, it))
                if it.starts_with('.') || it.starts_with("file:") && !it.contains("sha256=") =>
            {
                (name, Source::Local(it))
            }
            Some((name, url)) => (name, Source::Url(url)),
        };
        Pin { line, name, source, is_editable: rest != line }
    })
}

/// Returns the line for a package from `url`. `roots` are the paths of the working directory. The values of `private` are replaced by
/// references to them, which pip and uv expand.
pub fn line(name: &str, url: &str, roots: &[PathBuf], private: &Variables) -> String {
    let name = requirements::name(name).unwrap_or_else(|| name.to_owned());
    let inside = local_path(url)
        .and_then(|path| roots.iter().find_map(|it| Some(path.strip_prefix(it).ok()?.to_owned())));
    if let Some(path) = inside {
        return format!("{name} @ ./{}", path.display());
    }
    let Url { scheme, login, path, revision, fragment, .. } = Url::parse(url);
    let mut path = path.to_owned();
    for (name, value) in private.iter().filter(|it| it.1.len() >= MIN_SECRET_LEN) {
        path = path.replace(value, &format!("${{{name}}}"));
    }
    // Hosts of repositories need this user, which is no secret.
    let login = if login == "git@" { login } else { "" };
    format!("{name} @ {scheme}{login}{path}{revision}{fragment}")
}

/// Returns `url` with the credentials that it has somewhere in `text`. `expand` replaces the references to variables.
pub fn with_credentials(url: &str, text: &str, expand: &dyn Fn(&str) -> String) -> String {
    let own = Url::parse(url);
    let words = text
        .split(|it: char| it.is_whitespace() || "\"',;".contains(it))
        .filter(|it| it.contains("://") || it.contains("${"));
    let words = Vec::from_iter(words.map(expand));
    let place =
        |it: &Url<'_>| expand(it.path).trim_end_matches('/').trim_end_matches(".git").to_owned();
    let found = words.iter().map(|it| Url::parse(it)).find(|it| place(it) == place(&own));
    let Url { login, query, .. } = found
        .filter(|it| !it.login.is_empty() || !it.query.is_empty())
        .unwrap_or(Url { login: own.login, ..Url::default() });
    expand(&[own.scheme, login, own.path, own.revision, query, own.fragment].concat())
}

/// Returns the commit of a repository's URL.
pub fn commit(url: &str) -> Option<&str> {
    Url::parse(url).revision.strip_prefix('@')
}

/// Adds `NAME=VALUE` to the fragment of `url`.
pub fn with_fragment(url: &str, pair: &str) -> String {
    format!("{url}{}{pair}", if url.contains('#') { '&' } else { '#' })
}

pub fn local_path(url: &str) -> Option<PathBuf> {
    let path = url.strip_prefix("file://")?.split('#').next()?;
    Some(Path::new(&*percent_encoding::percent_decode_str(path).decode_utf8_lossy()).to_owned())
}

/// Sorts `lines` by name. Of several with one name, the last stays.
pub fn merge(lines: &[String]) -> Vec<String> {
    let comments = lines.iter().filter(|it| it.starts_with('#')).cloned();
    let by_name =
        pins(lines).map(|it| (requirements::name(it.name), it.line.to_owned())).into_map();
    by_name.into_values().chain(comments).collect()
}

impl<'a> Url<'a> {
    fn parse(url: &'a str) -> Url<'a> {
        let split = |text: &'a str, at: Option<usize>| text.split_at(at.unwrap_or(text.len()));
        let (scheme, rest) = url.split_at(url.find("://").map_or(0, |it| it + 3));
        let (rest, fragment) = split(rest, rest.find('#'));
        let (rest, query) = split(rest, rest.find('?'));
        let host = rest.split('/').next().unwrap_or_default();
        let (login, rest) = rest.split_at(host.rfind('@').map_or(0, |it| it + 1));
        let (path, revision) = split(rest, rest.rfind('@').filter(|_| scheme.contains('+')));
        Url { scheme, login, path, revision, query, fragment }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_has_no_credentials_and_gets_them_back() {
        let private = Variables::from([("TOKEN".into(), "hunter2".into())]);
        let expand = |text: &str| text.replace("${TOKEN}", "hunter2");
        for written in [
            "git+https://ann:hunter2@host/a/b.git@REV",
            "git+https://${TOKEN}@host/a/b@REV#subdirectory=c",
            "git+https://host/t/${TOKEN}/b@REV",
            "git+ssh://git@host/a/b@REV",
            "https://host/b-1.whl?signature=hunter2#sha256=00",
            "https://ann:hunter2@host:8/b@2-1.whl#sha256=00",
        ] {
            let resolved = expand(written).replace("REV", "c0ffee");
            let lines = [line("A_b", &resolved, &[], &private)];
            assert!(!lines[0].contains("hunter2") && lines[0].starts_with("a-b @ "), "{lines:?}");
            let Source::Url(url) = pins(&lines).next().unwrap().source else { panic!("{lines:?}") };
            let text = format!(
                "other @ https://x:y@host/a/b2\ndependencies = [\"a_b @ {}\"]",
                written.replace("REV", "main")
            );
            assert_eq!(with_credentials(url, &text, &expand), resolved);
        }
    }

    #[test]
    fn a_path_in_the_project_is_the_same_for_all_attempts() {
        let of = |url| line("a", url, &["/d/1/files".into()], &Variables::new());
        assert_eq!(
            [of("file:///d/1/files/my%20ops"), of("file:///d/1/files2")],
            ["a @ ./my ops", "a @ file:///d/1/files2"]
        );
    }
}
