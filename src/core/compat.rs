//! Deprecated methods that keep programs written against a release compiling. New code must not use them.

use crate::model::{
    self, AttemptId, Bytes, Ending, Job, JobId, Millis, Reservation, Timestamp, UserName, Worker,
    WorkerId,
};
use crate::state;

/// Keeps the old name of a renamed method working, as a deprecated method that calls the new one.
#[macro_export]
macro_rules! deprecated_methods {
    ($(impl $type:ty { $(fn $old:ident($($arg:ident: $arg_type:ty),*) $(-> $result:ty)? = $new:ident;)* })*) => {$(
        impl $type {$(
            #[deprecated = concat!("use `", stringify!($new), "`")]
            pub fn $old($($arg: $arg_type),*) $(-> $result)? {
                Self::$new($($arg),*)
            }
        )*}
    )*};
}

/// Keeps the old name of a renamed associated constant working, as a deprecated constant with the same value.
macro_rules! deprecated_constants {
    ($(impl $type:ty { const $old:ident: $value_type:ty = $new:ident; })*) => {$(
        impl $type {
            #[deprecated = concat!("use `", stringify!($new), "`")]
            pub const $old: $value_type = Self::$new;
        }
    )*};
}

deprecated_constants! {
    impl model::Files { const MOST: Bytes = MAX_SIZE; }
    impl model::GpuSet { const MOST: usize = CAPACITY; }
    impl model::Tail { const MOST: usize = MAX_LEN; }
}

deprecated_methods! {
    impl Ending { fn remark(self: &mut Self, text: &str) = append_message; }
    impl model::IdempotencyKey { fn of(self: &Self, user: &UserName) -> Self = scoped_to; }
    impl model::JobSpec {
        fn time_to_leave(self: &Self) -> Millis = max_stop_time;
        fn described(self: &Self) -> Self = without_file_contents;
        fn is_contained(self: &Self) -> bool = uses_container;
    }
    impl model::Rules {
        fn in_the_way(self: &Self, name: &str, booking: &Reservation) -> Option<(&str, &Reservation, UserName)> = find_conflict;
        fn booked_from(self: &Self, worker: WorkerId, user: &UserName, now: Timestamp) -> Option<(&str, Timestamp)> = reserved_from;
    }
    impl model::Token { fn is_over(self: &Self, now: Timestamp) -> bool = is_expired; }
    impl state::State {
        fn estranged(self: &Self) -> impl Iterator<Item = (WorkerId, &Worker)> = unreconciled;
        fn is_of_before(self: &Self, id: AttemptId) -> bool = predates_recovery;
        fn is_of_this_history(self: &Self, job: JobId) -> bool = is_after_recovery;
        fn orders_version(self: &Self, worker: WorkerId) -> u64 = assignment_version;
        fn yielding(self: &Self) -> impl Iterator<Item = &Job> + '_ = preemptible_jobs;
    }
}
