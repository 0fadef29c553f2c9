//! Lists the NVIDIA driver errors (XIDs) that take a GPU out of service, following NVIDIA's XID catalogue. Unlisted errors are
//! caused by an application, or clear when the application exits.

/// The recovery action that NVIDIA's catalogue prescribes for an XID error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// The GPU must be reset, or the machine rebooted.
    Reset,
    /// DRIGS cannot tell how to recover the GPU, because that depends on details that NVML events do not include.
    Unknown,
}

/// Returns the description and remedy of an XID (NVIDIA driver error code), or `None` if it does not indicate a GPU fault. XID 109
/// is not a fault, because applications can cause it.
///
/// `reports_recovery_action` says that the driver itself reports when a GPU needs a reset. In that case, the often harmless XIDs
/// 144 to 150 and 154 are not treated as faults, because the driver's report is more reliable.
pub fn classify(xid: u64, reports_recovery_action: bool) -> Option<(&'static str, Remedy)> {
    use Remedy::{Reset, Unknown};

    Some(match xid {
        46 => ("the GPU stopped processing", Reset),
        48 | 140 => ("uncorrectable ECC error", Reset),
        62 => ("power management unit failure", Reset),
        64 => ("memory row remapping or page retirement failed", Reset),
        74 => ("NVLink error", Unknown),
        79 => ("the GPU has fallen off the bus", Reset),
        95 => ("uncontained memory error", Reset),
        110 => ("security fault", Reset),
        119 => ("GPU system processor (GSP) timeout", Reset),
        120 => ("GPU system processor (GSP) error", Reset),
        136 => ("link training failed", Reset),
        143 => ("GPU initialization failed", Reset),
        144..=150 if !reports_recovery_action => ("NVLink error", Unknown),
        154 if !reports_recovery_action => ("the driver requested a recovery action", Unknown),
        155 => ("NVLink error", Reset),
        156 => ("a hardware resource was retired", Reset),
        158 => ("fatal GPU timeout", Reset),
        _ => return None,
    })
}

/// Converts the driver's recovery advice for a GPU (`nvmlDeviceGpuRecoveryAction_t`) to the reason for taking that GPU out of
/// service. Returns `None` if no action is needed.
pub fn recovery_reason(action: u64) -> Option<&'static str> {
    match action {
        0 => None,
        1 | 4 => {
            Some("the driver requires a GPU reset: run `drigs worker maintain` and `nvidia-smi -r`")
        }
        2 => Some("the driver requires a reboot of the machine"),
        3 => Some("the driver requires all peer-to-peer traffic on this GPU to stop"),
        _ => Some("the driver requires a recovery action: see `nvidia-smi -q`"),
    }
}
