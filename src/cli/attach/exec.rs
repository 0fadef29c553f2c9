//! `drigs exec`: runs a command inside a running job.

use clap::Args;

use crate::attach::console::{Console, exit_like, local_terminal};
use crate::job::lookup::{Among, JobArg};
use crate::{Failure, Session, attach::running::wait_until_running};
use drigs_client::api::exec::ExecRequest;
use drigs_client::api::stream::{StreamRequest, StreamTarget};

#[derive(Args, Clone, Debug)]
#[command(override_usage = "drigs exec [OPTIONS] ID -- COMMAND [ARG]…", after_help = EXAMPLES)]
pub struct ExecArgs {
    /// Job ID, task ID or name, such as 12, 12.3 or train
    #[arg(value_name = "ID")]
    target: JobArg,
    /// Command to run, with the job's user, environment and working directory
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true)]
    words: Vec<String>,
    /// Pass standard input to the command
    #[arg(short = 'i', long, alias = "interactive")]
    stdin: bool,
    /// Run the command on a terminal
    #[arg(short, long)]
    tty: bool,
    /// Node of a multi-node job
    #[arg(long, value_name = "N", default_value_t = 0)]
    node: u32,
}

const EXAMPLES: &str = "\
Examples:
  drigs exec 12 -- nvidia-smi
  drigs exec 12 -it -- bash
  tar c data | drigs exec 12 -i -- tar x
  rsync -a -e 'drigs exec -i' 12:results/ results/

Exits with the command's exit code. The command is killed when you disconnect or the job ends.";

pub async fn run(args: ExecArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let target = args.target.resolve_unique(Among::Unfinished, session).await?;
    let attempt = wait_until_running(session, target).await?;
    let open = StreamRequest { attempt, node: args.node, target: StreamTarget::Exec };
    let stream = session.api.open_stream(open).await?;
    let terminal = args.tty.then(local_terminal);
    let request =
        ExecRequest { command: args.words, stdin: args.stdin, terminal, ..ExecRequest::default() };
    session.screen.document.begin_data();
    exit_like(Console::open(&request)?.relay(stream, request).await?)
}
