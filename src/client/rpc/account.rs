//! Looks up operating system accounts.

use drigs_core::model::UserName;

/// Returns the name of the user who runs this process, the default owner of submitted jobs. For a caller who is not an admin, the
/// controller uses the authenticated user instead.
pub fn current_user() -> UserName {
    let names = ["USER", "LOGNAME"].into_iter().filter_map(|name| std::env::var(name).ok());
    let name = names.into_iter().find(|name| !name.is_empty());
    UserName::new(name.unwrap_or_else(|| account_name(rustix::process::getuid().as_raw())))
}

/// Whether `uid` is root or this process's own user. Both are trusted, because they can read and change the process's data
/// anyway.
pub fn is_root_or_self(uid: u32) -> bool {
    uid == 0 || uid == rustix::process::geteuid().as_raw()
}

/// Returns the account name of `uid` from the passwd file or a directory service, or `uid-N` if there is none.
pub fn account_name(uid: u32) -> String {
    let user = nix::unistd::User::from_uid(uid.into());
    user.ok().flatten().map_or_else(|| format!("uid-{uid}"), |user| user.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_have_names() {
        assert_eq!(account_name(0), "root");
        assert_eq!(account_name(4_000_000_017), "uid-4000000017");
    }
}
