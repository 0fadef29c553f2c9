//! Validation of the notifications that a job requests, and of the settings of a [destination](crate::model::Destination).

use crate::model::{
    Destination, DestinationSettings, Notify,
    check::{Check, check_user, invalid},
    cluster::notify::{is_domain, mail_domain},
};

const MAX_USERS: usize = 1000;
/// Maximum length of a mail server's list of allowed recipient domains, and of its list of admin addresses.
const MAX_MAIL_ENTRIES: usize = 16;

impl Notify {
    pub(crate) fn check(&self) -> Check {
        if self.on.is_empty() {
            return invalid(
                "notify_to",
                "recipients are given, but no job events to notify them of; add `--notify end`, for example",
            );
        }
        check_count("notify_to", self.to.len(), Notify::MAX_TARGETS)?;
        // The message does not quote the target, because a user may have passed a webhook's URL.
        match self.to.iter().all(|it| Destination::is_name(it) || mail_domain(it).is_some()) {
            true => Ok(()),
            false => invalid(
                "notify_to",
                "expected a destination's name or a mail address such as ann@example.org; only admins can add URLs",
            ),
        }
    }
}

impl DestinationSettings {
    /// Validates the settings of the notification [destination](crate::model::Destination) called `name`.
    ///
    /// # Errors
    /// Reports the first invalid setting, or that the destination would receive nothing.
    pub fn check(&self, name: &str) -> Check {
        if !Destination::is_name(name) {
            let message = "invalid destination name; use up to 63 letters, digits, `-` and `_`, starting with a letter or digit";
            return invalid("name", message);
        }
        check_count("users", self.users.len(), MAX_USERS)?;
        self.users.iter().try_for_each(|user| check_user(user.as_str()))?;
        let takes_jobs = self.all_users || !self.users.is_empty();
        if !takes_jobs && !self.alerts {
            let message = "the notification destination would receive nothing; add --all-users, --users or --alerts";
            return invalid("users", message);
        }
        match &self.from {
            Some(_) if self.format.is_some() => {
                invalid("format", "--format is only for webhooks; leave it out for a mail server")
            }
            Some(from) => self.check_mail(from, takes_jobs),
            None if self.domains.is_empty() && self.admins.is_empty() => Ok(()),
            None => invalid(
                "from",
                "--domains and --admins are only for mail destinations; add the sender's address with --from, or remove these flags for a webhook",
            ),
        }
    }

    fn check_mail(&self, from: &str, takes_jobs: bool) -> Check {
        check_count("domains", self.domains.len(), MAX_MAIL_ENTRIES)?;
        check_count("admins", self.admins.len(), MAX_MAIL_ENTRIES)?;
        check_address("from", from)?;
        self.admins.iter().try_for_each(|address| check_address("admins", address))?;
        if let Some(domain) = self.domains.iter().find(|domain| !is_domain(domain)) {
            return invalid("domains", format!("{domain:?} is not a domain such as example.org"));
        }
        if takes_jobs && self.domains.is_empty() {
            return invalid(
                "domains",
                "the mail destination has no allowed recipient domains; list the domains that jobs may send mail to (--domains)",
            );
        }
        match self.alerts == self.admins.is_empty() {
            true => invalid(
                "admins",
                "a mail destination sends cluster alerts (--alerts) to the addresses in --admins; give both flags, or neither",
            ),
            false => Ok(()),
        }
    }
}

/// Validates a mail address.
///
/// # Errors
/// The text is not a plain address such as `ann@example.org`.
pub fn check_address(field: &'static str, address: &str) -> Check {
    match mail_domain(address) {
        Some(_) => Ok(()),
        None => {
            invalid(field, format!("{address:?} is not a mail address such as ann@example.org"))
        }
    }
}

fn check_count(field: &'static str, count: usize, max: usize) -> Check {
    match count > max {
        true => invalid(field, format!("the list has {count} entries; the limit is {max}")),
        false => Ok(()),
    }
}
