//! A software switch between the hosts. It can delay, duplicate and reorder packets on kernels without traffic control.

mod packet;
mod rules;
mod switch;

pub use self::rules::{Effect, Rule, RuleGuard, Rules};
pub use self::switch::start;
