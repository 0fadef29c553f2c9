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
    drigs::api { results }
    drigs::api::Call { GetCurves }
    drigs::api::Method { GetCurves }
    drigs::api::Reply { GetCurves }
    drigs::api::results { Curve CurveFilter MAX_TASKS Numbers TaskCurves }
}

methods! {
    dyn drigs::api::Api { curves }
    drigs::api::TaskView { numbers }
}

fields! {
    drigs::api::JobDetail { expires_at }
    drigs::api::TaskView { latest_end stage }
    drigs::api::results::Curve { axis name steps thinned values }
    drigs::api::results::CurveFilter { job key tasks }
    drigs::api::results::TaskCurves { curves error task_id }
}

traits! {
    [Clone + PartialEq + Eq] { drigs::api::results::CurveFilter }
    [Clone + Default + PartialEq + serde::Serialize] { drigs::api::results::Curve, drigs::api::results::TaskCurves }
}
