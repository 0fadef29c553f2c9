//! Deprecated methods that keep programs written against a release compiling. New code must not use them.

use std::io;

use crate::agent::gpu;
use crate::agent::gpu::guard::{Reading, Tenant, Verdict};
use crate::data::{attempt_dir, output};
use crate::system::{cgroup, clock::BootTime};
use drigs_core::model::{AttemptId, Ending, Gpu, Millis};

drigs_core::deprecated_methods! {
    impl attempt_dir::AttemptDir { fn remark(self: &Self, text: &str) -> io::Result<()> = append_notice; }
    impl attempt_dir::Intent { fn patience(self: &Self) -> Millis = timeout; }
    impl cgroup::Kind { fn finds(self: Self) -> bool = can_kill; }
    impl cgroup::ParentCgroup { fn finds(self: &Self) -> bool = can_kill; }
    impl gpu::Gpus { fn judged(self: &mut Self) -> Vec<(AttemptId, Ending)> = take_outcomes; }
    impl gpu::ReportedGpus { fn news(self: &mut Self, gpus: &[Gpu]) -> Option<Vec<Gpu>> = update; }
    impl gpu::guard::Guard {
        fn gap(self: &Self, reading: &Reading) -> Option<&'static str> = unenforced_reason;
        fn look(self: &mut Self, tenants: &[Tenant], readings: &[Reading]) -> Vec<(AttemptId, Verdict)> = check;
    }
    impl gpu::guard::Tenant { fn is_robbed(self: &Self, reading: &Reading) -> bool = is_starved; }
    impl output::times::Times { fn look(self: &mut Self, now: BootTime, end: u64, grown_at: BootTime) = record; }
}
