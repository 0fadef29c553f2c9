//! Stores data of each kind in a small lab before a fault, and reads it afterwards. The checker of kept data compares the two.

use std::{collections::BTreeMap, fs, path::PathBuf};

use anyhow::{Context as _, ensure};
use drigs_client::api::{Api as _, Consistency, SecretOwner, SecretValue};
use drigs_core::model::{Grant, JobId, Millis, Role, TokenChange, TokenHash, TokenName, UserName};
use serde_json::Value;
use test_writes::{Cluster, LateCopy};

use super::{clock, health, machine::SCRATCH, operator::Lab};
use crate::history::{DataEvent, HistoryEvent, MAX_CLOCK_ERROR};

pub struct Data {
    /// The job whose data the late copies delete.
    result: JobId,
    /// The copies of the latest writes, which arrive again after each wrong clock.
    pub copies: Vec<LateCopy>,
    /// What is read after the current fault.
    due: BTreeMap<String, Source>,
    /// What is read again at the end.
    lasting: BTreeMap<String, Source>,
}

#[derive(Clone)]
enum Source {
    /// The arguments of `drigs cp` before the destination.
    Download(&'static str, String),
    Log(JobId),
    /// A new job writes the secret to its artifact.
    Secret,
    Login(String),
    Backup(PathBuf),
    Contents,
}

const SECRET: &str = "KEPT";
/// Logs hide secrets, so the job prints its argument. The numbers keep that out of the tail, which the state holds.
const SCRIPT: &str =
    r#"printf %s "$KEPT" | tee result unsaved >"$DRIGS_CHECKPOINT_DIR/step"; echo "$0"; seq 10000"#;
/// The number of backups that a machine must keep.
const BACKUPS: usize = 3;
const ACCEPTED: &str = "accepted";
const READ_SECONDS: u64 = 30;

impl Data {
    pub fn create(lab: &Lab) -> anyhow::Result<Data> {
        let result = run_job(lab, &["--", "touch", "result"])?;
        Ok(Data { result, copies: Vec::new(), due: BTreeMap::new(), lasting: BTreeMap::new() })
    }

    pub fn cluster(&self, lab: &Lab) -> Cluster {
        lab.access.cluster(lab.names().remove(0), self.result)
    }

    /// Stores new data, with a login for `days`, and records what else the lab has.
    pub fn store(&mut self, lab: &Lab, fault: u64, days: u64) -> anyhow::Result<()> {
        let (value, line) = (format!("value-{fault}"), format!("line {fault}"));
        self.set_secret(lab, SECRET, &value)?;
        let job = run_job(
            lab,
            &["--secret", SECRET, "--checkpoint-sync", "--", "sh", "-c", SCRIPT, &line],
        )?;
        let download = |flag, path| Source::Download(flag, format!("{job}:{path}"));
        let of_job = [
            ("result", download("--from=store", "result"), &value),
            ("worker's file", download("--from=worker", "unsaved"), &value),
            ("checkpoint", download("--checkpoint", "step"), &value),
            ("log", Source::Log(job), &line),
        ];
        for (kind, source, value) in of_job {
            let item = format!("the {kind} of job {job}");
            self.lasting.insert(item.clone(), source.clone());
            self.expect(lab, item, source, value.clone());
        }
        self.expect(lab, String::from("the secret"), Source::Secret, value);
        let login = Source::Login(self.create_login(lab, fault, days)?);
        self.expect(lab, format!("the login for {days} days"), login, ACCEPTED.to_owned());
        let backups = health::within(90, || backups(lab))?.into_iter();
        let backups =
            backups.map(|it| (format!("the backup {}", it.display()), Source::Backup(it)));
        for (item, source) in backups.chain([(String::from("the state"), Source::Contents)]) {
            let value = self.read(lab, &source)?;
            self.expect(lab, item, source, value);
        }
        Ok(())
    }

    /// Waits for the right cluster time, delivers the copies, and reads what [`Data::store`] has recorded.
    pub fn read_after_fault(&mut self, lab: &Lab) -> anyhow::Result<()> {
        let mut ahead = None;
        let is_right = health::within(health::RECOVERY_SECONDS, || {
            let seconds = *ahead.insert(self.time_ahead(lab)?);
            ensure!(seconds.abs() <= MAX_CLOCK_ERROR, "the cluster's time is wrong");
            Ok(())
        });
        let ahead = ahead.with_context(|| format!("cannot read the time: {is_right:?}"))?;
        record(lab, DataEvent::Time { ahead });
        for it in lab.runtime.block_on(self.cluster(lab).deliver(&self.copies))? {
            record(
                lab,
                DataEvent::LateCopy { write: it.method.name().to_owned(), changes: it.changes },
            );
        }
        let due = std::mem::take(&mut self.due);
        self.read_all(lab, &due);
        Ok(())
    }

    pub fn read_at_end(&self, lab: &Lab) {
        self.read_all(lab, &self.lasting);
    }

    fn expect(&mut self, lab: &Lab, item: String, source: Source, value: String) {
        self.due.insert(item.clone(), source);
        record(lab, DataEvent::Stored { item, value });
    }

    fn read_all(&self, lab: &Lab, items: &BTreeMap<String, Source>) {
        let mut seconds = READ_SECONDS;
        for (item, source) in items {
            let found = health::within(seconds, || self.read(lab, source));
            // The lab has failed, so waiting for the other items would only take time.
            seconds *= u64::from(found.is_ok());
            record(
                lab,
                DataEvent::Read {
                    item: item.clone(),
                    found: found.map_err(|it| format!("{it:#}")),
                },
            );
        }
    }

    fn read(&self, lab: &Lab, source: &Source) -> anyhow::Result<String> {
        let mut cluster = self.cluster(lab);
        Ok(match source {
            Source::Download(flag, path) => {
                let copy = format!("{SCRATCH}/download");
                let _ = fs::remove_file(&copy);
                lab.access.run_for(&["cp", flag, path, &copy], 30)?;
                fs::read_to_string(copy)?
            }
            Source::Log(job) => lab
                .access
                .run_for(&["logs", &job.to_string()], 30)?
                .lines()
                .next()
                .unwrap_or_default()
                .to_owned(),
            Source::Secret => {
                let job = run_job(
                    lab,
                    &["--secret", SECRET, "--", "sh", "-c", r#"printf %s "$KEPT" >result"#],
                )?;
                self.read(lab, &Source::Download("--from=store", format!("{job}:result")))?
            }
            Source::Login(token) => {
                // Each controller judges a token by its own reading of the cluster's time.
                cluster.config.token = Some(token.clone());
                for address in cluster.config.controllers.clone() {
                    cluster.config.controllers = vec![address];
                    lab.runtime.block_on(cluster.client()?.queues(Consistency::Stale))?;
                }
                ACCEPTED.to_owned()
            }
            Source::Backup(dir) => blake3::hash(&fs::read(dir.join("cluster.drigs"))?).to_string(),
            Source::Contents => {
                Vec::from_iter(lab.runtime.block_on(cluster.contents())?).join("\n")
            }
        })
    }

    /// Sets a secret of the user who submits the jobs, and returns the date of that write in Unix seconds.
    fn set_secret(&self, lab: &Lab, name: &str, value: &str) -> anyhow::Result<i64> {
        let (api, owner) = (
            self.cluster(lab).client()?,
            SecretOwner { user: UserName::new("root"), explicit: true },
        );
        lab.runtime.block_on(api.set_secret(
            owner.clone(),
            name.to_owned(),
            SecretValue(value.into()),
        ))?;
        let all = lab.runtime.block_on(api.secrets(owner, Consistency::Linearizable))?;
        let secret = all.iter().find(|it| it.name == name).context("the secret is not listed")?;
        Ok(secret.updated_at.0.cast_signed() / 1000)
    }

    fn time_ahead(&self, lab: &Lab) -> anyhow::Result<i64> {
        Ok(self.set_secret(lab, "TIME", "unused")? - clock::now())
    }

    fn create_login(&self, lab: &Lab, fault: u64, days: u64) -> anyhow::Result<String> {
        let name = TokenName::new(format!("login-{fault}"));
        let (token, lifetime) = (name.token(rand::random()), Some(Millis::from_hours(24 * days)));
        let grant = Grant::Person { user: UserName::new("ada"), role: Role::User };
        let change = TokenChange::Create { name, hash: TokenHash::of(&token), grant, lifetime };
        lab.runtime.block_on(self.cluster(lab).client()?.change_tokens(change))?;
        Ok(token)
    }
}

fn record(lab: &Lab, event: DataEvent) {
    lab.record(HistoryEvent::Data(event));
}

/// Runs a job to its end, in a directory of its own and with the artifact `result`.
fn run_job(lab: &Lab, args: &[&str]) -> anyhow::Result<JobId> {
    let upload = format!("{SCRATCH}/upload");
    fs::write(&upload, "")?;
    let key = uuid::Uuid::new_v4().to_string();
    let submit =
        ["submit", "-o", "json", "--key", &key, "--files", &upload, "--artifacts", "result"];
    let printed =
        health::within(READ_SECONDS, || lab.access.run_for(&[&submit, args].concat(), 60))?;
    let job =
        serde_json::from_str::<Value>(&printed)?["job_id"].as_u64().context("the job has no id")?;
    lab.access.run_for(&["wait", &job.to_string()], 120)?;
    Ok(JobId(job))
}

/// Returns each machine's newest complete backups, except those that a wrong clock has dated in the future.
fn backups(lab: &Lab) -> anyhow::Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    for machine in lab.machines.values() {
        let (dir, now) = (machine.dir().join("backups"), machine.date("%Y%m%dT%H%M%S%z")?);
        let entries = fs::read_dir(&dir).into_iter().flatten().flatten();
        let mut names: Vec<String> =
            entries.filter_map(|it| it.file_name().into_string().ok()).collect();
        names.retain(|name| name.len() == now.len() && *name <= now);
        names.sort();
        all.extend(names.iter().rev().take(BACKUPS).map(|name| dir.join(name)));
    }
    ensure!(!all.is_empty(), "no machine has a backup");
    Ok(all)
}
