use super::*;

/// A gang whose nodes write at given seconds.
struct Gang {
    statuses: Vec<Status>,
    history: History,
}

impl Gang {
    fn new(nodes: usize) -> Gang {
        let status = Status { has_files: true, ..Status::default() };
        Gang { statuses: vec![status; nodes], history: History::default() }
    }

    /// Each of `nodes` writes the series `name`.
    fn write(&mut self, second: f64, nodes: &[usize], name: char) -> &mut Gang {
        for node in nodes {
            let series = self.statuses[*node].series.entry(name.into()).or_default();
            let at = (second * 1e6) as Micros;
            series.period = (series.writes > 0).then(|| at - series.written_at);
            (series.writes, series.written_at, series.digest) =
                (series.writes + 1, at, *node as u64);
        }
        self
    }

    fn series(&mut self, node: usize, name: char) -> &mut Series {
        self.statuses[node].series.get_mut(&name.into()).unwrap()
    }

    /// Judges the files at `second`, and stores them.
    fn at(&mut self, second: u64) -> String {
        self.statuses.iter_mut().filter(|it| it.has_files).for_each(|it| it.at = second * SECOND);
        let verdict = self.history.judge(&self.statuses, Some(second * SECOND));
        self.history = self.history.after(&self.statuses, &verdict);
        match verdict {
            Verdict::Whole => String::from("whole"),
            Verdict::WholeUpTo(limits) => format!("up to {:?}", limits.values()),
            Verdict::Partial { nodes, is_overdue: false } => format!("late {nodes:?}"),
            Verdict::Partial { nodes, is_overdue: true } => format!("overdue {nodes:?}"),
            Verdict::Doubtful(nodes) => format!("without {nodes:?}"),
        }
    }
}

/// mosaicml/composer#2146, radixark/miles#3187.
#[test]
fn a_node_that_has_not_begun_its_shard_is_awaited_also_in_the_next_attempt() {
    let mut gang = Gang::new(2);
    assert_eq!(gang.write(10.0, &[0, 1], 's').at(11), "late {0, 1}");
    assert_eq!(gang.at(13), "whole");
    assert_eq!(gang.write(20.0, &[0], 's').at(25), "late {1}");
    assert_eq!(gang.at(90), "overdue {1}");
    assert_eq!(gang.write(95.0, &[1], 's').at(98), "whole");

    let mut next = Gang { history: gang.history.for_new_attempt(3), ..Gang::new(3) };
    assert_eq!(next.write(200.0, &[0], 's').at(205), "late {1, 2}");
}

#[test]
fn a_late_node_is_noticed_although_it_has_saved_since_the_last_snapshot() {
    for period in [0.1, 5.0] {
        let mut gang = Gang::new(2);
        for save in 1..9 {
            gang.write(10.0 + period * f64::from(save), &[0, 1], 's');
        }
        assert_eq!(gang.write(10.0 + period * 9.0, &[0], 's').at(60), "late {1}");
    }
}

#[test]
fn a_late_first_save_does_not_shift_the_later_ones() {
    for second in ['s', 't'] {
        let mut gang = Gang::new(2);
        assert_eq!(gang.write(10.0, &[0], 's').at(13), "whole");
        assert_eq!(gang.write(16.0, &[1], second).at(19), "whole");
        assert_eq!(gang.write(20.0, &[0], 's').at(23), "late {1}");
        assert_eq!(gang.write(26.0, &[1], second).at(29), "whole");
    }
}

/// chainer/chainer#7947, bghira/SimpleTuner#2986.
#[test]
fn logs_settings_and_nodes_that_never_save_or_have_ended_hold_nothing_up() {
    let mut gang = Gang::new(3);
    gang.write(1.0, &[0, 1], 'c');
    (gang.series(0, 'c').class, gang.series(1, 'c').class) = (Class::Settings, Class::Settings);
    assert_eq!(gang.at(4), "whole");
    gang.write(9.9, &[1], 'l').series(1, 'l').class = Class::Log;
    assert_eq!(gang.write(9.9, &[0], 's').at(10), "whole");
    gang.statuses[2].has_files = false;
    assert_eq!(gang.write(19.9, &[0], 's').at(20), "whole");

    let mut gang = Gang::new(2);
    assert_eq!(gang.write(10.0, &[0, 1], 's').at(13), "whole");
    gang.statuses[1].has_succeeded = true;
    assert_eq!(gang.write(20.0, &[0], 's').at(23), "whole");
}

/// verl-project/verl#4024, EleutherAI/gpt-neox#750.
#[test]
fn a_lost_node_may_have_had_a_part_of_a_new_kind_of_save() {
    let mut gang = Gang::new(2);
    gang.statuses[1].has_files = false;
    assert_eq!(gang.write(10.0, &[0], 's').write(20.0, &[0], 's').at(900), "late {1}");
}

#[test]
fn the_others_may_go_on_without_a_node() {
    for second in ['s', 't'] {
        let mut gang = Gang::new(2);
        assert_eq!(gang.write(10.0, &[0], 's').write(10.0, &[1], second).at(13), "whole");
        assert_eq!(gang.write(20.0, &[0], 's').at(23), "late {1}");
        assert_eq!(gang.write(30.0, &[0], 's').at(33), "without {1}");
        assert_eq!(gang.write(40.0, &[0], 's').at(43), "whole");
    }
}

#[test]
fn a_file_of_one_node_between_the_saves_does_not_stand_for_its_shard() {
    let mut gang = Gang::new(2);
    assert_eq!(gang.write(10.0, &[0, 1], 's').at(13), "whole");
    assert_eq!(gang.write(20.0, &[0], 'b').at(90), "without {1}");
    assert_eq!(gang.write(95.0, &[0], 'b').write(100.0, &[1], 's').at(105), "late {0}");
}

/// awslabs/awsome-distributed-ai#190, chainer/chainermn#144.
#[test]
fn numbered_saves_without_a_pause_are_whole_up_to_the_last_that_all_have_finished() {
    let mut gang = Gang::new(2);
    gang.write(10.0, &[0, 1], 's');
    (gang.series(0, 's').steps, gang.series(1, 's').steps) = ([1, 2, 3].into(), [1, 2].into());
    assert_eq!(gang.at(10), "up to [2]");
    assert_eq!(gang.write(10.0, &[0], 'o').at(11), "late {0, 1}", "a file was rewritten in place");

    // These are the numbers of ranks.
    let mut gang = Gang::new(2);
    gang.write(10.0, &[0, 1], 's');
    (gang.series(0, 's').steps, gang.series(1, 's').steps) = ([0, 1].into(), [2, 3].into());
    assert_eq!(gang.at(13), "whole");
}

#[test]
fn nodes_that_share_a_disk_agree() {
    let mut gang = Gang::new(2);
    gang.write(10.0, &[0], 's').write(20.0, &[0], 's').write(25.0, &[1], 's');
    (gang.series(1, 's').writes, gang.series(1, 's').digest) = (0, 0);
    assert_eq!((gang.at(30), gang.history.is_split), (String::from("whole"), false));
}

#[test]
fn writes_that_a_stopped_worker_has_missed_are_reported_and_hold_up_no_later_save() {
    let mut gang = Gang::new(2);
    assert_eq!(gang.write(10.0, &[0, 1], 's').write(10.0, &[0], 'o').at(13), "whole");
    gang.series(0, 'o').is_undercounted = true;
    assert!(!gang.history.has_lost_count(&gang.statuses[0]), "no other node writes that file");

    gang.write(20.0, &[1], 's').write(30.0, &[0, 1], 's').series(0, 's').is_undercounted = true;
    assert!(gang.history.has_lost_count(&gang.statuses[0]));
    assert!(!gang.history.has_lost_count(&gang.statuses[1]));
    assert_eq!(gang.at(33), "whole");
    assert_eq!(gang.write(40.0, &[0], 's').at(45), "late {1}");
    assert_eq!(gang.write(46.0, &[1], 's').at(49), "whole");
    assert_eq!(gang.write(50.0, &[1], 's').at(55), "late {0}");
}
