//! Decides which directory is `HOME` in a container.

use std::{collections::BTreeMap, path::Path};

/// `HOME` in a container that does not mount the user's. The image has no account, and so no home directory, for the job's uid.
pub const TEMPORARY: &str = "/home/drigs-job";

/// Returns the path at which a container with `volumes` has the host's directory `home`.
///
/// Returns `None` if the container should keep [`TEMPORARY`]: because a volume replaces that, or because `home` is not mounted
/// writable. Programs write their caches and settings to `HOME`.
pub fn mounted(volumes: &BTreeMap<String, String>, home: &str) -> Option<String> {
    let home = Path::new(home);
    home.parent().filter(|_| home.is_absolute())?;
    let mut innermost: Option<(&Path, &str, &str)> = None;
    for (source, target) in volumes {
        let (target, options) = target.split_once(':').unwrap_or((target, ""));
        if Path::new(target) == Path::new(TEMPORARY) {
            return None;
        }
        if let Ok(rest) = home.strip_prefix(source)
            && innermost.is_none_or(|(other, ..)| rest.iter().count() < other.iter().count())
        {
            innermost = Some((rest, target, options));
        }
    }
    let (rest, target, options) = innermost?;
    let inside = Path::new(target).components().chain(rest.components());
    let inside = std::path::PathBuf::from_iter(inside).to_str()?.to_owned();
    (!options.split(',').any(|it| it == "ro")).then_some(inside)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_writable_mount_of_the_home_counts() {
        for (volumes, home, expected) in [
            ("/home/ann:/home/ann", "/home/ann", Some("/home/ann")),
            ("/home/ann/:/work:rw", "/home/ann/", Some("/work")),
            ("/home:/users", "/home/ann", Some("/users/ann")),
            ("/home:/home:ro /home/ann:/work", "/home/ann", Some("/work")),
            ("/home:/home /home/ann:/home/ann:z,ro", "/home/ann", None),
            ("/home/ann/project:/home/ann/project", "/home/ann", None),
            ("/home/ann:/home/ann", "/home/anne", None),
            ("/home/ann:/home/ann /scratch:/home/drigs-job", "/home/ann", None),
            ("/:/host", "/", None),
            ("/:/host", "", None),
        ] {
            let pairs = volumes.split(' ').map(|it| crate::spec::value::volume(it).unwrap());
            assert_eq!(mounted(&pairs.collect(), home).as_deref(), expected, "{volumes}");
        }
    }
}
