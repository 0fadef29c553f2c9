//! The options of `sbatch`, `srun` and `salloc`, and what DRIGS does with each.
//!
//! The names follow the manual pages of Slurm 22.05. The `container-…` options are those of the Pyxis plugin.

/// The commands that share the option table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    Sbatch,
    Srun,
    Salloc,
}

/// Whether an option takes a value. An optional value must be attached, as in `--exclusive=user` or `-K1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value {
    None,
    Required,
    Optional,
}

/// What DRIGS does with an option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    Used,
    /// The option is accepted, because DRIGS can ignore it without an effect on the job's resources, placement or results.
    Accepted,
    /// DRIGS ignores the option, and prints a warning that contains this explanation.
    Warned(&'static str),
    /// DRIGS rejects the option. The string tells the user what to use instead.
    Refused(&'static str),
}

/// One row of the option table.
#[derive(Debug)]
pub struct Definition {
    pub option: Opt,
    /// The long name, followed by its aliases.
    pub names: &'static [&'static str],
    pub short: Option<char>,
    pub value: Value,
    pub programs: &'static [Program],
    pub support: Support,
}

impl Program {
    pub fn name(self) -> &'static str {
        match self {
            Program::Sbatch => "sbatch",
            Program::Srun => "srun",
            Program::Salloc => "salloc",
        }
    }

    /// Returns the options that the command has.
    pub fn definitions(self) -> impl Iterator<Item = &'static Definition> {
        DEFINITIONS.iter().filter(move |it| it.programs.contains(&self))
    }

    /// Returns the environment variables that set options of the command. A later variable overrides an earlier one.
    pub fn variables(self) -> impl Iterator<Item = (String, Opt)> {
        let (prefix, own) = match self {
            Program::Sbatch => ("SBATCH_", SBATCH_VARIABLES),
            Program::Srun => ("SLURM_", SRUN_VARIABLES),
            Program::Salloc => ("SALLOC_", SALLOC_VARIABLES),
        };
        let shared =
            SHARED_VARIABLES.iter().map(move |(name, it)| (format!("{prefix}{name}"), *it));
        shared.chain(own.iter().map(|(name, option)| ((*name).to_owned(), *option)))
    }
}

impl Opt {
    pub fn definition(self) -> &'static Definition {
        &DEFINITIONS[self as usize]
    }

    /// Returns the long name, without dashes.
    pub fn name(self) -> &'static str {
        self.definition().names[0]
    }
}

const ALL: &[Program] = &[Program::Sbatch, Program::Srun, Program::Salloc];
const SBATCH: &[Program] = &[Program::Sbatch];
const SRUN: &[Program] = &[Program::Srun];
const SALLOC: &[Program] = &[Program::Salloc];
const SBATCH_SRUN: &[Program] = &[Program::Sbatch, Program::Srun];
const SBATCH_SALLOC: &[Program] = &[Program::Sbatch, Program::Salloc];
const SRUN_SALLOC: &[Program] = &[Program::Srun, Program::Salloc];

const USE_CONSTRAINT: &str = "label the suitable workers and select them with --constraint";
const NO_SOCKETS: &str =
    "DRIGS does not schedule sockets or cores; use --ntasks-per-node and --cpus-per-task";
const NO_THREADS: &str = "DRIGS counts each hardware thread as one CPU";
const RUN_IN_SCRIPT: &str =
    "DRIGS runs only the job's own command; put setup and cleanup commands in the job's script";
const COPY_IN_SCRIPT: &str = "DRIGS has no burst buffers or file broadcast; use a shared directory, or copy the files in the job's script";
const SET_ON_WORKER: &str = "jobs cannot set clock frequencies or power limits; configure them on the workers, for example in their prolog";
const OTHER_USER: &str =
    "to run a job as another user, submit with that user's token, or use `drigs submit --user`";

/// Declares [`Opt`] and [`DEFINITIONS`] from rows of the form `Variant "name" | "alias", 'short', value, programs, support;`.
/// A space stands for no short name.
macro_rules! options {
    ($($variant:ident $($name:literal)|+, $short:literal, $value:ident, $programs:ident, $support:ident $(($text:expr))?;)*) => {
        /// An option of `sbatch`, `srun` or `salloc`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Opt {
            $($variant,)*
        }

        /// The option table, in the order of the variants of [`Opt`].
        static DEFINITIONS: &[Definition] = &[$(Definition {
            option: Opt::$variant,
            names: &[$($name),+],
            short: if $short == ' ' { None } else { Some($short) },
            value: Value::$value,
            programs: $programs,
            support: Support::$support $(($text))?,
        },)*];
    };
}

options! {
    AccelBind "accel-bind", ' ', Required, SRUN, Accepted;
    Account "account", 'A', Required, ALL, Used;
    AcctgFreq "acctg-freq", ' ', Required, ALL, Accepted;
    Array "array", 'a', Required, SBATCH, Used;
    Batch "batch", ' ', Required, SBATCH, Refused("the batch host cannot have its own features; use --constraint, which applies to all nodes");
    Bb "bb", ' ', Required, ALL, Refused(COPY_IN_SCRIPT);
    Bbf "bbf", ' ', Required, ALL, Refused(COPY_IN_SCRIPT);
    Bcast "bcast", ' ', Optional, SRUN, Refused(COPY_IN_SCRIPT);
    BcastExclude "bcast-exclude", ' ', Required, SRUN, Accepted;
    Begin "begin", 'b', Required, ALL, Used;
    Bell "bell", ' ', None, SALLOC, Accepted;
    Chdir "chdir" | "workdir", 'D', Required, ALL, Used;
    ClusterConstraint "cluster-constraint", ' ', Required, ALL, Refused("choose the cluster with DRIGS_CONTROLLERS");
    Clusters "clusters" | "cluster", 'M', Required, ALL, Used;
    Comment "comment", ' ', Required, ALL, Used;
    Compress "compress", ' ', Optional, SRUN, Accepted;
    Constraint "constraint", 'C', Required, ALL, Used;
    Container "container", ' ', Required, ALL, Refused("DRIGS does not run OCI bundles; use --container-image with an image from a registry");
    ContainerEntrypoint "container-entrypoint", ' ', None, ALL, Refused(RUN_IN_SCRIPT);
    ContainerEnv "container-env", ' ', Required, ALL, Used;
    ContainerImage "container-image", ' ', Required, ALL, Used;
    ContainerMountHome "container-mount-home", ' ', None, ALL, Used;
    ContainerMounts "container-mounts", ' ', Required, ALL, Used;
    ContainerName "container-name", ' ', Required, ALL, Accepted;
    ContainerReadonly "container-readonly", ' ', None, ALL, Warned("the container's own files are writable, and are discarded when the job ends");
    ContainerRemapRoot "container-remap-root", ' ', None, ALL, Refused("containers run as the job's user; install software when you build the image");
    ContainerSave "container-save", ' ', Required, ALL, Refused("DRIGS does not save a job's container as an image; build the image with `docker build`");
    ContainerWorkdir "container-workdir", ' ', Required, ALL, Used;
    ContainerWritable "container-writable", ' ', None, ALL, Accepted;
    Contiguous "contiguous", ' ', None, ALL, Refused("DRIGS does not select contiguous nodes; name the nodes with --nodelist");
    CoreSpec "core-spec", 'S', Required, ALL, Refused("a job cannot reserve CPUs for the system; to leave some free, start the worker with a lower --cpus");
    CoresPerSocket "cores-per-socket", ' ', Required, ALL, Refused(NO_SOCKETS);
    CpuBind "cpu-bind" | "cpu_bind", ' ', Required, SRUN, Accepted;
    CpuFreq "cpu-freq", ' ', Required, ALL, Refused(SET_ON_WORKER);
    CpusPerGpu "cpus-per-gpu", ' ', Required, ALL, Used;
    CpusPerTask "cpus-per-task", 'c', Required, ALL, Used;
    Deadline "deadline", ' ', Required, ALL, Refused("DRIGS has no job deadlines; use --time, and cancel the job if it starts too late");
    DelayBoot "delay-boot", ' ', Required, ALL, Accepted;
    Dependency "dependency", 'd', Required, ALL, Used;
    DisableStatus "disable-status", 'X', None, SRUN, Accepted;
    Distribution "distribution", 'm', Required, ALL, Used;
    Epilog "epilog", ' ', Required, SRUN, Refused(RUN_IN_SCRIPT);
    Error "error", 'e', Required, SBATCH_SRUN, Used;
    Exact "exact", ' ', None, SRUN, Used;
    Exclude "exclude", 'x', Required, ALL, Used;
    Exclusive "exclusive", ' ', Optional, ALL, Used;
    Export "export", ' ', Required, SBATCH_SRUN, Used;
    ExportFile "export-file", ' ', Required, SBATCH, Used;
    ExtraNodeInfo "extra-node-info", 'B', Required, ALL, Refused(NO_SOCKETS);
    GetUserEnv "get-user-env", ' ', Optional, SBATCH_SALLOC, Used;
    Gid "gid", ' ', Required, ALL, Refused("jobs run with their user's groups; use `sg` in the job's script");
    GpuBind "gpu-bind", ' ', Required, ALL, Used;
    GpuFreq "gpu-freq", ' ', Required, ALL, Refused(SET_ON_WORKER);
    Gpus "gpus", 'G', Required, ALL, Used;
    GpusPerNode "gpus-per-node", ' ', Required, ALL, Used;
    GpusPerSocket "gpus-per-socket", ' ', Required, ALL, Refused("DRIGS does not schedule sockets; use --gpus-per-node");
    GpusPerTask "gpus-per-task", ' ', Required, ALL, Used;
    Gres "gres", ' ', Required, ALL, Used;
    GresFlags "gres-flags", ' ', Required, ALL, Accepted;
    Help "help" | "usage", 'h', None, ALL, Used;
    HetGroup "het-group" | "pack-group", ' ', Required, SRUN, Refused("DRIGS has no heterogeneous jobs; submit each component as a separate job");
    Hint "hint", ' ', Required, ALL, Warned(NO_THREADS);
    Hold "hold", 'H', None, ALL, Used;
    IgnorePbs "ignore-pbs", ' ', None, SBATCH, Accepted;
    Immediate "immediate", 'I', Optional, SRUN_SALLOC, Used;
    Input "input", 'i', Required, SBATCH_SRUN, Used;
    JobId "jobid", ' ', Required, SRUN, Used;
    JobName "job-name", 'J', Required, ALL, Used;
    KillCommand "kill-command", 'K', Optional, SALLOC, Used;
    KillOnBadExit "kill-on-bad-exit", 'K', Optional, SRUN, Used;
    KillOnInvalidDep "kill-on-invalid-dep", ' ', Required, SBATCH, Accepted;
    Label "label", 'l', None, SRUN, Used;
    Licenses "licenses", 'L', Required, ALL, Refused("DRIGS does not track licenses; limit concurrent jobs with an array's %N or with --dependency=singleton");
    MailType "mail-type", ' ', Required, ALL, Used;
    MailUser "mail-user", ' ', Required, ALL, Used;
    McsLabel "mcs-label", ' ', Required, ALL, Refused("DRIGS has no MCS labels; use --exclusive to keep other jobs off the nodes");
    Mem "mem", ' ', Required, ALL, Used;
    MemBind "mem-bind" | "mem_bind", ' ', Required, ALL, Accepted;
    MemPerCpu "mem-per-cpu", ' ', Required, ALL, Used;
    MemPerGpu "mem-per-gpu", ' ', Required, ALL, Used;
    MinCpus "mincpus", ' ', Required, ALL, Used;
    Mpi "mpi", ' ', Required, SRUN, Used;
    MsgTimeout "msg-timeout", ' ', Required, SRUN, Accepted;
    MultiProg "multi-prog", ' ', None, SRUN, Refused("all tasks of a step run the same command; run a script that chooses the program by $SLURM_PROCID");
    Network "network", ' ', Required, ALL, Refused(USE_CONSTRAINT);
    Nice "nice", ' ', Optional, ALL, Warned("DRIGS has no nice values; use --priority, or a partition with a lower priority");
    NoAllocate "no-allocate", 'Z', None, SRUN, Refused("tasks run only inside an allocation; allocate the nodes with --nodelist");
    NoBell "no-bell", ' ', None, SALLOC, Accepted;
    NoContainerEntrypoint "no-container-entrypoint", ' ', None, ALL, Accepted;
    NoContainerMountHome "no-container-mount-home", ' ', None, ALL, Used;
    NoContainerRemapRoot "no-container-remap-root", ' ', None, ALL, Accepted;
    NoKill "no-kill", 'k', Optional, ALL, Warned("a job that loses one of its nodes stops on all nodes");
    NoRequeue "no-requeue", ' ', None, SBATCH, Used;
    NoShell "no-shell", ' ', None, SALLOC, Used;
    NodeFile "nodefile", 'F', Required, ALL, Used;
    NodeList "nodelist", 'w', Required, ALL, Used;
    Nodes "nodes", 'N', Required, ALL, Used;
    Ntasks "ntasks", 'n', Required, ALL, Used;
    NtasksPerCore "ntasks-per-core", ' ', Required, ALL, Used;
    NtasksPerGpu "ntasks-per-gpu", ' ', Required, ALL, Used;
    NtasksPerNode "ntasks-per-node" | "tasks-per-node", ' ', Required, ALL, Used;
    NtasksPerSocket "ntasks-per-socket", ' ', Required, ALL, Refused(NO_SOCKETS);
    OpenMode "open-mode", ' ', Required, SBATCH_SRUN, Used;
    Output "output", 'o', Required, SBATCH_SRUN, Used;
    Overcommit "overcommit", 'O', None, ALL, Used;
    Overlap "overlap", ' ', None, SRUN, Used;
    Oversubscribe "oversubscribe", 's', None, ALL, Accepted;
    Parsable "parsable", ' ', None, SBATCH, Used;
    Partition "partition", 'p', Required, ALL, Used;
    Power "power", ' ', Required, ALL, Refused(SET_ON_WORKER);
    Prefer "prefer", ' ', Required, ALL, Warned("DRIGS has no preferred node features; use --constraint to require the features");
    PreserveEnv "preserve-env", 'E', None, SRUN, Used;
    Priority "priority", ' ', Required, ALL, Used;
    Profile "profile", ' ', Required, ALL, Warned("DRIGS writes no profile files; `drigs inspect` shows a job's metrics");
    Prolog "prolog", ' ', Required, SRUN, Refused(RUN_IN_SCRIPT);
    Propagate "propagate", ' ', Optional, SBATCH_SRUN, Used;
    Pty "pty", ' ', None, SRUN, Used;
    Qos "qos", 'q', Required, ALL, Used;
    Quiet "quiet", 'Q', None, ALL, Used;
    QuitOnInterrupt "quit-on-interrupt", ' ', None, SRUN, Used;
    Reboot "reboot", ' ', None, ALL, Refused("a job cannot reboot its nodes; drain the worker and restart its machine");
    Relative "relative", 'r', Required, SRUN, Used;
    Requeue "requeue", ' ', None, SBATCH, Used;
    Reservation "reservation", ' ', Required, ALL, Used;
    ResvPorts "resv-ports", ' ', Optional, SRUN, Refused("derive a port from $SLURM_JOB_ID");
    SendLibs "send-libs", ' ', Optional, SRUN, Accepted;
    Signal "signal", ' ', Required, ALL, Used;
    SlurmdDebug "slurmd-debug", ' ', Required, SRUN, Accepted;
    SocketsPerNode "sockets-per-node", ' ', Required, ALL, Refused(NO_SOCKETS);
    SpreadJob "spread-job", ' ', None, ALL, Used;
    Switches "switches", ' ', Required, ALL, Warned("DRIGS does not place jobs by network switch topology");
    TaskEpilog "task-epilog", ' ', Required, SRUN, Refused("DRIGS has no task prolog or epilog; put those commands in a wrapper script, and start that script with srun");
    TaskProlog "task-prolog", ' ', Required, SRUN, Refused("DRIGS has no task prolog or epilog; put those commands in a wrapper script, and start that script with srun");
    TestOnly "test-only", ' ', None, SBATCH_SRUN, Used;
    ThreadSpec "thread-spec", ' ', Required, ALL, Refused("a job cannot reserve CPUs for the system; to leave some free, start the worker with a lower --cpus");
    Threads "threads", 'T', Required, SRUN, Accepted;
    ThreadsPerCore "threads-per-core", ' ', Required, ALL, Warned(NO_THREADS);
    Time "time", 't', Required, ALL, Used;
    TimeMin "time-min", ' ', Required, ALL, Accepted;
    Tmp "tmp", ' ', Required, ALL, Used;
    TresPerTask "tres-per-task", ' ', Required, ALL, Refused("request each task's resources with --cpus-per-task and --gpus-per-task");
    Uid "uid", ' ', Required, ALL, Refused(OTHER_USER);
    Unbuffered "unbuffered", 'u', None, SRUN, Used;
    UseMinNodes "use-min-nodes", ' ', None, ALL, Used;
    Verbose "verbose", 'v', None, ALL, Accepted;
    Version "version", 'V', None, ALL, Used;
    Wait "wait", 'W', None, SBATCH, Used;
    WaitAllNodes "wait-all-nodes", ' ', Required, SBATCH_SALLOC, Accepted;
    WaitSeconds "wait", 'W', Required, SRUN, Used;
    Wckey "wckey", ' ', Required, ALL, Used;
    Wrap "wrap", ' ', Required, SBATCH, Used;
    X11 "x11", ' ', Optional, SRUN_SALLOC, Refused("DRIGS has no X11 forwarding; forward a port with `drigs port-forward`");
}

/// The environment variables that set options of `sbatch`, `srun` and `salloc` alike. Names omit the prefix, such as `SBATCH_`.
const SHARED_VARIABLES: &[(&str, Opt)] = &[
    ("ACCOUNT", Opt::Account),
    ("CLUSTERS", Opt::Clusters),
    ("CONSTRAINT", Opt::Constraint),
    ("CORE_SPEC", Opt::CoreSpec),
    ("CPUS_PER_GPU", Opt::CpusPerGpu),
    ("EXCLUSIVE", Opt::Exclusive),
    ("GPUS", Opt::Gpus),
    ("GPUS_PER_NODE", Opt::GpusPerNode),
    ("GPUS_PER_TASK", Opt::GpusPerTask),
    ("GPU_BIND", Opt::GpuBind),
    ("GPU_FREQ", Opt::GpuFreq),
    ("GRES", Opt::Gres),
    ("MEM_PER_CPU", Opt::MemPerCpu),
    ("MEM_PER_GPU", Opt::MemPerGpu),
    ("MEM_PER_NODE", Opt::Mem),
    ("NETWORK", Opt::Network),
    ("OVERCOMMIT", Opt::Overcommit),
    ("PARTITION", Opt::Partition),
    ("QOS", Opt::Qos),
    ("RESERVATION", Opt::Reservation),
    ("SIGNAL", Opt::Signal),
    ("SPREAD_JOB", Opt::SpreadJob),
    ("THREAD_SPEC", Opt::ThreadSpec),
    ("TIMELIMIT", Opt::Time),
    ("USE_MIN_NODES", Opt::UseMinNodes),
    ("WCKEY", Opt::Wckey),
];

const SBATCH_VARIABLES: &[(&str, Opt)] = &[
    ("SBATCH_ARRAY_INX", Opt::Array),
    ("SBATCH_BATCH", Opt::Batch),
    ("SBATCH_CONTAINER", Opt::Container),
    ("SBATCH_DISTRIBUTION", Opt::Distribution),
    ("SBATCH_ERROR", Opt::Error),
    ("SBATCH_EXPORT", Opt::Export),
    ("SBATCH_GET_USER_ENV", Opt::GetUserEnv),
    ("SBATCH_INPUT", Opt::Input),
    ("SBATCH_JOB_NAME", Opt::JobName),
    ("SBATCH_NO_REQUEUE", Opt::NoRequeue),
    ("SBATCH_OPEN_MODE", Opt::OpenMode),
    ("SBATCH_OUTPUT", Opt::Output),
    ("SBATCH_REQUEUE", Opt::Requeue),
    ("SBATCH_WAIT", Opt::Wait),
];

const SRUN_VARIABLES: &[(&str, Opt)] = &[
    ("SLURM_DEPENDENCY", Opt::Dependency),
    ("SLURM_DISTRIBUTION", Opt::Distribution),
    ("SLURM_EXACT", Opt::Exact),
    ("SLURM_EXPORT_ENV", Opt::Export),
    ("SLURM_IMMEDIATE", Opt::Immediate),
    ("SLURM_JOBID", Opt::JobId),
    ("SLURM_JOB_ID", Opt::JobId),
    ("SLURM_KILL_BAD_EXIT", Opt::KillOnBadExit),
    ("SLURM_LABELIO", Opt::Label),
    ("SLURM_MPI_TYPE", Opt::Mpi),
    ("SLURM_NNODES", Opt::Nodes),
    ("SLURM_JOB_NUM_NODES", Opt::Nodes),
    ("SLURM_NPROCS", Opt::Ntasks),
    ("SLURM_NTASKS", Opt::Ntasks),
    ("SLURM_NTASKS_PER_CORE", Opt::NtasksPerCore),
    ("SLURM_NTASKS_PER_GPU", Opt::NtasksPerGpu),
    ("SLURM_NTASKS_PER_NODE", Opt::NtasksPerNode),
    ("SLURM_OPEN_MODE", Opt::OpenMode),
    ("SLURM_OVERLAP", Opt::Overlap),
    ("SLURM_REMOTE_CWD", Opt::Chdir),
    ("SLURM_STDERRMODE", Opt::Error),
    ("SLURM_STDINMODE", Opt::Input),
    ("SLURM_STDOUTMODE", Opt::Output),
    ("SLURM_STEP_GRES", Opt::Gres),
    ("SLURM_UNBUFFEREDIO", Opt::Unbuffered),
    ("SLURM_WAIT", Opt::WaitSeconds),
    ("SLURM_WORKING_DIR", Opt::Chdir),
    ("SRUN_CONTAINER", Opt::Container),
    ("SRUN_CPUS_PER_TASK", Opt::CpusPerTask),
    ("SRUN_EXPORT_ENV", Opt::Export),
];

const SALLOC_VARIABLES: &[(&str, Opt)] = &[
    ("SALLOC_CONTAINER", Opt::Container),
    ("SALLOC_IMMEDIATE", Opt::Immediate),
    ("SALLOC_KILL_CMD", Opt::KillCommand),
];
