//! Cluster-wide storage, privacy and failover settings.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

use crate::model::{Bytes, GpuRules, Millis, UserName, is_default};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Maximum size of the stored job data of each user who has no individual quota. `None` means unlimited.
    pub storage_quota: Option<Bytes>,
    pub user_storage_quotas: BTreeMap<UserName, Bytes>,
    /// How long a job's files, artifacts, checkpoints and logs are kept after it finishes.
    pub retention: Millis,
    /// Maximum uncompressed size of one job's `--files`.
    pub max_files_size: Bytes,
    /// Whether only a job's owner and admins can see its environment, command and output. Feature level 33 turns it on.
    pub private_jobs: bool,
    /// The failover timeout: tasks are rescheduled within this time after their machine dies. `None` turns this fast failover off,
    /// and tasks are then rescheduled only after their job's `lost_after` timeout for unreachable workers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Millis>,
    /// Whether the limits apply that protect machines and users from a careless job, but can change what a working job sees. New
    /// clusters have them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub protection: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub gpus: GpuRules,
}

/// A new value for one cluster setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Setting {
    /// Sets or removes a user's storage quota or, without a user, the default quota.
    StorageQuota {
        user: Option<UserName>,
        quota: Option<Bytes>,
    },
    Retention(Millis),
    MaxFilesSize(Bytes),
    PrivateJobs(bool),
    /// Sets how soon tasks are rescheduled after their machine dies, or turns this fast failover off. Affects only attempts that
    /// are placed from now on.
    Failover {
        timeout: Option<Millis>,
    },
    Protection(bool),
    /// Lets any user take the name of a model that has ended.
    ReleaseModel(String),
    /// Withholds the GPU with this UUID from new jobs or, without a reason, offers it again.
    WithholdGpu {
        gpu: String,
        reason: Option<String>,
    },
    /// Whether workers test that CUDA starts.
    CudaCheck(bool),
}

/// The default settings must never change. They are not stored in the replicated state, so controllers of different versions would
/// otherwise apply different settings.
impl Default for Settings {
    fn default() -> Self {
        Settings {
            storage_quota: None,
            user_storage_quotas: BTreeMap::new(),
            retention: Millis::from_hours(30 * 24),
            max_files_size: Bytes::from_gib(2),
            private_jobs: false,
            failover: None,
            protection: false,
            gpus: GpuRules::default(),
        }
    }
}

impl Settings {
    /// Returns the storage quota that applies to `user`, or `None` for unlimited.
    pub fn quota_of(&self, user: &UserName) -> Option<Bytes> {
        self.user_storage_quotas.get(user).copied().or(self.storage_quota)
    }

    pub(crate) fn set(&mut self, setting: Setting) {
        match setting {
            Setting::StorageQuota { user: None, quota } => self.storage_quota = quota,
            Setting::StorageQuota { user: Some(user), quota: Some(quota) } => {
                self.user_storage_quotas.insert(user, quota);
            }
            Setting::StorageQuota { user: Some(user), quota: None } => {
                self.user_storage_quotas.remove(&user);
            }
            Setting::Retention(period) => self.retention = period,
            Setting::MaxFilesSize(size) => self.max_files_size = size,
            Setting::PrivateJobs(enabled) => self.private_jobs = enabled,
            Setting::Failover { timeout } => self.failover = timeout,
            Setting::Protection(enabled) => self.protection = enabled,
            Setting::WithholdGpu { gpu, reason: Some(reason) } => {
                _ = self.gpus.withheld.insert(gpu, reason)
            }
            Setting::WithholdGpu { gpu, reason: None } => _ = self.gpus.withheld.remove(&gpu),
            Setting::CudaCheck(enabled) => self.gpus.skips_cuda_check = !enabled,
            // The owners of model names are not among the settings.
            Setting::ReleaseModel(_) => {}
        }
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Setting::StorageQuota { user, quota } => {
                let user = user.as_ref().map_or("each user", UserName::as_str);
                let quota = quota.map_or(String::from("unset"), |quota| quota.to_string());
                write!(f, "storage quota of {user}: {quota}")
            }
            Setting::Retention(period) => write!(f, "storage retention: {period}"),
            Setting::MaxFilesSize(size) => write!(f, "--files limit: {size}"),
            Setting::PrivateJobs(enabled) => write!(f, "private jobs: {enabled}"),
            Setting::Failover { timeout: Some(timeout) } => write!(f, "failover: {timeout}"),
            Setting::Failover { timeout: None } => f.write_str("failover: off"),
            Setting::Protection(enabled) => write!(f, "protection: {enabled}"),
            Setting::WithholdGpu { gpu, reason: Some(_) } => write!(f, "withheld {gpu}"),
            Setting::WithholdGpu { gpu, reason: None } => write!(f, "resumed {gpu}"),
            Setting::CudaCheck(enabled) => write!(f, "CUDA check: {enabled}"),
            Setting::ReleaseModel(name) => write!(f, "released the model name {name}"),
        }
    }
}
