//! The command and environment of a distributed job's ranks, compatible with `torchrun`
//! (<https://docs.pytorch.org/docs/stable/elastic/run.html>).

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
};

use tokio::net::TcpSocket;

use crate::data::attempt_dir::{Portion, Rank, outcome_now};
use crate::data::settings::command::TORCHRUN;
use crate::system::machine::interface_with;
use crate::system::{env::env_var, nccl};
use drigs_core::model::{Assignment, AttemptId, Backend, EndReason, Ending, Launcher, Master};

/// One worker's view of a distributed (gang-scheduled) job: its node index, its ranks and the rendezvous address.
#[derive(Clone, Debug)]
pub struct Gang {
    pub attempt: AttemptId,
    pub start: Start,
    /// This worker's index among the nodes of the distributed job.
    pub node: u32,
    pub nodes: u32,
    pub first_rank: u32,
    /// The number of ranks on this worker.
    pub ranks: u32,
    pub world_size: u32,
    pub master: Master,
    /// The task's maximum number of retries.
    pub retries: u32,
    /// The address at which other workers reach this worker.
    pub own_address: Option<IpAddr>,
    pub interface: Option<String>,
    pub has_gpus: bool,
}

/// How a distributed job's processes are started on each node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// Run the job's command once per rank.
    Ranks,
    /// Run one `torchrun`, which starts the ranks.
    Torchrun,
    /// Run the job's command once per node.
    Once,
    /// Run the job's command once per node, with the variables from which a launcher learns the nodes.
    Launcher,
}

impl Gang {
    /// Returns this worker's node index, ranks and rendezvous settings for a distributed job, or `None` for a single-process job.
    pub fn of(assignment: &Assignment, own_address: Option<IpAddr>) -> Option<Gang> {
        let spec = &assignment.spec;
        let start = match (spec.backend, spec.launcher()) {
            (Backend::Distributed, Launcher::Drigs) => Start::Ranks,
            (Backend::Distributed, Launcher::Torchrun) => Start::Torchrun,
            (Backend::Distributed, Launcher::Command) => Start::Launcher,
            (Backend::Native | Backend::Docker, _) => Start::Once,
        };
        Some(Gang {
            attempt: assignment.attempt,
            start,
            node: assignment.node,
            nodes: assignment.nodes,
            first_rank: assignment.slice.first_rank,
            ranks: assignment.slice.ranks,
            world_size: assignment.world_size,
            master: assignment.master.clone()?,
            retries: spec.retry.max,
            own_address,
            interface: own_address.and_then(interface_with),
            has_gpus: !assignment.slice.gpus.is_empty(),
        })
    }

    /// Returns the default environment variables of a distributed job, such as NCCL's network interface. The user can override
    /// them.
    pub fn defaults(&self) -> impl Iterator<Item = (String, String)> + '_ {
        // Make ranks fail instead of hang when a peer dies.
        let fail_fast = ("TORCH_NCCL_ASYNC_ERROR_HANDLING", String::from("1"));
        // Lightning starts a node's ranks itself, and reads the node's index here.
        let node = (self.start == Start::Once).then(|| ("NODE_RANK", self.node.to_string()));
        let own = [fail_fast].into_iter().chain(node).map(env_var);
        let is_plain = self.start == Start::Once && self.nodes > 1;
        self.interfaces().chain(own).chain(if is_plain {
            self.rendezvous()
        } else {
            self.launcher_defaults()
        })
    }

    /// Returns the variables that make Gloo and NCCL use the worker's address, and not that of its host name.
    pub fn interfaces(&self) -> impl Iterator<Item = (String, String)> + '_ {
        self.interface.iter().flat_map(|name| {
            // Without `=`, NCCL treats the name as a prefix: `eth1` would also match `eth10`.
            let for_nccl = nccl::system_interface().unwrap_or_else(|| format!("={name}"));
            [("GLOO_SOCKET_IFNAME", name.clone()), (nccl::INTERFACE, for_nccl)].map(env_var)
        })
    }

    /// Returns the variables of [`Start::Launcher`].
    pub fn launcher_defaults(&self) -> Vec<(String, String)> {
        if self.start != Start::Launcher {
            return Vec::new();
        }
        let mut env = vec![
            ("MASTER_ADDR", self.master.address.clone()),
            ("MASTER_PORT", self.master.port.to_string()),
            ("NODE_RANK", self.node.to_string()),
            ("PET_NPROC_PER_NODE", self.ranks.to_string()),
        ];
        // For one process, `accelerate launch` runs the program without `torchrun`, so the command is itself the rank.
        if self.nodes > 1 && self.world_size == self.nodes {
            env.extend([("RANK", self.node.to_string()), ("WORLD_SIZE", self.nodes.to_string())]);
            // With this variable, Lightning starts no ranks. Without GPUs, its program chooses their number.
            env.extend(self.has_gpus.then(|| ("LOCAL_RANK", String::from("0"))));
        }
        env.into_iter().map(env_var).chain(self.rendezvous()).collect()
    }

    /// Returns the variables that connect the nodes. `PET_NAME` is the default of `torchrun --name`, which `accelerate launch` uses too.
    fn rendezvous(&self) -> Vec<(String, String)> {
        let Master { address, port } = &self.master;
        let host = if address.contains(':') { format!("[{address}]") } else { address.clone() };
        let mut env = vec![
            ("PET_NNODES", self.nodes.to_string()),
            ("PET_NODE_RANK", self.node.to_string()),
            ("PET_MASTER_ADDR", address.clone()),
            ("PET_MASTER_PORT", port.to_string()),
            // This overrides `--master-port`. Accelerate always passes one, 29500 by default, at which two jobs would meet.
            ("PET_RDZV_ENDPOINT", format!("{host}:{port}")),
        ];
        // c10d otherwise compares the endpoint with the host name's address, which may be 127.0.1.1 (pytorch/pytorch#73656).
        // A plain job may run `torchrun --standalone` on each node, which `is_host=0` would leave without a store.
        if self.node == 0 || self.start == Start::Launcher {
            env.push(("PET_RDZV_CONF", format!("is_host={}", u8::from(self.node == 0))));
        }
        // c10d otherwise tells the other nodes this host's name, which they may not know (pytorch/pytorch#150532).
        env.extend(self.own_address.map(|own| ("PET_LOCAL_ADDR", own.to_string())));
        env.into_iter().map(env_var).collect()
    }

    /// Returns the environment variables shared by all ranks on this worker.
    pub fn env(&self) -> Vec<(String, String)> {
        let mut env = vec![
            ("DRIGS_NODE", self.node.to_string()),
            ("DRIGS_NODES", self.nodes.to_string()),
            ("MASTER_ADDR", self.master.address.clone()),
            ("MASTER_PORT", self.master.port.to_string()),
        ];
        if self.start == Start::Ranks {
            env.extend([
                ("WORLD_SIZE", self.world_size.to_string()),
                ("LOCAL_WORLD_SIZE", self.ranks.to_string()),
                ("GROUP_RANK", self.node.to_string()),
                ("GROUP_WORLD_SIZE", self.nodes.to_string()),
                ("ROLE_NAME", String::from("default")),
                ("ROLE_WORLD_SIZE", self.world_size.to_string()),
                ("TORCHELASTIC_RUN_ID", self.attempt.to_string()),
                ("TORCHELASTIC_RESTART_COUNT", (self.attempt.number - 1).to_string()),
                ("TORCHELASTIC_MAX_RESTARTS", self.retries.to_string()),
                // Rank 0 hosts the rendezvous store.
                ("TORCHELASTIC_USE_AGENT_STORE", String::from("False")),
            ]);
        }
        env.into_iter().map(env_var).collect()
    }

    /// Returns the rank number and rank-specific environment variables of each process that DRIGS starts on this worker. Empty if
    /// `torchrun` starts the ranks, or if the command runs once per node.
    pub fn ranks(&self) -> Vec<Rank> {
        if self.start != Start::Ranks {
            return Vec::new();
        }
        let rank = |local: u32| {
            let rank = self.first_rank + local;
            let own = [("RANK", rank), ("ROLE_RANK", rank), ("LOCAL_RANK", local)];
            let env = own.map(|(name, number)| env_var((name, number.to_string())));
            Rank { rank, env: BTreeMap::from(env) }
        };
        (0..self.ranks).map(rank).collect()
    }

    pub fn portion(&self) -> Portion {
        Portion { node: self.node, first_rank: self.first_rank, ranks: self.ranks }
    }

    /// Returns `command`, wrapped in `torchrun` if the job uses that launcher.
    pub fn command(&self, command: &[String]) -> Vec<String> {
        if self.start != Start::Torchrun {
            return command.to_vec();
        }
        let program = command.first().map_or("", String::as_str);
        let is_python = Path::new(program)
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"python"));
        // Use the job's own interpreter, which has the job's libraries.
        let torchrun = match is_python {
            true => vec![program.to_owned(), "-m".to_owned(), "torch.distributed.run".to_owned()],
            false => vec!["torchrun".to_owned()],
        };
        let flags = [
            ("--nnodes", self.nodes.to_string()),
            ("--node_rank", self.node.to_string()),
            ("--nproc_per_node", self.ranks.to_string()),
            ("--master_addr", self.master.address.clone()),
            ("--master_port", self.master.port.to_string()),
            ("--rdzv_id", self.attempt.to_string()),
        ];
        let flags = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]);
        let fixed = TORCHRUN.iter().map(|word| (*word).to_owned());
        torchrun.into_iter().chain(flags).chain(fixed).chain(command.iter().cloned()).collect()
    }

    /// Whether this worker cannot reach rank 0, because rank 0's machine gave a loopback address such as `127.0.0.1` as its own.
    fn is_master_unreachable(&self) -> bool {
        let is_local = |address: IpAddr| address.is_loopback();
        self.first_rank > 0
            && self.master.address.parse().is_ok_and(is_local)
            && self.own_address.is_some_and(|own| !is_local(own))
    }

    /// Whether rank 0 is assigned to this worker and its rendezvous port is in use.
    pub fn is_port_taken(&self) -> bool {
        self.first_rank == 0 && is_in_use(self.master.port)
    }
}

/// Whether a process listens on this TCP port, at any address.
pub(crate) fn is_in_use(port: u16) -> bool {
    let wildcards = [IpAddr::from(Ipv4Addr::UNSPECIFIED), IpAddr::from(Ipv6Addr::UNSPECIFIED)];
    wildcards.into_iter().any(|address| {
        probe(SocketAddr::new(address, port)).is_err_and(|it| it.kind() == ErrorKind::AddrInUse)
    })
}

/// Binds `address` as a server would, but does not listen. Ranks on other workers may already be connecting: they retry after a
/// refusal, but fail if a listener accepts their connection and then closes.
fn probe(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Returns the failure to report if the attempt's ranks cannot start on this worker.
pub fn obstacle(assignment: &Assignment, gang: Option<&Gang>) -> Option<Ending> {
    let end = |reason, message: String| Some(outcome_now(reason, &message));
    let spec = &assignment.spec;
    match gang {
        _ if spec.backend != Backend::Distributed => None,
        // Jobs that an earlier release has stored can have this combination.
        _ if spec.container.is_some() && spec.launcher() == Launcher::Drigs => end(
            EndReason::StartFailed,
            "a distributed job's ranks in containers need the launcher `torchrun`".into(),
        ),
        None => end(EndReason::NodeLost, "the assignment has no rendezvous address".into()),
        Some(gang) if gang.is_master_unreachable() => end(
            EndReason::StartFailed,
            format!(
                "the worker of rank 0 advertises the loopback address {}; restart that worker with --address",
                gang.master.address
            ),
        ),
        Some(gang) if gang.is_port_taken() => end(
            EndReason::Rendezvous,
            format!("rendezvous port {} is already in use", gang.master.port),
        ),
        Some(_) => None,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use drigs_core::model::{JobId, TaskId};

    pub fn gang(start: Start) -> Gang {
        Gang {
            attempt: AttemptId { task: TaskId { job: JobId(12), index: 0 }, number: 2 },
            start,
            node: 1,
            nodes: 2,
            first_rank: 2,
            ranks: 2,
            world_size: 4,
            master: Master { address: "10.0.0.7".to_owned(), port: 20_001 },
            retries: 3,
            own_address: None,
            interface: None,
            has_gpus: true,
        }
    }

    #[test]
    fn only_a_command_that_may_be_a_launcher_gets_its_variables() {
        let defaults = |gang: Gang| BTreeMap::from_iter(gang.defaults());
        for start in [Start::Ranks, Start::Torchrun, Start::Once] {
            let env = defaults(gang(start));
            assert_eq!(env.keys().any(|name| name.starts_with("PET_")), start == Start::Once);
            assert!(!env.contains_key("PET_NPROC_PER_NODE"));
            assert_eq!(env.contains_key("NODE_RANK"), start == Start::Once);
        }
        let master = Master { address: "fd00::7".to_owned(), port: 20_001 };
        let env = defaults(Gang { master, ..gang(Start::Launcher) });
        assert_eq!(env["PET_RDZV_ENDPOINT"], "[fd00::7]:20001");
        assert_eq!([&env["PET_NODE_RANK"], &env["PET_RDZV_CONF"]], ["1", "is_host=0"]);
        assert!(!env.contains_key("RANK"));
        let env = defaults(Gang { ranks: 1, world_size: 2, ..gang(Start::Launcher) });
        assert_eq!([&env["RANK"], &env["WORLD_SIZE"], &env["LOCAL_RANK"]], ["1", "2", "0"]);
    }

    #[track_caller]
    fn check(command: &str, expected: &str) {
        let words: Vec<String> = command.split(' ').map(str::to_owned).collect();
        assert_eq!(gang(Start::Torchrun).command(&words).join(" "), expected);
    }

    #[test]
    fn torchrun_gets_the_rendezvous_flags() {
        let flags = "--nnodes 2 --node_rank 1 --nproc_per_node 2 --master_addr 10.0.0.7 --master_port 20001 --rdzv_id 12.0.2 \
                     --max_restarts 0 --no_python";
        check(
            "/venv/bin/python3 -u train.py",
            &format!(
                "/venv/bin/python3 -m torch.distributed.run {flags} /venv/bin/python3 -u train.py"
            ),
        );
        check("./train", &format!("torchrun {flags} ./train"));
    }

    #[test]
    fn a_master_on_another_machines_loopback_is_out_of_reach() {
        let at = |master: &str, own: &str| {
            let master = Master { address: master.to_owned(), port: 20_001 };
            Gang { master, own_address: own.parse().ok(), ..gang(Start::Ranks) }
                .is_master_unreachable()
        };
        assert!(at("127.0.0.1", "10.0.0.8"));
        assert!(!at("127.0.0.1", "127.0.0.1") && !at("10.0.0.7", "10.0.0.8"));
    }

    #[test]
    fn a_listener_on_any_address_takes_the_port() {
        // A closed listener would not do as the free port: a child process of another test can hold a copy of it.
        let bound = probe((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let port = bound.local_addr().unwrap().port();
        let master = Master { address: String::new(), port };
        let mut gang = Gang { master, first_rank: 0, ..gang(Start::Ranks) };
        assert!(!gang.is_port_taken());
        let _listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        assert!(gang.is_port_taken());
        gang.first_rank = 2;
        assert!(!gang.is_port_taken(), "rank 0 runs on another worker");
    }

    #[test]
    fn the_port_check_refuses_early_ranks_and_does_not_take_the_port() {
        let checking = probe((Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
        let port = checking.local_addr().unwrap().port();
        let early_rank = TcpStream::connect((Ipv4Addr::LOCALHOST, port));
        assert_eq!(early_rank.unwrap_err().kind(), ErrorKind::ConnectionRefused);
        // A child process that is starting holds a copy of the socket until it calls `exec`.
        let master = Master { address: String::new(), port };
        assert!(!Gang { master, first_rank: 0, ..gang(Start::Ranks) }.is_port_taken());
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).expect("rank 0 can listen");
    }
}
