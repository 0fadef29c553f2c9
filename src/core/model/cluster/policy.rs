//! The cluster-wide scheduling policy, which operators can change at run time.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::model::{HalfLife, Millis};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    pub order: QueueOrder,
    pub placement: PlacementRule,
    /// How long a job must wait to gain one priority point. Applies only if jobs are ordered by priority
    /// ([`QueueOrder::Priority`]). If `None`, waiting does not raise a job's priority.
    #[serde(serialize_with = "raw_millis")]
    pub ageing: Option<Millis>,
    /// Maximum number of preemptions per task. 0 disables preemption.
    pub preemptions: u32,
    /// The half-life with which past usage decays for [`QueueOrder::FairShare`]. `None` means [`HalfLife::DEFAULT`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub half_life: Option<Millis>,
}

/// Serializes an optional duration as a number of milliseconds, also in CSV.
fn raw_millis<S: serde::Serializer>(time: &Option<Millis>, to: S) -> Result<S::Ok, S::Error> {
    time.map(|time| time.0).serialize(to)
}

named_enum! {
    /// The order in which waiting jobs are scheduled. Queue priority always takes precedence.
    #[derive(Default)]
    pub enum QueueOrder {
        /// Jobs are scheduled in submission order.
        Fifo = "fifo",
        #[default]
        Priority = "priority",
        /// Dominant resource fairness: the queue, and then the user, with the smallest dominant share goes first.
        Drf = "drf",
        /// Shortest remaining service first: the job with the least GPU time left goes first, as estimated from its time limit.
        Srsf = "srsf",
        /// Least attained service, for jobs whose run time is unknown. The scheduler estimates each job's remaining GPU time from
        /// how long the job has run so far, and starts the job with the smallest estimate first.
        Las = "las",
        /// Schedules jobs first from the queue, and within it the user, that has used the least recently. Usage is measured as the
        /// largest fraction of any one cluster resource (the dominant share), and decays with the policy's half-life.
        FairShare = "fair-share",
    }
}

named_enum! {
    /// The rule for choosing among the workers and GPUs that can fit a task.
    #[derive(Default)]
    pub enum PlacementRule {
        /// Prefers the worker that registered first.
        FirstFit = "first-fit",
        /// Prefers the worker with the least capacity left after the placement.
        #[default]
        BestFit = "best-fit",
        /// Prefers the most loaded worker, to keep other workers empty.
        BinPack = "bin-pack",
        /// Prefers the least loaded worker.
        Spread = "spread",
        /// Another name for best fit: prefers the worker with the least capacity left after the placement.
        MemoryAware = "memory-aware",
        /// Prefers GPUs with the fastest links to each other, such as NVLink. If several choices are equally fast, takes the one
        /// that leaves the best-connected GPUs free for later jobs.
        TopologyAware = "topology-aware",
        /// Places a task where it wastes the least GPU capacity. A free GPU is wasted if typical jobs cannot use it, for example
        /// because its worker has no CPUs left.
        Fragmentation = "fragmentation",
    }
}

/// An error from parsing a scheduling policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is invalid: expected {expected}")]
pub struct ParsePolicyError {
    pub text: String,
    pub expected: String,
}

impl Default for Policy {
    fn default() -> Self {
        Policy {
            order: QueueOrder::default(),
            placement: PlacementRule::default(),
            ageing: None,
            preemptions: 3,
            half_life: None,
        }
    }
}

impl Policy {
    /// Returns the half-life of past usage: the configured one, or the default.
    pub fn half_life(&self) -> HalfLife {
        self.half_life.map_or(HalfLife::DEFAULT, HalfLife)
    }

    /// Whether the policy uses a setting that older controllers do not support: the `fair-share` order or a usage half-life.
    pub fn has_fair_share_settings(&self) -> bool {
        self.order == QueueOrder::FairShare || self.half_life.is_some()
    }

    /// Returns the policy updated from `text`: a queue order (`drf`), a placement rule (`topology-aware`), both (`drf,
    /// bin-pack`), or a DRIGS 0.1 scheduler name (`MemoryAwareScheduler`). Gang scheduling is always on, so `gang(best-fit)`
    /// equals `best-fit`.
    ///
    /// # Errors
    /// A name is unknown, or `text` contains two orders or two placement rules.
    pub fn with(self, text: &str) -> Result<Policy, ParsePolicyError> {
        let error = |expected| ParsePolicyError { text: text.to_owned(), expected };
        let (mut order, mut placement) = (None, None);
        let words = || text.split([',', '+', ' ']).filter(|word| !word.is_empty());
        if words().next().is_none() {
            return Err(error(all_names()));
        }
        for word in words().filter_map(unwrap_gang) {
            let earlier = match (word.parse::<QueueOrder>(), word.parse::<PlacementRule>()) {
                (Ok(named), _) => order.replace(named).map(|_| "orders"),
                (_, Ok(named)) => placement.replace(named).map(|_| "placements"),
                _ => return Err(error(all_names())),
            };
            if let Some(kind) = earlier {
                return Err(error(format!(
                    "at most one queue order and one placement rule, but found two {kind}"
                )));
            }
        }
        Ok(Policy {
            order: order.unwrap_or(self.order),
            placement: placement.unwrap_or(self.placement),
            ..self
        })
    }
}

/// Removes `gang` from a policy name, because gang scheduling is always on: `gang(best-fit)` gives `best-fit`, and `gang` alone
/// gives `None`. Other names are unchanged.
fn unwrap_gang(word: &str) -> Option<&str> {
    let name = normalize(word);
    if name == "gang" {
        return None;
    }
    match name.starts_with("gang(") && name.ends_with(')') {
        true => Some(word[5..].trim_end_matches(')')),
        false => Some(word),
    }
}

/// Normalizes a policy name, so that `BIN_PACK`, `BinPackScheduler` and `bin-pack` are equal.
fn normalize(word: &str) -> String {
    let word = word.trim_end_matches("Scheduler").trim_end_matches("Policy");
    word.chars().filter(|it| !matches!(it, '-' | '_')).collect::<String>().to_ascii_lowercase()
}

fn all_names() -> String {
    let orders = QueueOrder::ALL.map(QueueOrder::as_str).join(", ");
    let rules = PlacementRule::ALL.map(PlacementRule::as_str).join(", ");
    format!("a queue order ({orders}) or a placement rule ({rules})")
}

impl FromStr for QueueOrder {
    type Err = ParsePolicyError;

    fn from_str(text: &str) -> Result<Self, ParsePolicyError> {
        let found =
            QueueOrder::ALL.into_iter().find(|it| normalize(it.as_str()) == normalize(text));
        let names = QueueOrder::ALL.map(QueueOrder::as_str).join(", ");
        let expected = format!("a queue order ({names})");
        found.ok_or_else(|| ParsePolicyError { text: text.to_owned(), expected })
    }
}

impl FromStr for PlacementRule {
    type Err = ParsePolicyError;

    fn from_str(text: &str) -> Result<Self, ParsePolicyError> {
        let found =
            PlacementRule::ALL.into_iter().find(|it| normalize(it.as_str()) == normalize(text));
        // DRIGS 0.1 calls `spread` worst-fit.
        let found = found.or((normalize(text) == "worstfit").then_some(PlacementRule::Spread));
        let names = PlacementRule::ALL.map(PlacementRule::as_str).join(", ");
        let expected = format!("a placement rule ({names})");
        found.ok_or_else(|| ParsePolicyError { text: text.to_owned(), expected })
    }
}

/// Formats a policy like `priority best-fit, ageing 10m, preemptions 3`.
impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Policy { order, placement, ageing, preemptions, half_life: _ } = self;
        let ageing = ageing.map_or(String::from("none"), |length| length.to_string());
        write!(f, "{order} {placement}, ageing {ageing}, preemptions {preemptions}")?;
        match self.has_fair_share_settings() {
            true => write!(f, ", half-life {}", self.half_life().0),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};

    use super::Policy;
    use crate::model::Millis;

    #[track_caller]
    fn check(text: &str, expected: &Expect) {
        let shown = match Policy::default().with(text) {
            Ok(policy) => format!("{} {}", policy.order, policy.placement),
            Err(error) => error.to_string(),
        };
        expected.assert_eq(&shown);
    }

    #[test]
    fn display_includes_every_setting() {
        let policy = Policy { ageing: Some(Millis::from_secs(600)), ..Policy::default() };
        expect!["priority best-fit, ageing 10m, preemptions 3"].assert_eq(&policy.to_string());
        expect!["priority best-fit, ageing none, preemptions 3"]
            .assert_eq(&Policy::default().to_string());
    }

    #[test]
    fn parses_policy_names_and_aliases() {
        check("drf", &expect!["drf best-fit"]);
        check("fairshare+spread", &expect!["fair-share spread"]);
        check("fifo, topology-aware", &expect!["fifo topology-aware"]);
        check("gang(bin-pack)", &expect!["priority bin-pack"]);
        check("GangScheduler", &expect!["priority best-fit"]);
        check("MemoryAwareScheduler", &expect!["priority memory-aware"]);
        check("FIRST_FIT", &expect!["priority first-fit"]);
        check("WORST_FIT", &expect!["priority spread"]);
        check("FIFOScheduler", &expect!["fifo best-fit"]);
        check(
            "fifo drf",
            &expect![
                "`fifo drf` is invalid: expected at most one queue order and one placement rule, but found two orders"
            ],
        );
        check(
            "quickest",
            &expect![[
                r#"`quickest` is invalid: expected a queue order (fifo, priority, drf, srsf, las, fair-share) or a placement rule (first-fit, best-fit, bin-pack, spread, memory-aware, topology-aware, fragmentation)"#
            ]],
        );
    }
}
