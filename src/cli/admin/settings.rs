//! `drigs settings`: cluster-wide privacy, failover and protection settings.

use clap::{ArgAction, Args, Subcommand, builder::BoolishValueParser};

use crate::{Failure, Session, Table};
use drigs_client::spec;
use drigs_core::model::{Millis, RuleChange, Setting};

#[derive(Args, Clone, Debug)]
pub struct SettingsArgs {
    #[command(subcommand)]
    action: Option<SettingsAction>,
}

#[derive(Clone, Debug, Subcommand)]
enum SettingsAction {
    /// Change cluster settings
    Set(Changes),
}

#[derive(Args, Clone, Debug)]
#[group(required = true, multiple = true)]
struct Changes {
    /// Show a job's environment, command and output only to its owner and to admins
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    private_jobs: Option<bool>,
    /// Move jobs off a dead machine within this time (30s to 1h), or `off`. Jobs pause after three quarters of it without
    /// contact with any controller. Applies to jobs that start from now on
    #[arg(long, value_name = "TIME|off", value_parser = failover)]
    failover: Option<Setting>,
    /// Reserve memory, processes, disk space and storage for the machines and for other users, and give each attempt its own TMPDIR
    /// and /dev/shm
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    protection: Option<bool>,
    /// Let workers test that CUDA starts on their idle GPUs, and quarantine those on which it does not
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    cuda_check: Option<bool>,
    /// Let another user take the name of a model that has ended. Tell its callers first
    #[arg(long, value_name = "NAME")]
    release_model: Option<String>,
}

pub async fn run(args: SettingsArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    if let Some(SettingsAction::Set(changes)) = args.action {
        let settings = [
            changes.failover,
            changes.private_jobs.map(Setting::PrivateJobs),
            changes.protection.map(Setting::Protection),
            changes.cuda_check.map(Setting::CudaCheck),
            changes.release_model.map(Setting::ReleaseModel),
        ];
        for setting in settings.into_iter().flatten() {
            change(setting, session).await?;
        }
    }
    let settings = session.api.rules(session.consistency).await?.settings;
    let failover = settings.failover.map_or(String::from("off"), |timeout| timeout.to_string());
    let shown = serde_json::json!({ "private_jobs": settings.private_jobs, "failover": failover, "protection": settings.protection, "cuda_check": !settings.gpus.skips_cuda_check });
    session.screen.show(&shown, |screen| {
        Table::new(&[settings.private_jobs])
            .column("PRIVATE JOBS", |it| it.to_string())
            .column("FAILOVER", |_| failover.clone())
            .column("PROTECTION", |_| settings.protection.to_string())
            .column("CUDA CHECK", |_| (!settings.gpus.skips_cuda_check).to_string())
            .draw(screen)
    })
}

pub async fn change(setting: Setting, session: &Session<'_>) -> Result<(), Failure> {
    let change = RuleChange::Set(setting);
    change.check().map_err(|error| Failure::usage(error.to_string()))?;
    Ok(session.api.change_rules(change).await?)
}

fn failover(text: &str) -> Result<Setting, String> {
    let timeout: Option<Millis> = match text.eq_ignore_ascii_case("off") {
        true => None,
        false => Some(spec::seconds(text).map_err(|error| error.to_string())?),
    };
    let setting = Setting::Failover { timeout };
    RuleChange::Set(setting.clone()).check().map_err(|error| error.to_string())?;
    Ok(setting)
}
