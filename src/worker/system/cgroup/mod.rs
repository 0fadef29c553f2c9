//! The kernel's control groups: their limits, device filters and freezer.

mod bpf;
pub(crate) mod budget;
pub(crate) mod devices;
pub(crate) mod group;
pub(crate) mod parent;
pub(crate) mod unit;

pub(crate) use self::budget::reserved_memory;
pub use self::group::{CgroupHandle, Group, Kind};
pub use self::{bpf::drop_ambient_capabilities, devices::NVIDIA_MAJOR, parent::ParentCgroup};
