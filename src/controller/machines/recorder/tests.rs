use tokio::time::advance;

use super::*;
use drigs_core::model::ProblemKind;
use drigs_core::state::Command;

/// Reports a problem or none for some seconds, and returns how often the list in the state has changed.
async fn report(alerts: &mut Alerts, state: &mut State, is_there: bool, seconds: u32) -> usize {
    let mut changes = 0;
    for second in 0..seconds {
        advance(Duration::from_secs(1)).await;
        let problem = Problem::new(ProblemKind::Backup, format!("{second} s old"), "wait");
        if let Some(change) = alerts.update(Vec::from_iter(is_there.then_some(problem)), state) {
            state.apply(Command::ChangeLab(change)).unwrap();
            changes += 1;
        }
    }
    changes
}

#[tokio::test(start_paused = true)]
async fn a_lasting_problem_is_recorded_once_also_across_gaps_and_leaders() {
    let (mut alerts, mut state) = (Alerts::new(), State::default());
    for (is_there, seconds, changes) in
        [(true, 50, 0), (false, 5, 0), (true, 50, 0), (true, 100, 1), (false, 50, 0), (true, 5, 0)]
    {
        assert_eq!(report(&mut alerts, &mut state, is_there, seconds).await, changes);
    }
    let mut next = Alerts::new();
    assert_eq!(report(&mut next, &mut state, false, 20).await, 0);
    assert_eq!(report(&mut next, &mut state, true, 100).await, 0);
    assert_eq!(report(&mut next, &mut state, false, 100).await, 1);
    assert!(state.counters.lab.alerted.is_empty());
}
