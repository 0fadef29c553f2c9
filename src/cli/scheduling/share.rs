//! `drigs share`: the fair-share standings of queues and users.

use crate::{Failure, Format, Screen, Session, Table, Watch, screen::hours};
use drigs_core::model::{Standing, Standings, UserName};

pub async fn run(watch: Watch, session: &mut Session<'_>) -> Result<(), Failure> {
    watch.run(session, async |session| show(session).await).await
}

async fn show(session: &mut Session<'_>) -> Result<(), Failure> {
    let standings = session.api.shares(session.consistency).await?;
    let screen = &mut session.screen;
    if screen.format == Format::Csv {
        return screen.show(&standings.users, |_| String::new());
    }
    screen.show(&standings, |screen| table(&standings, screen))?;
    if screen.is_table() {
        screen.note(format!(
            "(jobs of rank 1 start first; past usage decays with a half-life of {})",
            standings.half_life
        ));
        if !standings.active {
            screen
                .note("(the active policy ignores these ranks; see `drigs policy set fair-share`)");
        }
    }
    Ok(())
}

/// Formats the fair-share table, with one row per user in each queue. If there are several queues, each has a row of its own above
/// its users.
fn table(standings: &Standings, screen: &Screen<'_>) -> String {
    let mut rows: Vec<&Standing> = Vec::new();
    for queue in &standings.queues {
        rows.extend((standings.queues.len() > 1).then_some(queue));
        rows.extend(standings.users.iter().filter(|user| user.queue == queue.queue));
    }
    let percent = |millionths: u32| format!("{:.1}%", f64::from(millionths) / 10_000.0);
    Table::new(&rows)
        .column("~QUEUE", |it| &it.queue)
        .column("~USER", |it| it.user.as_ref().map_or("(all)", UserName::as_str))
        .column(">RANK", |it| it.rank)
        .column(">WEIGHT", |it| it.weight)
        .column(">TARGET", |it| percent(it.target))
        .column(">USAGE", |it| percent(it.usage))
        .column(">GPU HOURS", |it| hours(it.gpu_hours))
        .column(">CPU HOURS", |it| hours(it.cpu_hours))
        .column(">WAITING", |it| it.waiting_jobs)
        .when(screen.is_wide())
        .column(">MEMORY GIB HOURS", |it| hours(it.memory_gib_hours))
        .draw(screen)
}
