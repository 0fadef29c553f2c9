//! `drigs exec`: runs a command inside a running job.

use clap::Args;

use crate::attach::console::{Console, exit_like, local_terminal};
use crate::{Failure, Session, attach::running::wait_until_running};
use drigs_client::api::stream::{StreamRequest, StreamTarget};
use drigs_client::api::{TargetRef, exec::ExecRequest};

#[derive(Args, Clone, Debug)]
#[command(override_usage = "drigs exec [OPTIONS] ID -- COMMAND [ARG]…", after_help = EXAMPLES)]
pub struct ExecArgs {
    /// Job or task ID, such as 12 or 12.3
    #[arg(value_name = "ID")]
    target: TargetRef,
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
    let attempt = wait_until_running(session, args.target).await?;
    let open = StreamRequest { attempt, node: args.node, target: StreamTarget::Exec };
    let stream = session.api.open_stream(open).await?;
    let terminal = args.tty.then(local_terminal);
    let request =
        ExecRequest { command: args.words, stdin: args.stdin, terminal, ..ExecRequest::default() };
    exit_like(Console::open(&request)?.relay(stream, request).await?)
}
