//! `drigs explain ID`: shows why a job is waiting or how it finished.

use std::fmt::Write as _;

use clap::Args;

use crate::data::artifacts::StoredArgs;
use crate::job::lookup::JobArg;
use crate::{Failure, Screen, Session, Watch};
use drigs_core::model::{Explanation, StartBasis, TaskState};

#[derive(Args, Clone, Debug)]
pub struct ExplainArgs {
    /// Job ID, task ID or name, such as 12, 12.3 or train [default: your last job]
    #[arg(value_name = "JOB")]
    target: Option<JobArg>,
    #[command(flatten)]
    watch: Watch,
}

pub async fn run(args: ExplainArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let target = args.target.unwrap_or_default().resolve(session).await?;
    args.watch
        .run(session, async |session| {
            let mut explanation = session.api.explain(target, session.consistency).await?;
            // Other users cannot list the job's uploads.
            if explanation.state.is_final()
                && let Ok(stored) = StoredArgs::default().find(target, session).await
            {
                let note = stored.earlier_attempts(session.api, session.consistency).await;
                explanation.lines.extend(note.map(|it| format!("Note: {it}.")));
            }
            session.screen.show(&explanation, |screen| text(&explanation, screen))
        })
        .await
}

pub fn text(explanation: &Explanation, screen: &Screen<'_>) -> String {
    let what = if explanation.target.contains('.') { "task" } else { "job" };
    let mut text = format!("{what} {} is {}", explanation.target, explanation.state);
    // Omit a reason that repeats the state (`RECOVERING`). The detail lines name the unreachable worker.
    if let Some(reason) = explanation.reason.filter(|it| it.as_str() != explanation.state.as_str())
    {
        let is_running = explanation.state == TaskState::Running;
        let subject = if is_running { ", and some of its tasks are waiting" } else { "" };
        let _ = write!(text, "{subject} ({reason})");
    }
    if let Some(ended) = explanation.ended {
        let _ = write!(text, " ({ended})");
    }
    text.push('\n');
    for line in &explanation.lines {
        let _ = writeln!(text, "  {line}");
    }
    match explanation.ahead {
        Some(0) => text.push_str("  No job is ahead of this job in the queue.\n"),
        Some(1) => text.push_str("  1 job is ahead of this job in the queue.\n"),
        Some(ahead) => drop(writeln!(text, "  {ahead} jobs are ahead of this job in the queue.")),
        None => {}
    }
    if let Some(start) = explanation.earliest_start {
        let label = match explanation.start_basis {
            Some(StartBasis::TimeLimits) => "Estimated start, based on time limits",
            Some(StartBasis::EarlierRunTimes) => {
                "Estimated start, based on time limits and earlier run times"
            }
            Some(StartBasis::NotBefore) | None => "Expected to start not before",
        };
        let _ = writeln!(text, "  {label}: {}.", screen.time_and_age(start));
    }
    text
}
