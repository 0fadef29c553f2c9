use proptest::prelude::*;

use super::*;
use crate::model::revocations::{MAX_REVOCATIONS, Revocation, Revocations};
use crate::model::{Grant, LabChange, Role, TokenChange, TokenHash};
use crate::state::{Command, State, testing::parse_command};

#[derive(Clone)]
struct Cluster {
    state: State,
    /// The true times of its writes, and of its rebuild.
    writes: Vec<u64>,
    rebuilt_at: u64,
    /// The true times of the writes that no person requested.
    automatic: Vec<u64>,
    /// How far its clock is ahead.
    offset: u64,
}

impl Cluster {
    fn new(offset: u64) -> Cluster {
        let mut state = State::default();
        state.counters.feature_level = crate::level::REQUESTS_LEVEL;
        state.counters.lab.lineage = Some(Lineage { cluster_id: "0".into(), ..Lineage::default() });
        Cluster { state, writes: Vec::new(), rebuilt_at: 0, automatic: Vec::new(), offset }
    }

    fn apply(&mut self, command: Command) {
        self.state.apply(command).unwrap();
    }

    fn log_in(&mut self, user: &str, secret: &str) {
        let (name, hash) = (user.into(), TokenHash::of(secret));
        let grant = Grant::Person { user: user.into(), role: Role::Admin };
        self.apply(Command::ChangeTokens(TokenChange::Create {
            name,
            hash,
            grant,
            lifetime: None,
        }));
    }

    fn write(&mut self, time: u64) {
        self.state.advance(Timestamp(time + self.offset));
        self.log_in(&format!("user{time}"), "secret");
        self.writes.push(time);
    }

    fn upload(&mut self, time: u64) {
        self.state.counters.lab.count_write(None);
        self.automatic.push(time);
    }

    fn rebuild(&self, time: u64, offset: u64, is_unconfirmed: bool) -> Cluster {
        let offset = offset.max(self.state.counters.now.0.saturating_sub(time));
        let (mut new, rebuilt_at) =
            (Cluster { rebuilt_at: time, offset, ..self.clone() }, Timestamp(time + offset));
        new.state.advance(rebuilt_at);
        new.apply(Command::BeginGeneration { adopted: None });
        let lineage =
            Lineage { cluster_id: time.to_string(), rebuilt_at, rebuilds: 1, is_unconfirmed };
        new.apply(Command::ChangeLab(LabChange::SetLineage(lineage)));
        new
    }

    fn contender(&self) -> Contender {
        let lab = &self.state.counters.lab;
        let lineage = lab.lineage.clone().unwrap();
        let work = Some(lab.work(&lineage.cluster_id));
        Contender { lineage, work, now: Timestamp(1000 + self.offset), ..Contender::default() }
    }

    fn learn_from(&mut self, other: &Cluster) {
        self.apply(Command::ChangeLab(LabChange::Revoke(
            other.state.counters.lab.revocations.clone(),
        )));
    }
}

proptest! {
    #![proptest_config(crate::state::testing::property_config("contest", 256))]

    /// Also with wrong clocks. In https://github.com/camunda/camunda/issues/30057, a diverged cluster overwrote committed data.
    #[test]
    fn only_a_later_confirmation_loses_a_write(
        first in 0..20_u64,
        steps in prop::collection::vec((0..4_usize, 0..7_u8, 0..20_u64), 1..16),
        working: [bool; 2],
    ) {
        let mut all = vec![Cluster::new(first)];
        for (time, (index, kind, offset)) in (1..).zip(steps) {
            let index = index % all.len();
            match kind {
                0 | 1 => all.push(all[index].rebuild(time, offset, kind == 0)),
                2 | 3 => all[index].upload(time),
                _ => all[index].write(time),
            }
        }
        for (a, b) in all.iter().flat_map(|a| all.iter().map(move |b| (a, b))).filter(|(a, b)| a.rebuilt_at != b.rebuilt_at) {
            let [one, other] = [(a, 0), (b, 1)].map(|(it, at)| Contender { is_working: working[at], ..it.contender() });
            let (wins, loses) = (one.wins_over(&other).is_some(), other.wins_over(&one).is_some());
            prop_assert!(!(wins && loses));
            prop_assert!(wins || loses || a.writes != b.writes || a.automatic != b.automatic);
            if wins && b.automatic.iter().any(|it| !a.automatic.contains(it)) {
                prop_assert!(!one.lineage.is_unconfirmed && a.rebuilt_at > 0);
            }
            for lost in b.writes.iter().filter(|it| wins && !a.writes.contains(it)) {
                prop_assert!(!one.lineage.is_unconfirmed && *lost < a.rebuilt_at);
            }
        }
    }
}

/// Returns a cluster with a write at the given time, and its confirmed rebuild at 100, which lacks that write.
fn pair(written_at: u64) -> (Contender, Contender) {
    let mut old = Cluster::new(0);
    let new = old.rebuild(100, 0, false);
    old.write(written_at);
    (old.contender(), new.contender())
}

#[track_caller]
fn check(written_at: u64, change: fn(&mut Contender, &mut Contender), expected: &str) {
    let (mut old, mut new) = pair(written_at);
    change(&mut old, &mut new);
    let winners = [old.wins_over(&new).map(|_| "old"), new.wins_over(&old).map(|_| "new")];
    assert_eq!(String::from_iter(winners.into_iter().flatten()), expected);
}

fn work(of: &mut Contender) -> &mut Work {
    of.work.as_mut().unwrap()
}

#[test]
fn clear_cases_need_no_admin_and_doubtful_ones_wait() {
    check(50, |_, _| {}, "new");
    check(150, |_, _| {}, "old");
    check(50, |_, new| new.lineage.is_unconfirmed = true, "old");
    check(150, |_, new| _ = work(new).writes.insert("100".into(), 1), "");
    check(50, |old, _| work(old).distrust_times(), "");
    check(50, |_, new| work(new).distrust_times(), "");
    check(50, |old, _| work(old).date(Timestamp(10)), "");
    check(50, |old, _| old.work = None, "");
    check(50, |_, new| new.work = None, "");
    check(150, |old, new| work(new).earlier = work(old).writes.clone(), "new");
}

#[test]
fn uploads_count_only_against_an_unconfirmed_rebuild() {
    // The clocks matter only if the rebuild lacks a request.
    for (request, offset, is_unconfirmed, wins) in [
        (None, 0, false, true),
        (None, 5000, false, true),
        (Some(50), 0, false, true),
        (Some(150), 0, false, false),
        (None, 0, true, false),
    ] {
        let mut old = Cluster::new(0);
        let mut new = old.rebuild(100, offset, is_unconfirmed);
        new.write(120);
        old.upload(40);
        request.into_iter().for_each(|at| old.write(at));
        old.upload(200);
        assert_eq!(new.contender().wins_over(&old.contender()).is_some(), wins, "{request:?}");
        assert_eq!(old.contender().wins_over(&new.contender()), None);
    }
}

#[test]
fn an_old_choice_does_not_cover_later_writes() {
    check(150, |_, new| new.replaces = [("0".into(), 2)].into(), "new");
    check(150, |_, new| new.replaces = [("0".into(), 1)].into(), "old");
    check(150, |old, _| (old.work, old.yields_to) = (None, Some("100".into())), "new");
    check(
        150,
        |old, new| (old.yields_to, new.yields_to) = (Some("100".into()), Some("0".into())),
        "",
    );
}

#[test]
fn a_removal_outlasts_a_rebuild_and_spares_the_next_person() {
    let mut old = Cluster::new(0);
    old.log_in("bob", "first");
    for line in ["secret key k", "secret put bob KEY k"] {
        old.apply(parse_command(line, &old.state));
    }
    let [mut unused, mut used, mut reissued] = [1, 2, 3].map(|it| old.rebuild(it, 0, false));
    let revoke = Command::ChangeTokens(TokenChange::Revoke { name: "bob".into() });
    old.apply(revoke.clone());
    old.apply(Command::RemoveUser { user: "bob".into() });
    used.write(5);
    reissued.apply(revoke);
    reissued.log_in("bob", "second");
    for (cluster, expected) in
        [(&mut unused, (false, 0, 0)), (&mut used, (false, 1, 1)), (&mut reissued, (true, 1, 0))]
    {
        cluster.learn_from(&old);
        let state = &cluster.state;
        assert_eq!(
            (
                state.tokens.contains(&"bob".into()),
                state.secrets.len(),
                state.returned_users().count()
            ),
            expected
        );
        assert_eq!(state.counters.lab.revocations, old.state.counters.lab.revocations);
    }
    assert_eq!(unused.state.counters.removed_users, old.state.counters.removed_users);
}

#[test]
fn full_lists_of_revocations_converge() {
    let entry = |it| Revocation { at: Timestamp(it), token: it, user: None, removal: None };
    let [mut a, mut b] =
        [0..900, 600..1500].map(|it| Revocations { list: it.map(entry).collect() });
    a.merge(b.list.clone());
    b.merge(a.list.clone());
    assert_eq!((&a, a.list.len(), a.list[0].token), (&b, MAX_REVOCATIONS, 1499));
}
