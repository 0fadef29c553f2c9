//! Names the public items, variants, fields, non-generic methods and derives of this release that the `surface.rs` of the earlier
//! releases lack, so that removing one fails the build.
//! The list comes from the release's `tests/it/surface.txt` and its API calls. It leaves out hidden items.
#![allow(unused_imports)]

macro_rules! items {
    ($($parent:path { $($name:ident)* })*) => {$(const _: () = { use $parent as parent; $(use parent::$name as _;)* };)*};
}
macro_rules! methods {
    ($($type:ty { $($name:ident)* })*) => {$(const _: fn() = || { $(let _ = <$type>::$name;)* };)*};
}
macro_rules! fields {
    ($($type:ty { $($name:tt)* })*) => {$(const _: fn(&$type) = |value| { $(let _ = &value.$name;)* };)*};
}
macro_rules! traits {
    ($([$($bounds:tt)*] { $($type:ty),* })*) => {$(const _: fn() = || { fn check<T: $($bounds)*>() {} $(check::<$type>();)* };)*};
}

items! {
    drigs::api::Call { CancelJobs FindAccounts RemoveUser }
    drigs::api::Method { CancelJobs FindAccounts RemoveUser }
    drigs::api::Reply { CancelJobs FindAccounts RemoveUser }
    drigs::model { Removal }
    drigs::model::NotificationEvent { Problem }
    drigs::model::Setting { CudaCheck Protection ReleaseModel WithholdGpu }
}

methods! {
    dyn drigs::api::Api { cancel_jobs find_accounts remove_user }
    drigs::model::Removal { former_name }
}

fields! {
    drigs::api::ClusterView { spares }
    drigs::api::StatusView { problems }
    drigs::model::Attempt { lender }
    drigs::model::Placement { lender }
    drigs::model::Removal { at last_worker }
    drigs::model::Settings { gpus protection }
}

traits! {
    [Clone + Copy + PartialEq + Eq] { drigs::model::Removal }
}
