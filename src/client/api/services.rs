//! Types for services: jobs that answer HTTP requests. Clients reach them through a gateway, a reverse proxy on a controller.

use std::net::SocketAddr;

use serde::Serialize;

use drigs_core::model::{AttemptId, JobId, Millis, UserName};

/// The cluster's services, and the gateways through which they are reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceList {
    /// The base URL of the gateway on each controller that responded, without a trailing slash.
    pub gateways: Vec<String>,
    pub services: Vec<ServiceView>,
}

/// All unfinished jobs of one user that have the same service name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ServiceView {
    pub name: String,
    pub user: UserName,
    pub jobs: Vec<JobId>,
    /// Whether all users may call the service, and not only its owner and admins.
    pub shared: bool,
    /// Number of running tasks that get requests: they pass the readiness check, or passed it before they became busy.
    pub ready: u32,
    /// Number of running tasks, not counting those that are being stopped.
    pub running: u32,
    /// The reason why one of the service's tasks is busy or not ready; `None` if at least one task is running and all running tasks
    /// pass the readiness check.
    pub problem: Option<String>,
    /// The names by which requests to `/v1` select the service's jobs.
    pub models: Vec<String>,
    /// Whether all tasks are asleep, so that the next request wakes one.
    pub asleep: bool,
}

/// One gateway's requests to the services that [sleep](drigs_core::model::Sleep).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficReport {
    pub controller: u64,
    pub jobs: Vec<JobTraffic>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobTraffic {
    pub job: JobId,
    /// The [version](drigs_core::model::Sleep::version) that the gateway obeys.
    pub version: u64,
    /// Number of requests that wait for a ready task.
    pub waiting: u32,
    /// The time since a request last ended or a task became ready. `None` if neither has happened.
    pub idle_for: Option<Millis>,
    /// The attempts that have been ready.
    pub attempts: Vec<AttemptTraffic>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttemptTraffic {
    pub attempt: AttemptId,
    /// Number of requests and WebSockets in progress.
    pub requests: u32,
    /// The time since a request last ended, or else since the attempt became ready.
    pub idle_for: Millis,
}

impl ServiceList {
    /// Returns the URL of a service on each gateway.
    pub fn urls(&self, service: &ServiceView) -> Vec<String> {
        let prefix = path_prefix(&service.user, &service.name);
        self.gateways.iter().map(|gateway| format!("{gateway}{prefix}/")).collect()
    }

    /// Makes the gateway URLs usable by replacing a wildcard address such as `0.0.0.0` with the given host. A wildcard appears when
    /// the cluster's only controller listens on all interfaces, and so does not know which host name its clients use.
    pub fn replace_wildcard_host(&mut self, host: &str) {
        for url in &mut self.gateways {
            if let Some((scheme, address)) = url.split_once("://")
                && let Ok(address) = address.parse::<SocketAddr>()
                && address.ip().is_unspecified()
            {
                *url = format!("{scheme}://{host}:{}", address.port());
            }
        }
    }
}

/// Returns `/USER/NAME`, the path under which every gateway serves a service.
pub fn path_prefix(user: &UserName, name: &str) -> String {
    format!("/{}/{}", percent_encode(user.as_str()), percent_encode(name))
}

/// Encodes text so that it is valid both as a URL path segment and in a cookie value.
pub fn percent_encode(text: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~@".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}

/// Returns the host of `HOST[:PORT]`. An IPv6 address keeps its brackets.
pub fn without_port(authority: &str) -> &str {
    let split = authority.rsplit_once(':').filter(|_| !authority.ends_with(']'));
    split.map_or(authority, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_names_stay_within_one_path_segment() {
        assert_eq!(path_prefix(&"ann@lab.example".into(), "chat"), "/ann@lab.example/chat");
        assert_eq!(path_prefix(&"a/b; é%".into(), "chat"), "/a%2Fb%3B%20%C3%A9%25/chat");
    }

    #[test]
    fn only_wildcard_hosts_are_replaced() {
        let gateways = ["http://0.0.0.0:1", "https://[::]:2", "http://10.0.0.1:3"];
        let mut list =
            ServiceList { gateways: gateways.map(String::from).into(), services: vec![] };
        list.replace_wildcard_host(without_port("[::1]:7070"));
        assert_eq!(list.gateways, ["http://[::1]:1", "https://[::1]:2", "http://10.0.0.1:3"]);
    }
}
